//! Tracks the commit index and each member's applied index over time, which bound what a read can have observed.

use std::time::Duration;

use crate::leases::Span;

/// Commit and apply observations, in time order.
#[derive(Clone, Debug, Default)]
pub struct LogProgress {
    /// The time and value of each commit index update.
    committed: Vec<(Duration, u64)>,
    /// The time, member slot and applied index of each observation. The index may go back after a restart.
    applied: Vec<(Duration, usize, u64)>,
}

impl LogProgress {
    /// Records that the log is committed up to `index`.
    pub fn on_committed(&mut self, at: Duration, index: u64) {
        self.committed.push((at, index));
    }

    /// Records that a member has applied the log up to `index`.
    pub fn on_applied(&mut self, at: Duration, place: usize, index: u64) {
        self.applied.push((at, place, index));
    }

    /// The commit index strictly before the given time. A linearizable read invoked at that time must observe it.
    #[must_use]
    pub fn committed_before(&self, moment: Duration) -> u64 {
        last(&self.committed[..self.committed.partition_point(|(at, _)| *at < moment)])
    }

    /// The commit index at the given time. No member can know of a later one.
    #[must_use]
    pub fn committed_by(&self, moment: Duration) -> u64 {
        last(&self.committed[..self.committed.partition_point(|(at, _)| *at <= moment)])
    }

    /// The lowest applied index of the member in the given slot during the span. A restart may lower it.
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
