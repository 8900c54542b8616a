//! Tracks the lease IDs that unapplied entries of the leader's log may give to a new lease.
//!
//! The lessor decides on applied state, but its entry goes to the end of the log, and names a lease only by its ID. If
//! a client's revocation and a new grant of that ID lie in between, an expiry would revoke the new lease, and a
//! checkpoint would shorten it. Apply cannot tell the two leases apart, so the leader must not append such an entry.
//!
//! A grant alone does not count: it fails while the lease exists. Otherwise clients that retry a grant until the ID is
//! free would keep the lease from expiring.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::ids::{Index, LeaseId};

/// The unapplied revocations of one log. Their number is bounded by that of the unapplied entries.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct ReusedIds {
    revocations: BTreeMap<Index, LeaseId>,
    /// The revocations that no grant of their ID follows yet.
    without_grant: BTreeSet<(LeaseId, Index)>,
    /// The other revocations.
    with_grant: BTreeSet<(LeaseId, Index)>,
}

impl ReusedIds {
    /// Records that a revocation was appended at `index`.
    pub fn on_revoke(&mut self, id: LeaseId, index: Index) {
        self.revocations.insert(index, id);
        self.without_grant.insert((id, index));
    }

    /// Records that a grant was appended.
    pub fn on_grant(&mut self, id: LeaseId) {
        while let Some(revocation) = first_of(&self.without_grant, id) {
            self.without_grant.remove(&revocation);
            self.with_grant.insert(revocation);
        }
    }

    /// Forgets the revocations up to `applied`. Every decision that the lessor made before they were applied must have
    /// been checked.
    pub fn forget(&mut self, applied: Index) {
        while let Some(oldest) = self.revocations.first_entry().filter(|oldest| *oldest.key() <= applied) {
            let (index, id) = oldest.remove_entry();
            self.without_grant.remove(&(id, index));
            self.with_grant.remove(&(id, index));
        }
    }

    /// Whether an entry that is appended now may find another lease under `id` than the lessor has seen.
    #[must_use]
    pub fn contains(&self, id: LeaseId) -> bool {
        first_of(&self.with_grant, id).is_some()
    }
}

fn first_of(revocations: &BTreeSet<(LeaseId, Index)>, id: LeaseId) -> Option<(LeaseId, Index)> {
    revocations.range((id, Index(0))..=(id, Index(u64::MAX))).next().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: LeaseId = LeaseId(7);

    #[test]
    fn id_is_reused_only_if_a_grant_follows_its_revocation() {
        let mut reused = ReusedIds::default();
        reused.on_grant(ID);
        assert!(!reused.contains(ID), "a retried grant must not delay the expiry");
        reused.on_revoke(ID, Index(2));
        reused.on_grant(LeaseId(8));
        assert!(!reused.contains(ID) && !reused.contains(LeaseId(8)));
        reused.on_grant(ID);
        assert!(reused.contains(ID));
    }

    #[test]
    fn id_is_reused_until_the_last_revocation_before_the_grant_is_applied() {
        let mut reused = ReusedIds::default();
        // Apply may deny the first revocation, so the second counts on its own.
        reused.on_revoke(ID, Index(1));
        reused.on_revoke(ID, Index(2));
        reused.on_grant(ID);
        reused.on_revoke(ID, Index(4));
        let after = [0, 1, 2, 4].map(|applied| {
            reused.forget(Index(applied));
            reused.contains(ID)
        });
        assert_eq!(after, [true, true, false, false]);
        assert_eq!(reused, ReusedIds::default());
    }
}
