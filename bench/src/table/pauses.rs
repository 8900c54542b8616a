//! Whether the machine as a whole stands still under load. The host of a virtual machine that takes more than its share stops it for the rest of a period, and the work on its disk may count
//! as its own. Then a p99 tells of the host and not of the server.

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// What is shorter is no pause.
const LEAST: Duration = Duration::from_millis(2);
/// As the logs of three members.
const WRITERS: usize = 3;
/// Between two syncs of a writer.
const WRITER_REST: Duration = Duration::from_micros(500);

/// A stretch of time, counted from the beginning of the look.
type Gap = Range<Duration>;

/// The moments in which no processor ran, while all had work and some files were synced.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Pauses {
    /// How many.
    pub per_second: f64,
    /// How long; zero if there were none.
    pub median: Duration,
}

impl Pauses {
    /// Keeps `cores` processors and the disk of `directory` busy for a `span`.
    pub fn measure(cores: usize, directory: &Path, span: Duration) -> io::Result<Self> {
        std::fs::create_dir_all(directory)?;
        let began = Instant::now();
        thread::scope(|scope| {
            let writers = [(); WRITERS].map(|()| scope.spawn(|| keep_syncing(directory, began + span)));
            let spinners: Vec<_> = (0..cores).map(|_| scope.spawn(|| gaps(began, span))).collect();
            let seen = spinners.into_iter().map(|spinner| spinner.join().expect("it only reads the clock")).collect();
            writers.into_iter().try_for_each(|writer| writer.join().expect("it answers its errors"))?;
            Ok(Self::of(seen, span))
        })
    }

    /// A gap of one thread may be another's turn. So only what all of them missed counts.
    fn of(gaps_of_threads: Vec<Vec<Gap>>, span: Duration) -> Self {
        let shared = gaps_of_threads.into_iter().reduce(|ours, theirs| overlaps(&ours, &theirs)).unwrap_or_default();
        let mut lengths: Vec<_> = shared.iter().map(|gap| gap.end - gap.start).collect();
        lengths.sort_unstable();
        let median = lengths.get(lengths.len() / 2).copied().unwrap_or_default();
        Self { per_second: lengths.len() as f64 / span.as_secs_f64(), median }
    }
}

fn overlaps(ours: &[Gap], theirs: &[Gap]) -> Vec<Gap> {
    let pairs = ours.iter().flat_map(|a| theirs.iter().map(|b| a.start.max(b.start)..a.end.min(b.end)));
    pairs.filter(|gap| gap.start + LEAST <= gap.end).collect()
}

/// When this thread did not run.
fn gaps(began: Instant, span: Duration) -> Vec<Gap> {
    let (mut gaps, mut last) = (Vec::new(), began.elapsed());
    while last < span {
        let now = began.elapsed();
        if last + LEAST <= now {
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
        thread::sleep(WRITER_REST);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_what_all_threads_missed() {
        let millis = Duration::from_millis;
        let gaps = |gaps: &[(u64, u64)]| gaps.iter().map(|&(start, end)| millis(start)..millis(end)).collect();
        let one = gaps(&[(10, 20), (50, 55), (100, 110), (200, 203), (300, 340)]);
        let other = gaps(&[(12, 25), (54, 60), (100, 104), (250, 260), (290, 330)]);
        assert_eq!(Pauses::of(vec![one, other], millis(500)), Pauses { per_second: 6.0, median: millis(8) });
        assert_eq!(Pauses::of(vec![gaps(&[(10, 20)]), Vec::new()], millis(500)), Pauses::default());
    }
}
