//! Measures the operations of a worker that runs one at a time, including one that never ends.

use core::time::Duration;

/// Older measurements do not make an idle member sick.
const VALIDITY: Duration = Duration::from_secs(30);
/// A slow operation counts for as long again, up to this. When all disks recover, the peers' are still in progress.
const PEAK_HOLD_MAX: Duration = Duration::from_secs(5);

/// A member compares its own `sustained` with its peers' `worst`, so that noise favours leaving things as they are.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Latency {
    /// The age of the operation in progress.
    pub running: Duration,
    /// What two operations in a row have taken at least.
    pub sustained: Duration,
    /// The longest of the last three, or a recent one that was longer.
    pub worst: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Stopwatch {
    started: Option<Duration>,
    finished: Duration,
    last: Duration,
    previous: Duration,
    peak: Duration,
    peak_until: Duration,
}

impl Stopwatch {
    /// Has no effect while an operation runs.
    pub fn start(&mut self, now: Duration) {
        self.started.get_or_insert(now);
    }

    /// Returns the latency of the operation, if one was running.
    pub fn finish(&mut self, now: Duration) -> Option<Duration> {
        let started = self.started.take()?;
        self.previous = self.last;
        self.last = now.saturating_sub(started);
        self.finished = now;
        let until = now + self.last.min(PEAK_HOLD_MAX);
        if self.peak_until < until {
            self.peak = self.last;
            self.peak_until = until;
        }
        Some(self.last)
    }

    #[must_use]
    pub fn read(&self, now: Duration) -> Latency {
        let running = now.saturating_sub(self.started.unwrap_or(now));
        let previous = if now < self.finished + VALIDITY { self.previous } else { Duration::ZERO };
        let peak = if now < self.peak_until { self.peak } else { Duration::ZERO };
        Latency {
            running,
            sustained: self.last.min(previous.max(running)),
            worst: running.max(self.last).max(self.previous).max(peak),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_that_has_just_recovered_does_not_yet_outpace_its_peers() {
        let (mut stopwatch, ms) = (Stopwatch::default(), Duration::from_millis);
        for (start, end) in [(0, 2_500), (2_600, 2_601), (2_700, 2_701), (2_800, 2_801)] {
            stopwatch.start(ms(start));
            stopwatch.finish(ms(end));
        }
        assert_eq!([4_999, 5_000].map(|now| stopwatch.read(ms(now)).worst), [ms(2_500), ms(1)]);
    }
}
