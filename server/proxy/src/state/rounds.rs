//! Coalesces identical requests into rounds, with one round in flight per key.
//!
//! A request never joins the round in flight. The member therefore executes it between its arrival and its response, as
//! it would without a proxy.

use std::collections::BTreeMap;

/// For each key with a round in flight, the waiters of its next round.
pub(crate) struct Rounds<K, W>(BTreeMap<K, Vec<W>>);

impl<K: Ord, W> Rounds<K, W> {
    pub(crate) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Returns whether the key was idle. If so, the caller must run rounds until [`Self::next`] returns `None`.
    pub(crate) fn join(&mut self, key: K, waiter: W, is_waiting: impl Fn(&W) -> bool) -> bool {
        let was_idle = !self.0.contains_key(&key);
        let waiters = self.0.entry(key).or_default();
        // Canceled requests must not accumulate behind a stalled round.
        if waiters.len() == waiters.capacity() {
            waiters.retain(is_waiting);
        }
        waiters.push(waiter);
        was_idle
    }

    /// Starts the next round, and returns its waiters.
    pub(crate) fn next(&mut self, key: &K) -> Option<Vec<W>> {
        let waiters = std::mem::take(self.0.get_mut(key)?);
        if waiters.is_empty() {
            self.0.remove(key);
            return None;
        }
        Some(waiters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_share_only_a_round_that_starts_after_they_arrive() {
        let mut rounds = Rounds::new();
        assert!(rounds.join('a', 1, |_| true));
        assert_eq!(rounds.next(&'a'), Some(vec![1]));
        assert_eq!(
            [('a', 2), ('b', 3), ('a', 4)].map(|(key, id)| rounds.join(key, id, |_| true)),
            [false, true, false]
        );
        assert_eq!([rounds.next(&'a'), rounds.next(&'a')], [Some(vec![2, 4]), None]);
        assert!(rounds.join('a', 5, |_| true));
    }
}
