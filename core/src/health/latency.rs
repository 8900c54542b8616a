//! Measures the operations of a worker that runs one at a time, including one that never ends.

use core::time::Duration;

/// Older measurements do not make an idle member sick.
const VALIDITY: Duration = Duration::from_secs(30);

/// A member compares its own `sustained` with its peers' `worst`, so that noise favours leaving things as they are.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Latency {
    /// The age of the operation in progress.
    pub running: Duration,
    /// What two operations in a row have taken at least.
    pub sustained: Duration,
    /// The longest of the last three.
    pub worst: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Stopwatch {
    started: Option<Duration>,
    finished: Duration,
    last: Duration,
    previous: Duration,
}

impl Stopwatch {
    /// Has no effect while an operation runs.
    pub fn start(&mut self, now: Duration) {
        self.started.get_or_insert(now);
    }

    pub const fn finish(&mut self, now: Duration) {
        if let Some(started) = self.started.take() {
            (self.previous, self.last, self.finished) = (self.last, now.saturating_sub(started), now);
        }
    }

    #[must_use]
    pub fn read(&self, now: Duration) -> Latency {
        let running = now.saturating_sub(self.started.unwrap_or(now));
        let previous = if now < self.finished + VALIDITY { self.previous } else { Duration::ZERO };
        Latency {
            running,
            sustained: self.last.min(previous.max(running)),
            worst: running.max(self.last).max(self.previous),
        }
    }
}
