//! Admission control for proposals and peer messages while the disk is full.
//!
//! With [`DiskSpace::Low`] the member refuses its own clients' requests that add data and runs everything else on its
//! reserve. With [`DiskSpace::Exhausted`] it accepts no entries at all, but still votes, answers heartbeats and serves
//! reads. Dropping a Raft message is always safe: the sender treats it as lost.

use bytes::Bytes;
use detcd_core::command::Command;
use detcd_core::ids::MemberId;
use detcd_core::quota::cost;
use detcd_core::raft::{EntryKind, Input, Message};

use super::Driver;
use crate::clock::Instant;
use crate::codec::entry::decode;
use crate::marks::Mark;
use crate::store::backend::Backend;
use crate::wal::DiskSpace;

/// Election timeouts between two attempts to transfer leadership. An attempt blocks proposals for up to one.
const TRANSFER_INTERVAL: u32 = 5;

impl<B: Backend> Driver<B> {
    /// Whether there is disk space for a proposal of this member.
    pub(super) fn has_space_for(&self, kind: EntryKind, payload: &Bytes) -> bool {
        match self.durability.space() {
            DiskSpace::Enough => true,
            DiskSpace::Low => !adds_data(kind, payload),
            DiskSpace::Exhausted => false,
        }
    }

    /// Whether there is disk space for a peer's message.
    ///
    /// A member forwards only proposals that it has space for. So if the leader lacks space for one, it transfers
    /// leadership to the sender. If all disks are full, leadership does not move.
    pub(super) fn admit_message(&mut self, from: MemberId, message: &Message) -> bool {
        let space = self.durability.space();
        match message {
            _ if space == DiskSpace::Enough => true,
            Message::Propose { proposals } => {
                if !proposals.iter().all(|proposal| self.has_space_for(proposal.kind, &proposal.payload)) {
                    self.transfer_leadership(from);
                }
                space != DiskSpace::Exhausted
            }
            // A new leader appends an empty entry, and cannot serve linearizable reads until it is committed.
            Message::Append { entries, .. } => {
                space != DiskSpace::Exhausted || entries.iter().all(|entry| entry.payload.is_empty())
            }
            _ => true,
        }
    }

    fn transfer_leadership(&mut self, to: MemberId) {
        let now = Instant::now();
        let is_due = self.transitions.next_transfer.is_none_or(|due| due <= now);
        if is_due && self.raft.is_leader() && self.raft.configuration().voters.contains(&to) {
            Mark::FullDiskTransfer.hit();
            tracing::warn!(%to, "the disk is full; transferring leadership");
            self.transitions.next_transfer = Some(now + TRANSFER_INTERVAL * self.durability.election_timeout());
            self.step(Input::TransferAsked { to });
        }
    }
}

/// The same requests that a NOSPACE alarm rejects.
fn adds_data(kind: EntryKind, payload: &Bytes) -> bool {
    kind == EntryKind::Normal
        && decode(payload.clone()).is_ok_and(|request| match &request.command {
            Command::Put(_) | Command::LeaseGrant(_) => true,
            Command::Txn(txn) => 0 < cost::txn_cost(txn),
            _ => false,
        })
}
