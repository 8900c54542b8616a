//! Records when entries were appended, synced and committed, to explain slow requests. Times are sampled once per
//! iteration of the driver loop, not per entry.

use std::collections::VecDeque;

use detcd_core::ids::Index;
use detcd_core::raft::Raft;

use crate::clock::Instant;
use crate::handle::ProposalTimes;

/// The number of samples kept per index. Once it is reached, a new sample replaces the last one.
const STEPS_MAX: usize = 4_096;

/// Timestamps for the entries that are not applied yet.
#[derive(Debug, Default)]
pub(super) struct Milestones {
    appended: Steps,
    synced: Steps,
    committed: Steps,
    /// Whether apply is blocked on the store, and when it last was.
    is_held_up: bool,
    held_until: Option<Instant>,
}

/// Each value that an index advanced to, and when.
#[derive(Debug, Default)]
struct Steps(VecDeque<(Index, Instant)>);

impl Steps {
    fn note(&mut self, index: Index, applied: Index, now: Instant) {
        while self.0.pop_front_if(|(upto, _)| *upto <= applied).is_some() {}
        // A new leader may truncate the log.
        while self.0.pop_back_if(|(upto, _)| index < *upto).is_some() {}
        if self.0.back().map_or(applied, |(upto, _)| *upto) < index {
            self.0.truncate(STEPS_MAX - 1);
            self.0.push_back((index, now));
        }
    }

    fn reached(&self, index: Index) -> Option<Instant> {
        self.0.get(self.0.partition_point(|(upto, _)| *upto < index)).map(|(_, at)| *at)
    }
}

impl Milestones {
    /// Samples the indexes. Called before each apply step.
    pub(super) fn note(&mut self, raft: &Raft, applied: Index, store_has_room: bool, now: Instant) {
        self.appended.note(raft.last().index, applied, now);
        self.synced.note(raft.persisted(), applied, now);
        self.committed.note(raft.commit(), applied, now);
        if std::mem::replace(&mut self.is_held_up, !store_has_room) {
            self.held_until = Some(now);
        }
    }

    /// The timestamps of an entry that the current step applied.
    pub(super) fn times(&self, index: Index, taken: Instant, applied: Instant) -> ProposalTimes {
        let [appended, synced, committed] =
            [&self.appended, &self.synced, &self.committed].map(|steps| steps.reached(index).unwrap_or(taken));
        ProposalTimes { taken, appended, synced, committed, admitted: self.held_until.unwrap_or(taken), applied }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_entry_has_the_time_of_the_first_step_that_covers_it_and_stays() {
        let (mut steps, start) = (Steps::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        for (index, second) in [(3, 1), (3, 2), (9, 3), (5, 4)] {
            steps.note(Index(index), Index(0), at(second));
        }
        assert_eq!(
            [2, 3, 4, 6].map(|index| steps.reached(Index(index))),
            [Some(at(1)), Some(at(1)), Some(at(4)), None]
        );
        (6..10_000).for_each(|index| steps.note(Index(index), Index(3), at(5)));
        assert_eq!((steps.0.len(), steps.0[0].0), (STEPS_MAX, Index(5)));
    }
}
