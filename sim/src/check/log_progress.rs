//! How far the log was, and each member in it, at every moment: what a reader can have been told of.

use std::time::Duration;

use crate::leases::Span;

/// What was seen of it, in order of time.
#[derive(Clone, Debug, Default)]
pub struct LogProgress {
    /// When the last committed entry became this one.
    committed: Vec<(Duration, u64)>,
    /// When the member at a place had applied up to this one. It begins anew, and maybe further back, with each life.
    applied: Vec<(Duration, usize, u64)>,
}

impl LogProgress {
    /// An entry is committed, and with it all before.
    pub fn on_committed(&mut self, at: Duration, index: u64) {
        self.committed.push((at, index));
    }

    /// A member has applied everything up to an entry.
    pub fn on_applied(&mut self, at: Duration, place: usize, index: u64) {
        self.applied.push((at, place, index));
    }

    /// The last entry that was committed before this moment: whoever asks then for the newest state sees it.
    #[must_use]
    pub fn committed_before(&self, moment: Duration) -> u64 {
        last(&self.committed[..self.committed.partition_point(|(at, _)| *at < moment)])
    }

    /// The last entry that was committed up to this moment: nobody knows more.
    #[must_use]
    pub fn committed_by(&self, moment: Duration) -> u64 {
        last(&self.committed[..self.committed.partition_point(|(at, _)| *at <= moment)])
    }

    /// What the member at `place` had applied at least, at any time of this span: less than before, if it began another life.
    #[must_use]
    pub fn applied_during(&self, place: usize, (from, to): Span) -> u64 {
        let own = |(_, at, index): &(Duration, usize, u64)| (*at == place).then_some(*index);
        let begin = self.applied.partition_point(|(at, ..)| *at < from);
        let end = self.applied.partition_point(|(at, ..)| *at <= to);
        let before = self.applied[..begin].iter().rev().find_map(own).unwrap_or(0);
        self.applied[begin..end].iter().filter_map(own).fold(before, u64::min)
    }
}

fn last(seen: &[(Duration, u64)]) -> u64 {
    seen.last().map_or(0, |(_, index)| *index)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn who_asks_sees_what_was_committed_before() {
        let mut progress = LogProgress::default();
        (1..=3).for_each(|index| progress.on_committed(at(index * 10), index));
        let seen = |millis| (progress.committed_before(at(millis)), progress.committed_by(at(millis)));
        assert_eq!([5, 10, 15, 20, 40].map(seen), [(0, 0), (0, 1), (1, 1), (1, 2), (3, 3)]);
    }

    #[test]
    fn a_member_that_starts_again_may_know_less() {
        let mut progress = LogProgress::default();
        for (millis, place, index) in [(10, 0, 5), (12, 1, 3), (20, 0, 9), (30, 0, 7), (35, 0, 9)] {
            progress.on_applied(at(millis), place, index);
        }
        let during = |place, from, to| progress.applied_during(place, (at(from), at(to)));
        assert_eq!((during(0, 21, 29), during(0, 21, 40), during(0, 31, 40)), (9, 7, 7));
        assert_eq!((during(1, 13, 40), during(1, 1, 11), during(2, 1, 40)), (3, 0, 0));
    }
}
