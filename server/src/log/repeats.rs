//! Rate-limits repeated log messages, so that neither a persistent failure nor a storm of failures fills the disk.

use std::collections::BTreeMap;
use std::time::Duration;

use detcd_io::clock::Instant;

/// Minimum interval between two messages with the same key.
const PAUSE: Duration = Duration::from_secs(30);

/// Tracks when each key was last logged.
#[derive(Debug)]
pub struct Repeats<K> {
    things_max: usize,
    told: BTreeMap<K, Instant>,
}

impl<K: Ord> Repeats<K> {
    /// Creates a limiter that allows at most `things_max` distinct keys per 30 seconds.
    #[must_use]
    pub const fn new(things_max: usize) -> Self {
        Self { things_max, told: BTreeMap::new() }
    }

    /// Returns whether the key may be logged now, and if so records it as logged.
    pub fn may_tell(&mut self, what: K) -> bool {
        let now = Instant::now();
        let is_recent = |at: &Instant| now < *at + PAUSE;
        if self.told.get(&what).is_some_and(is_recent) {
            return false;
        }
        if self.things_max <= self.told.len() {
            self.told.retain(|_, at| is_recent(at));
        }
        let has_room = self.told.len() < self.things_max;
        if has_room {
            self.told.insert(what, now);
        }
        has_room
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_same_is_told_again_after_a_while_and_never_too_much_at_once() {
        let mut repeats = Repeats::new(2);
        assert_eq!(["a", "a", "b", "c", "b"].map(|what| repeats.may_tell(what)), [true, false, true, false, false]);
        tokio::time::advance(PAUSE / 2).await;
        assert_eq!(["a", "b", "c"].map(|what| repeats.may_tell(what)), [false; 3]);
        tokio::time::advance(PAUSE / 2).await;
        assert_eq!(["c", "a", "b", "c"].map(|what| repeats.may_tell(what)), [true, true, false, false]);
        assert_eq!(repeats.told.len(), 2);
    }
}
