//! What happens again and again: the log tells the same thing only once in a while, so that neither a failure that goes on nor a storm of them fills a disk.

use std::collections::BTreeMap;
use std::time::Duration;

use detcd_io::clock::Instant;

/// The same thing is not told more often than that.
const PAUSE: Duration = Duration::from_secs(30);

/// What was told lately.
#[derive(Debug)]
pub struct Repeats<K> {
    things_max: usize,
    told: BTreeMap<K, Instant>,
}

impl<K: Ord> Repeats<K> {
    /// Nothing was told yet. In half a minute at most `things_max` different things will be.
    #[must_use]
    pub const fn new(things_max: usize) -> Self {
        Self { things_max, told: BTreeMap::new() }
    }

    /// Whether this may be told now. If so, it counts as told.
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
