//! Tracks the commit index and each member's applied index over time, which bound what a read can have observed.

use std::time::Duration;

use crate::record::leases::Span;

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
    pub fn on_committed(&mut self, time: Duration, index: u64) {
        self.committed.push((time, index));
    }

    /// Records that a member has applied the log up to `index`.
    pub fn on_applied(&mut self, time: Duration, slot: usize, index: u64) {
        self.applied.push((time, slot, index));
    }

    /// The commit index strictly before the given time. A linearizable read invoked at that time must observe it.
    #[must_use]
    pub fn committed_before(&self, time: Duration) -> u64 {
        last_index(&self.committed[..self.committed.partition_point(|(at, _)| *at < time)])
    }

    /// The commit index at the given time. No member can know of a later one.
    #[must_use]
    pub fn committed_by(&self, time: Duration) -> u64 {
        last_index(&self.committed[..self.committed.partition_point(|(at, _)| *at <= time)])
    }

    /// The lowest applied index of the member in the given slot during the span. A restart may lower it.
    #[must_use]
    pub fn applied_during(&self, slot: usize, (from, to): Span) -> u64 {
        let index_if_member =
            |(_, member_slot, index): &(Duration, usize, u64)| (*member_slot == slot).then_some(*index);
        let start = self.applied.partition_point(|(at, ..)| *at < from);
        let end = self.applied.partition_point(|(at, ..)| *at <= to);
        let initial = self.applied[..start].iter().rev().find_map(index_if_member).unwrap_or(0);
        self.applied[start..end].iter().filter_map(index_if_member).fold(initial, u64::min)
    }
}

fn last_index(observations: &[(Duration, u64)]) -> u64 {
    observations.last().map_or(0, |(_, index)| *index)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn commit_index_is_looked_up_by_time() {
        let mut progress = LogProgress::default();
        (1..=3).for_each(|index| progress.on_committed(at(index * 10), index));
        let bounds = |millis| (progress.committed_before(at(millis)), progress.committed_by(at(millis)));
        assert_eq!([5, 10, 15, 20, 40].map(bounds), [(0, 0), (0, 1), (1, 1), (1, 2), (3, 3)]);
    }

    #[test]
    fn applied_index_may_decrease_after_restart() {
        let mut progress = LogProgress::default();
        for (millis, slot, index) in [(10, 0, 5), (12, 1, 3), (20, 0, 9), (30, 0, 7), (35, 0, 9)] {
            progress.on_applied(at(millis), slot, index);
        }
        let during = |slot, from, to| progress.applied_during(slot, (at(from), at(to)));
        assert_eq!((during(0, 21, 29), during(0, 21, 40), during(0, 31, 40)), (9, 7, 7));
        assert_eq!((during(1, 13, 40), during(1, 1, 11), during(2, 1, 40)), (3, 0, 0));
    }
}
