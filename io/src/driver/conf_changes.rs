//! Keeps a membership change out of the Raft log if its proposer has checked another configuration.
//!
//! A member checks that a change keeps the quorum before it proposes the change. Another change can overtake it, and
//! two changes that are each safe can together destroy the cluster. Only the leader knows the order. It therefore
//! replaces an outdated change with a no-op that has the same ticket. When the proposer applies that no-op, it learns
//! that its change was not appended, and it has also applied the change that overtook it. It then checks again.
//!
//! The changes of etcd and of earlier releases do not say what was checked, and pass as they do in etcd.

use detcd_core::raft::{EntryKind, Proposal};

use super::Driver;
use crate::codec::conf_change::Checked;
use crate::codec::entry::{decode_conf_change, encode_noop};
use crate::mutants::mutated;
use crate::store::backend::Backend;

impl<B: Backend> Driver<B> {
    /// Replaces the outdated changes among proposals that are about to be passed to Raft in one step.
    pub(super) fn replace_outdated_changes(&self, proposals: &mut [Proposal]) {
        if mutated!(OutdatedChangeAppended) {
            return;
        }
        if !self.raft.is_leader() {
            return;
        }
        let mut follows_a_change = false;
        for proposal in proposals.iter_mut().filter(|proposal| proposal.kind == EntryKind::ConfChange) {
            let is_outdated = Checked::decode(&proposal.payload)
                .is_some_and(|checked| follows_a_change || !self.raft.is_configuration_current(checked.applied));
            if is_outdated && let Ok(change) = decode_conf_change(proposal.payload.clone()) {
                *proposal = Proposal { kind: EntryKind::Normal, payload: encode_noop(change.id) };
            } else {
                follows_a_change = true;
            }
        }
    }
}
