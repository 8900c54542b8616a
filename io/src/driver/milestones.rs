//! Records when entries were appended, synced and committed, to explain slow requests. Times are sampled once per
//! iteration of the driver loop, not per entry.

use std::collections::VecDeque;

use detcd_core::ids::Index;
use detcd_core::raft::Raft;

use crate::clock::Instant;
use crate::handle::ProposalTimes;

/// The number of samples kept per index. Once it is reached, a new sample replaces the last one.
const SAMPLES_MAX: usize = 4_096;

/// Timestamps for the entries that are not applied yet.
#[derive(Debug, Default)]
pub(super) struct Milestones {
    appended: IndexTimeline,
    synced: IndexTimeline,
    committed: IndexTimeline,
    /// Whether apply is blocked on the store, and when it last was.
    is_blocked: bool,
    blocked_until: Option<Instant>,
}

/// Each value that an index advanced to, and when.
#[derive(Debug, Default)]
struct IndexTimeline(VecDeque<(Index, Instant)>);

impl IndexTimeline {
    fn record(&mut self, index: Index, applied: Index, now: Instant) {
        while self.0.pop_front_if(|(upto, _)| *upto <= applied).is_some() {}
        // A new leader may truncate the log.
        while self.0.pop_back_if(|(upto, _)| index < *upto).is_some() {}
        if self.0.back().map_or(applied, |(upto, _)| *upto) < index {
            self.0.truncate(SAMPLES_MAX - 1);
            self.0.push_back((index, now));
        }
    }

    fn reached(&self, index: Index) -> Option<Instant> {
        self.0.get(self.0.partition_point(|(upto, _)| *upto < index)).map(|(_, at)| *at)
    }
}

impl Milestones {
    /// Samples the indexes. Called before each apply step.
    pub(super) fn record(&mut self, raft: &Raft, applied: Index, can_apply: bool, now: Instant) {
        self.appended.record(raft.last().index, applied, now);
        self.synced.record(raft.persisted(), applied, now);
        self.committed.record(raft.commit(), applied, now);
        if std::mem::replace(&mut self.is_blocked, !can_apply) {
            self.blocked_until = Some(now);
        }
    }

    /// The timestamps of an entry that the current step applied.
    pub(super) fn times(&self, index: Index, dequeued: Instant, applied: Instant) -> ProposalTimes {
        let [appended, synced, committed] =
            [&self.appended, &self.synced, &self.committed].map(|timeline| timeline.reached(index).unwrap_or(dequeued));
        ProposalTimes {
            dequeued,
            appended,
            synced,
            committed,
            admitted: self.blocked_until.unwrap_or(dequeued),
            applied,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn entry_gets_time_of_first_sample_that_survives_truncation() {
        let (mut timeline, start) = (IndexTimeline::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        for (index, second) in [(3, 1), (3, 2), (9, 3), (5, 4)] {
            timeline.record(Index(index), Index(0), at(second));
        }
        assert_eq!(
            [2, 3, 4, 6].map(|index| timeline.reached(Index(index))),
            [Some(at(1)), Some(at(1)), Some(at(4)), None]
        );
        (6..10_000).for_each(|index| timeline.record(Index(index), Index(3), at(5)));
        assert_eq!((timeline.0.len(), timeline.0[0].0), (SAMPLES_MAX, Index(5)));
    }
}
