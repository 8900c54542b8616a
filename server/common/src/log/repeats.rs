//! Rate-limits repeated log messages, so that neither a persistent failure nor a storm of failures fills the disk.

use std::collections::BTreeMap;
use std::time::Duration;

use detcd_io::clock::Instant;

/// Minimum interval between two messages with the same key.
const INTERVAL: Duration = Duration::from_secs(30);

/// Tracks when each key was last logged.
#[derive(Debug)]
pub struct LogLimiter<K> {
    keys_max: usize,
    last_logged: BTreeMap<K, Instant>,
}

impl<K: Ord> LogLimiter<K> {
    /// Creates a limiter that allows at most `keys_max` distinct keys per 30 seconds.
    #[must_use]
    pub const fn new(keys_max: usize) -> Self {
        Self { keys_max, last_logged: BTreeMap::new() }
    }

    /// Returns whether the key may be logged now, and if so records it as logged.
    pub fn should_log(&mut self, key: K) -> bool {
        let now = Instant::now();
        let is_recent = |logged_at: &Instant| now < *logged_at + INTERVAL;
        if self.last_logged.get(&key).is_some_and(is_recent) {
            return false;
        }
        if self.keys_max <= self.last_logged.len() {
            self.last_logged.retain(|_, logged_at| is_recent(logged_at));
        }
        let has_capacity = self.last_logged.len() < self.keys_max;
        if has_capacity {
            self.last_logged.insert(key, now);
        }
        has_capacity
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn limiter_suppresses_repeats_and_caps_distinct_keys() {
        let mut limiter = LogLimiter::new(2);
        assert_eq!(["a", "a", "b", "c", "b"].map(|key| limiter.should_log(key)), [true, false, true, false, false]);
        tokio::time::advance(INTERVAL / 2).await;
        assert_eq!(["a", "b", "c"].map(|key| limiter.should_log(key)), [false; 3]);
        tokio::time::advance(INTERVAL / 2).await;
        assert_eq!(["c", "a", "b", "c"].map(|key| limiter.should_log(key)), [true, true, false, false]);
        assert_eq!(limiter.last_logged.len(), 2);
    }
}
