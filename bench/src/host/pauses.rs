//! Detects pauses of the whole machine under load.
//!
//! A hypervisor throttles a VM that exceeds its CPU share for the rest of the period, and may charge the VM's disk work
//! to that share. A p99 then reflects the host, not the server.

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// Shorter gaps do not count as pauses.
const PAUSE_MIN: Duration = Duration::from_millis(2);
/// Simulates the WALs of three members.
const WRITERS: usize = 3;
/// Pause between a writer's syncs.
const SYNC_INTERVAL: Duration = Duration::from_micros(500);

/// A time interval, relative to the start of the measurement.
type Gap = Range<Duration>;

/// Intervals in which no CPU ran, although all had work and files were being synced.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Pauses {
    pub per_second: f64,
    /// Median length, or zero if there were no pauses.
    pub median: Duration,
}

impl Pauses {
    /// Keeps `cores` CPUs and the disk of `directory` busy for `span`, and measures the pauses.
    pub fn measure(cores: usize, directory: &Path, span: Duration) -> io::Result<Self> {
        std::fs::create_dir_all(directory)?;
        let started = Instant::now();
        thread::scope(|scope| {
            let writers = [(); WRITERS].map(|()| scope.spawn(|| keep_syncing(directory, started + span)));
            let spinners: Vec<_> = (0..cores).map(|_| scope.spawn(|| gaps(started, span))).collect();
            let thread_gaps = spinners.into_iter().map(|spinner| spinner.join().expect("no panic")).collect();
            writers.into_iter().try_for_each(|writer| writer.join().expect("no panic"))?;
            Ok(Self::from_gaps(thread_gaps, span))
        })
    }

    /// One thread's gap may just mean that another was scheduled, so only gaps common to all threads count.
    fn from_gaps(thread_gaps: Vec<Vec<Gap>>, span: Duration) -> Self {
        let shared = thread_gaps.into_iter().reduce(|left, right| overlaps(&left, &right)).unwrap_or_default();
        let mut lengths: Vec<_> = shared.iter().map(|gap| gap.end - gap.start).collect();
        lengths.sort_unstable();
        let median = lengths.get(lengths.len() / 2).copied().unwrap_or_default();
        Self { per_second: lengths.len() as f64 / span.as_secs_f64(), median }
    }
}

fn overlaps(left: &[Gap], right: &[Gap]) -> Vec<Gap> {
    let pairs = left.iter().flat_map(|a| right.iter().map(|b| a.start.max(b.start)..a.end.min(b.end)));
    pairs.filter(|gap| gap.start + PAUSE_MIN <= gap.end).collect()
}

/// Spins and returns the intervals in which this thread did not run.
fn gaps(started: Instant, span: Duration) -> Vec<Gap> {
    let mut gaps = Vec::new();
    let mut last = started.elapsed();
    while last < span {
        let now = started.elapsed();
        if last + PAUSE_MIN <= now {
            gaps.push(last..now);
        }
        last = now;
    }
    gaps
}

fn keep_syncing(directory: &Path, until: Instant) -> io::Result<()> {
    let file = tempfile::tempfile_in(directory)?;
    while Instant::now() < until {
        file.write_all_at(&[1; 4096], 0)?;
        file.sync_data()?;
        thread::sleep(SYNC_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_is_a_gap_common_to_all_threads() {
        let millis = Duration::from_millis;
        let gaps = |gaps: &[(u64, u64)]| gaps.iter().map(|&(start, end)| millis(start)..millis(end)).collect();
        let one = gaps(&[(10, 20), (50, 55), (100, 110), (200, 203), (300, 340)]);
        let other = gaps(&[(12, 25), (54, 60), (100, 104), (250, 260), (290, 330)]);
        assert_eq!(Pauses::from_gaps(vec![one, other], millis(500)), Pauses { per_second: 6.0, median: millis(8) });
        assert_eq!(Pauses::from_gaps(vec![gaps(&[(10, 20)]), Vec::new()], millis(500)), Pauses::default());
    }
}
