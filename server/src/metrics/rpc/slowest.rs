//! Tracks the slowest request of each recent minute, for the status page. Only a new maximum takes the lock.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use detcd_io::clock::Instant;
use detcd_server::timeline::Timeline;

const MINUTES: u64 = 10;

#[derive(Clone, Debug)]
pub(crate) struct SlowRequest {
    pub(crate) path: &'static str,
    pub(crate) result: &'static str,
    pub(crate) took: Duration,
    pub(crate) ended: Instant,
    pub(crate) timeline: Timeline,
}

#[derive(Debug)]
pub(crate) struct Slowest {
    began: Instant,
    /// The current maximum: the minute in the upper 32 bits, and its longest duration in microseconds in the lower 32.
    to_beat: AtomicU64,
    by_minute: Mutex<BTreeMap<u64, SlowRequest>>,
}

impl Slowest {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), to_beat: AtomicU64::new(0), by_minute: Mutex::default() }
    }

    pub(super) fn offer(&self, request: SlowRequest) {
        let minute = self.minute(request.ended);
        let rank = minute << 32 | u64::from(u32::try_from(request.took.as_micros()).unwrap_or(u32::MAX));
        if self.to_beat.load(Ordering::Relaxed) < rank {
            let mut by_minute = self.by_minute.lock().expect("a panic ends the process");
            if self.to_beat.fetch_max(rank, Ordering::Relaxed) < rank {
                by_minute.retain(|earlier, _| minute < earlier + MINUTES);
                by_minute.insert(minute, request);
            }
        }
    }

    /// Newest first.
    pub(crate) fn recent(&self) -> Vec<SlowRequest> {
        let first = (self.minute(Instant::now()) + 1).saturating_sub(MINUTES);
        self.by_minute
            .lock()
            .expect("a panic ends the process")
            .range(first..)
            .rev()
            .map(|(_, request)| request.clone())
            .collect()
    }

    fn minute(&self, at: Instant) -> u64 {
        (at - self.began).as_secs() / 60
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_minute_keeps_its_slowest_for_a_while() {
        let slowest = Slowest::new();
        for (pause, millis) in [(0, 99), (120, 5), (1, 9), (1, 7), (500, 1)] {
            tokio::time::advance(Duration::from_secs(pause)).await;
            let (took, ended) = (Duration::from_millis(millis), Instant::now());
            slowest.offer(SlowRequest { path: "", result: "", took, ended, timeline: Timeline::new(None, ended) });
        }
        assert_eq!(Vec::from_iter(slowest.recent().iter().map(|request| request.took.as_millis())), [1, 9]);
    }
}
