//! Tracks the slowest request of each recent minute, for the status page. Only a new maximum takes the lock.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use detcd_io::clock::Instant;
use detcd_services::request::timeline::Timeline;

const MINUTES: u64 = 10;

#[derive(Clone, Debug)]
pub(crate) struct SlowRequest {
    pub(crate) path: &'static str,
    pub(crate) result: &'static str,
    pub(crate) duration: Duration,
    pub(crate) ended: Instant,
    pub(crate) timeline: Timeline,
}

#[derive(Debug)]
pub(crate) struct Slowest {
    started: Instant,
    /// The current maximum: the minute in the upper 32 bits, and its longest duration in microseconds in the lower 32.
    max_rank: AtomicU64,
    by_minute: Mutex<BTreeMap<u64, SlowRequest>>,
}

impl Slowest {
    pub(super) fn new() -> Self {
        Self { started: Instant::now(), max_rank: AtomicU64::new(0), by_minute: Mutex::default() }
    }

    pub(super) fn offer(&self, request: SlowRequest) {
        let minute = self.minute(request.ended);
        let rank = minute << 32 | u64::from(u32::try_from(request.duration.as_micros()).unwrap_or(u32::MAX));
        if self.max_rank.load(Ordering::Relaxed) < rank {
            let mut by_minute = self.by_minute.lock().expect("a panic aborts the process");
            if self.max_rank.fetch_max(rank, Ordering::Relaxed) < rank {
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
            .expect("a panic aborts the process")
            .range(first..)
            .rev()
            .map(|(_, request)| request.clone())
            .collect()
    }

    fn minute(&self, at: Instant) -> u64 {
        (at - self.started).as_secs() / 60
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slowest_request_per_minute_is_kept_for_ten_minutes() {
        let slowest = Slowest::new();
        for (pause, millis) in [(0, 99), (120, 5), (1, 9), (1, 7), (500, 1)] {
            tokio::time::advance(Duration::from_secs(pause)).await;
            let (duration, ended) = (Duration::from_millis(millis), Instant::now());
            slowest.offer(SlowRequest { path: "", result: "", duration, ended, timeline: Timeline::new(None, ended) });
        }
        assert_eq!(Vec::from_iter(slowest.recent().iter().map(|request| request.duration.as_millis())), [1, 9]);
    }
}
