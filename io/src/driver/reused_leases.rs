//! Keeps the lessor's entries from hitting a new lease with the same ID. The rule is in [`detcd_core::lease::reuse`].
//!
//! The check reads the leader's log, because only that has the requests of all members, including those that run etcd.
//!
//! Invariant: the lessor queues an entry under its lock, which apply takes to remove a lease. An entry for a revoked
//! lease is therefore in the urgent queue before the revocation is applied.

use detcd_core::ids::{Index, LeaseId, Term};
use detcd_core::lease::ReusedIds;
use detcd_core::raft::{EntryKind, Raft};
use detcd_proto::etcdserverpb as pb;
use prost::Message;

use crate::codec::entry::Field;
use crate::codec::wire::{self, Value};
use crate::mutants::mutated;

/// The reused lease IDs in the entries that this member has appended as the leader of one term. Earlier entries do not
/// matter, because the lessor starts only after they are applied.
#[derive(Debug, Default)]
pub(super) struct ReusedLeases {
    term: Term,
    /// The last entry that was inspected.
    scanned: Index,
    ids: ReusedIds,
}

impl ReusedLeases {
    /// Inspects the entries that were appended since the last call. Must run before they can be evicted.
    pub(super) fn scan(&mut self, raft: &Raft) {
        if !raft.is_leader() {
            return;
        }
        if self.term != raft.term() {
            *self = Self { term: raft.term(), scanned: raft.log().resident_base().index, ids: ReusedIds::default() };
            self.scanned = self.scanned.max(raft.applied());
        }
        while let Some(entry) = raft.log().entry(self.scanned.next()) {
            self.scanned = entry.index;
            if entry.kind != EntryKind::Normal {
                continue;
            }
            if let Some(revoke) = request::<pb::LeaseRevokeRequest>(&entry.payload, Field::LeaseRevoke) {
                self.ids.on_revoke(LeaseId(revoke.id), entry.index);
            } else if let Some(grant) = request::<pb::LeaseGrantRequest>(&entry.payload, Field::LeaseGrant) {
                self.ids.on_grant(LeaseId(grant.id));
            }
        }
        assert!(self.scanned == raft.last().index, "an entry was evicted before it was inspected");
    }

    /// Whether the lessor's `payload` would revoke or shorten a lease that it was not meant for.
    pub(super) fn would_hit_new_lease(&mut self, raft: &Raft, payload: &[u8]) -> bool {
        if mutated!(ReusedLeaseIdUnchecked) {
            return false;
        }
        self.scan(raft);
        if let Some(revoke) = request::<pb::LeaseRevokeRequest>(payload, Field::LeaseRevoke) {
            return self.ids.contains(LeaseId(revoke.id));
        }
        let Some(batch) = request::<pb::LeaseCheckpointRequest>(payload, Field::LeaseCheckpoint) else { return false };
        // A remaining TTL of zero clears the checkpoint, which shortens no lease.
        batch.checkpoints.iter().any(|each| 0 < each.remaining_ttl && self.ids.contains(LeaseId(each.id)))
    }

    /// Must be called only when every request that was queued before `applied` was applied has been handled.
    pub(super) fn forget(&mut self, applied: Index) {
        self.ids.forget(applied);
    }
}

/// Decodes one `field` of an internal request, and skips the others.
fn request<T: Message + Default>(mut payload: &[u8], field: Field) -> Option<T> {
    loop {
        if let (number, Value::Bytes(message)) = wire::field(&mut payload)?
            && number == field as u64
        {
            return T::decode(message).ok();
        }
    }
}
