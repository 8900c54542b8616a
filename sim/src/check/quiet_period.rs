//! The fault-free period at the end of a run, in which the progress and latency invariants must hold.

use detcd_core::ids::MemberId;

use crate::record::{History, Operation};

/// The start of the quiet period, and the member that stays slow during it.
#[derive(Clone, Copy, Debug)]
pub struct QuietPeriod {
    /// The event at which the quiet period starts.
    pub healed: u64,
    /// The slot and ID of the follower whose disk stays slow. Requests to it may wait for its disk, but requests to
    /// other members must not.
    pub slow_member: Option<(usize, MemberId)>,
}

impl QuietPeriod {
    /// A quiet period without a slow member.
    #[must_use]
    pub const fn starting_at(healed: u64) -> Self {
        Self { healed, slow_member: None }
    }

    /// Whether the member in this slot is the slow one.
    #[must_use]
    pub fn is_slow_member(&self, slot: usize) -> bool {
        self.slow_member.is_some_and(|slow| slow.0 == slot)
    }

    /// The operations invoked during the quiet period, except those sent to the slow member.
    pub fn operations<'a>(&'a self, history: &'a History) -> impl Iterator<Item = &'a Operation> {
        let sent = history.operations.iter().filter(|operation| operation.invoked >= self.healed);
        sent.filter(|operation| !self.is_slow_member(operation.member_index))
    }
}
