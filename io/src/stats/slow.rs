//! Counts slow applies and reads, and logs a summary of each request.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use detcd_core::apply::{Outcome, Write};

use super::add;
use super::ops::{self, Op};
use crate::clock::Instant;

/// The most bytes of client data that are logged.
const EXCERPT_BYTES: usize = 128;

/// Requests that took longer than expected.
#[derive(Debug)]
pub struct SlowApplies {
    pub count: AtomicU64,
    threshold_nanos: AtomicU64,
    lines: LineLimit,
}

impl Default for SlowApplies {
    /// Uses etcd's default threshold of 100 ms.
    fn default() -> Self {
        Self { lines: LineLimit::default(), count: AtomicU64::new(0), threshold_nanos: AtomicU64::new(100_000_000) }
    }
}

impl SlowApplies {
    /// Sets the duration above which a request is slow (`--warning-apply-duration`).
    pub fn set_threshold(&self, threshold: Duration) {
        self.threshold_nanos.store(u64::try_from(threshold.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Counts and logs a read or apply if it exceeded the threshold. `request` describes it, and is called only then.
    pub fn observe(&self, took: Duration, request: impl FnOnce() -> String) {
        let threshold = Duration::from_nanos(self.threshold_nanos.load(Ordering::Relaxed));
        if took > threshold {
            add(&self.count, 1);
            if !self.lines.admit(took) {
                return;
            }
            let request = request();
            tracing::warn!(?took, "expected-duration" = ?threshold, request, "apply request took too long");
        }
    }
}

/// Under overload every request is slow, and its log line would cost as much as serving it.
#[derive(Debug, Default)]
pub struct LineLimit(Mutex<Option<(Instant, u32)>>);

impl LineLimit {
    const PER_SECOND: u32 = 20;

    pub fn admit(&self, took: Duration) -> bool {
        // Below the default thresholds, the operator has asked for many lines.
        if took < Duration::from_millis(100) {
            return true;
        }
        let mut period = self.0.lock().expect("lock poisoned");
        period.take_if(|(started, _)| Duration::from_secs(1) <= started.elapsed());
        let (_, lines) = period.get_or_insert_with(|| (Instant::now(), 0));
        *lines += 1;
        *lines <= Self::PER_SECOND
    }
}

/// Describes a command by its type and the first key that it changed.
pub(super) fn describe_command(op: Op, outcome: &Outcome) -> String {
    let key = |write: &Write| match write {
        Write::Row { kv, .. } => Some(kv.key.clone()),
        Write::Tombstone { key, .. } => Some(key.clone()),
        _ => None,
    };
    let name = ops::NAMES[op as usize];
    let mut keys = outcome.writes.iter().filter_map(key);
    let keys_in_runs =
        outcome.writes.iter().map(|write| if let Write::Tombstones(run) = write { run.count() } else { 0 });
    let keys_in_runs: usize = keys_in_runs.sum();
    match keys.next() {
        Some(first) => {
            format!("{name} of {} keys, the first is \"{}\"", 1 + keys.count() + keys_in_runs, excerpt(&first))
        }
        None => name.to_owned(),
    }
}

/// Describes a range read by its bounds.
#[must_use]
pub fn describe_range(key: &Bytes, range_end: &Bytes) -> String {
    format!("read-only range from \"{}\" to \"{}\"", excerpt(key), excerpt(range_end))
}

/// Truncates and escapes client data for the server log.
#[must_use]
pub fn excerpt(text: &[u8]) -> String {
    let ellipsis = if text.len() > EXCERPT_BYTES { "…" } else { "" };
    format!("{}{ellipsis}", text[..text.len().min(EXCERPT_BYTES)].escape_ascii())
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_requests_are_logged_up_to_a_limit_per_second() {
        let limit = LineLimit::default();
        for _ in 0..2 {
            assert_eq!((0..1_000).filter(|_| limit.admit(Duration::from_secs(1))).count(), 20);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
    }
}
