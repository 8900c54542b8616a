//! The set of known peers, which the transport checks before it accepts messages.
//!
//! The driver updates it when the membership changes. It is separate from the store so that a lookup never waits for
//! the store's lock. Like any member's view, it may briefly lag behind the log.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock};

use detcd_core::ids::MemberId;

use crate::mutants::mutated;

/// The IDs of the current and removed members. Clones share them.
#[derive(Clone, Debug)]
pub struct Directory {
    member: MemberId,
    cluster: u64,
    peers: Arc<RwLock<PeerSets>>,
    forced_out: Arc<BTreeSet<MemberId>>,
}

#[derive(Debug, Default)]
struct PeerSets {
    members: BTreeSet<MemberId>,
    removed: BTreeSet<MemberId>,
}

/// How a member ID relates to this member.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PeerStatus {
    /// This member itself.
    Local,
    /// Another member.
    Member,
    /// A permanently removed member.
    Removed,
    /// An ID that this member does not know.
    Unknown,
}

impl Directory {
    /// Creates the directory of `member` in `cluster`, with no peers.
    #[must_use]
    pub fn new(cluster: u64, member: MemberId) -> Self {
        Self { member, cluster, peers: Arc::default(), forced_out: Arc::default() }
    }

    /// Treats the members that a forcing has removed as removed from the start. While this member replays its WAL, they
    /// would otherwise be its peers again, and their leader could append another history to its log.
    #[must_use]
    pub fn with_forced_out(self, ids: BTreeSet<MemberId>) -> Self {
        if mutated!(ForcedOutForgottenInReplay) {
            return self;
        }
        Self { forced_out: Arc::new(ids), ..self }
    }

    /// This member's ID.
    #[must_use]
    pub const fn member(&self) -> MemberId {
        self.member
    }

    /// The cluster ID.
    #[must_use]
    pub const fn cluster(&self) -> u64 {
        self.cluster
    }

    /// Replaces the sets of current and removed members.
    pub fn set(&self, members: impl IntoIterator<Item = MemberId>, removed: impl IntoIterator<Item = MemberId>) {
        let peers = PeerSets { members: members.into_iter().collect(), removed: removed.into_iter().collect() };
        // The sets are replaced as a whole, so a poisoned lock cannot hold a partial update.
        *self.peers.write().unwrap_or_else(PoisonError::into_inner) = peers;
    }

    /// The members that a forcing of this member has removed.
    #[must_use]
    pub fn forced_out(&self) -> &BTreeSet<MemberId> {
        &self.forced_out
    }

    /// Whether any member was ever removed.
    #[must_use]
    pub fn has_removed_any(&self) -> bool {
        !self.forced_out.is_empty() || !self.peers.read().unwrap_or_else(PoisonError::into_inner).removed.is_empty()
    }

    /// The status of `id`. Removal takes precedence over any other status.
    #[must_use]
    pub fn status_of(&self, id: MemberId) -> PeerStatus {
        let peers = self.peers.read().unwrap_or_else(PoisonError::into_inner);
        if peers.removed.contains(&id) || self.forced_out.contains(&id) {
            PeerStatus::Removed
        } else if id == self.member {
            PeerStatus::Local
        } else if peers.members.contains(&id) {
            PeerStatus::Member
        } else {
            PeerStatus::Unknown
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_status_takes_precedence() {
        let directory = Directory::new(9, MemberId(1));
        let shared = directory.clone();
        assert_eq!(directory.status_of(MemberId(1)), PeerStatus::Local);
        assert_eq!(directory.status_of(MemberId(2)), PeerStatus::Unknown);
        shared.set([MemberId(1), MemberId(2), MemberId(3)], [MemberId(3)]);
        assert_eq!(directory.status_of(MemberId(2)), PeerStatus::Member);
        assert_eq!(directory.status_of(MemberId(3)), PeerStatus::Removed);
        shared.set([MemberId(2)], [MemberId(1)]);
        assert_eq!(directory.status_of(MemberId(1)), PeerStatus::Removed);
        assert_eq!(directory.status_of(MemberId(3)), PeerStatus::Unknown);
    }
}
