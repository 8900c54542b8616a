//! The oracle for the two histories that exist after a forcing, while old members still run.
//!
//! Each write has a key of its own, and is sent to one of the two clusters. No WAL or store of one cluster may ever
//! hold a write that only the other cluster has received.

use super::recovered_writes::{Writes, on_volume};
use super::{Invariant, Violation};
use crate::machine::Machine;

/// The cluster that a member or a write belongs to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum History {
    Old,
    Forced,
}

#[derive(Default)]
pub(crate) struct Histories {
    sent_to_old: Writes,
    sent_to_forced: Writes,
    /// The writes on the survivor's volume when it was forced. Both histories may have them.
    inherited: Writes,
    acknowledged: Writes,
}

impl Histories {
    pub(crate) fn on_sent(&mut self, history: History, write: u32) {
        match history {
            History::Old => self.sent_to_old.insert(write),
            History::Forced => self.sent_to_forced.insert(write),
        };
    }

    pub(crate) fn on_acknowledged(&mut self, write: u32) {
        self.acknowledged.insert(write);
    }

    pub(crate) fn on_forced(&mut self, survivor: &Machine) {
        self.inherited = on_volume(survivor, |name| name == "member");
    }

    /// Checks the volume of a member of `history`.
    pub(crate) fn check_volume(&self, slot: usize, history: History, machine: &Machine) -> Result<(), Violation> {
        let is_foreign = |write: &u32| match history {
            History::Old => self.sent_to_forced.contains(write),
            History::Forced => self.sent_to_old.contains(write) && !self.inherited.contains(write),
        };
        let foreign: Vec<_> = on_volume(machine, |name| name == "member").into_iter().filter(is_foreign).collect();
        if foreign.is_empty() {
            return Ok(());
        }
        let message = format!("member {slot} of the history {history:?} has the other history's writes {foreign:?}");
        Err(Violation::new(Invariant::Consensus, message))
    }

    /// Checks what the members of the forced cluster serve at the end.
    pub(crate) fn check_served(&self, served: &[Writes]) -> Result<(), Violation> {
        if served.iter().any(|writes| *writes != served[0]) {
            return Err(Violation::new(Invariant::Consensus, format!("the members serve different keys: {served:?}")));
        }
        let expected = &self.acknowledged & &(&self.sent_to_forced | &self.inherited);
        let lost = &expected - &served[0];
        if lost.is_empty() {
            return Ok(());
        }
        Err(Violation::new(Invariant::Durability, format!("the forced cluster lacks the writes {lost:?}")))
    }
}
