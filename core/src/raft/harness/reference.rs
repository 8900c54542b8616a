//! The oracle: the committed log, and the output and state that each entry must produce.

use alloc::format;
use alloc::vec::Vec;

use super::{Coverage, Report, StateMachine, Violation};
use crate::ids::{Index, MemberId};
use crate::raft::Entry;

pub(super) struct Reference<M: StateMachine> {
    base: Index,
    /// The state at `base`.
    initial: M,
    applied: Vec<Applied<M>>,
}

struct Applied<M: StateMachine> {
    entry: Entry,
    /// `None` for a leader's empty entry.
    output: Option<M::Output>,
    state: M,
}

impl<M: StateMachine> Reference<M> {
    pub(super) const fn new(base: Index, initial: M) -> Self {
        Self { base, initial, applied: Vec::new() }
    }

    pub(super) const fn last(&self) -> Index {
        self.base.plus(self.applied.len() as u64)
    }

    fn at(&self, index: Index) -> Option<&Applied<M>> {
        self.applied.get(index.distance_from(self.base).checked_sub(1)? as usize)
    }

    fn state_at(&self, index: Index) -> &M {
        self.at(index).map_or(&self.initial, |applied| &applied.state)
    }

    /// Applies an entry to a member's state, and checks the result.
    pub(super) fn apply(&mut self, member: MemberId, state: &mut M, entry: &Entry) -> Result<(), Violation> {
        let index = entry.index;
        let apply = |state: &mut M| (!entry.payload.is_empty()).then(|| state.apply(&entry.payload));
        if index == self.last().next() {
            let mut state = self.state_at(self.last()).clone();
            let output = apply(&mut state);
            state.check().map_err(|message| Violation::Invariant { index, message })?;
            self.applied.push(Applied { entry: entry.clone(), output, state });
        }
        let Some(applied) = self.at(index).filter(|applied| applied.entry == *entry) else {
            return Err(Violation::Raft(format!("member {member} applied {entry}, which is not in the committed log")));
        };
        let expected = (&applied.output, &applied.state);
        let found = (&apply(state), &*state);
        if expected != found {
            let (expected, found) = (format!("{expected:?}"), format!("{found:?}"));
            return Err(Violation::Diverged { member, index, expected, found });
        }
        Ok(())
    }

    /// Restores a member's state from the snapshot at `index`, and checks the result.
    pub(super) fn restore(&self, member: MemberId, index: Index, data: &[u8]) -> Result<M, Violation> {
        let expected = self.state_at(index);
        let found = M::restore(data);
        if *expected != found {
            let (expected, found) = (format!("{expected:?}"), format!("{found:?}"));
            return Err(Violation::Snapshot { member, index, expected, found });
        }
        Ok(found)
    }

    pub(super) fn into_report(self, coverage: Coverage) -> Report<M> {
        let state = self.state_at(self.last()).clone();
        let history = self.applied.into_iter().filter_map(|applied| Some((applied.entry.payload, applied.output?)));
        Report { state, history: history.collect(), coverage }
    }
}
