//! Holds forwarded proposals while leadership moves. The rules are in [`detcd_core::raft::held`].

use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::raft::Message;
use detcd_core::raft::held::{Absence, Forwarded, HeldProposals, Leadership};

use super::Driver;
use crate::clock::Instant;
use crate::fault::Fault;
use crate::marks::Mark;
use crate::memory::{Consumer, MemoryBudget};
use crate::mutants::mutated;
use crate::store::backend::Backend;
use crate::store::leases::REQUEST_TIMEOUT_MILLIS;

/// The held proposals, and the epoch from which their times are measured.
#[derive(Debug)]
pub(super) struct TransferBuffer {
    proposals: HeldProposals,
    absence: Absence,
    epoch: Instant,
}

impl TransferBuffer {
    pub(super) fn new(memory: &MemoryBudget, election_timeout: Duration) -> Self {
        // An election can take several rounds, so a proposal is held for as long as its caller waits for it.
        let request_timeout = Duration::from_millis(REQUEST_TIMEOUT_MILLIS) + 2 * election_timeout;
        let proposals = HeldProposals::new(memory.limit(Consumer::Peers) / 2, request_timeout);
        Self { proposals, absence: Absence::new(election_timeout), epoch: Instant::now() }
    }

    /// Counts like a message from a peer, so this member does not conclude that it was cut off.
    pub(super) fn on_peer_active(&mut self) {
        self.absence.on_message(self.epoch.elapsed());
    }
}

impl<B: Backend> Driver<B> {
    /// Passes a peer's message to Raft, unless it is held or there is no disk space for it.
    pub(super) fn on_message(&mut self, from: MemberId, message: Message) -> Result<(), Fault> {
        let is_admitted = self.admit_message(from, &message) && !self.ignores_message(&message);
        self.timers.silent_leader.on_message(from);
        let held = &mut self.network.held;
        let now = held.epoch.elapsed();
        held.absence.on_message(now);
        let leadership = held.absence.leadership(&self.raft, now);
        // Raft would drop the proposal, or append it in vain.
        let would_be_lost = leadership == Leadership::Unknown || leadership == Leadership::Settled(from);
        if matches!(message, Message::Propose { .. }) && would_be_lost && self.raft.configuration().contains(from) {
            held.proposals.start_holding();
        }
        // Checked for every message, because this one may end the transfer.
        let is_holding = held.proposals.is_holding(leadership);
        match message {
            Message::Propose { proposals } if is_holding => {
                held.proposals.hold(Forwarded { from, proposals }, now);
                Ok(())
            }
            message if is_admitted => self.receive(from, message).map(drop),
            _ => Ok(()),
        }
    }

    /// Passes held proposals to the leader, once there is one that accepts them.
    pub(super) fn release_held(&mut self) -> Result<(), Fault> {
        let held = &mut self.network.held;
        let now = held.epoch.elapsed();
        let leadership = held.absence.leadership(&self.raft, now);
        if !held.proposals.is_holding(leadership) {
            return Ok(());
        }
        let Some((leader, released)) = held.proposals.release(leadership, now) else { return Ok(()) };
        for Forwarded { from, proposals } in released {
            let message = Message::Propose { proposals };
            if mutated!(HeldProposalSentTwice) && leader != self.raft.id() {
                self.network.send(leader, message.clone());
            }
            if leader == self.raft.id() {
                self.on_message(from, message)?;
            } else {
                Mark::HeldProposalForwarded.hit();
                // Bypasses Raft, which would drop a proposal that came from the new leader itself.
                self.network.send(leader, message);
            }
        }
        Ok(())
    }
}
