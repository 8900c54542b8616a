//! A member that lost acknowledged entries halts, so that safety does not depend on the caller checking for the error.
//!
//! Invariant: a halted member never changes state. Its only effects are `Ignored` and `Refused`, so it does not vote,
//! acknowledge, campaign, write or apply.

use super::Raft;
use super::effect::{Effect, Effects, Ignored, LogLost, Refusal};
use super::input::Input;
use crate::ids::MemberId;

impl Raft {
    /// `Some` once a leader has shown that this member lost entries that it acknowledged.
    ///
    /// The member is then halted: it has no leader, refuses proposals and reads with [`Refusal::NoLeader`], and reports
    /// [`Ignored::CommitBeyondLog`] for every input. The state is not persisted. Remove the member from the cluster and
    /// add a new one instead of restarting it.
    #[must_use]
    pub const fn log_lost(&self) -> Option<LogLost> {
        self.log_lost
    }

    /// Halts the member. Dropping the leader refuses the reads that were forwarded to it.
    pub(super) fn halt(&mut self, leader: MemberId, effects: &mut Effects) -> LogLost {
        self.become_follower(self.term(), None, effects);
        let log_lost = LogLost { leader };
        log_lost.report(effects);
        *self.log_lost.insert(log_lost)
    }
}

impl LogLost {
    pub(super) fn report(self, effects: &mut Effects) {
        effects.push(Effect::Ignored { from: Some(self.leader), why: Ignored::CommitBeyondLog });
    }

    /// Handles an input of a halted member. Every ticket still gets a response.
    pub(super) fn refuse(self, input: &Input, effects: &mut Effects) {
        self.report(effects);
        if let Input::Proposed { ticket, .. } | Input::ReadAsked { ticket } = *input {
            effects.push(Effect::Refused { ticket, why: Refusal::NoLeader });
        }
    }
}
