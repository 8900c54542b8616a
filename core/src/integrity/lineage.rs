//! Decides whether a peer has the same history as a member that is about to take its store or its Raft messages.
//!
//! Forcing a new cluster keeps the cluster ID and the survivor's member ID, and it reuses log indexes and terms. If the
//! old members still run, none of these numbers tells the two histories apart. The membership does:
//!
//! - Forcing removes every other member, and a removal is permanent.
//! - So all of the survivor's peers were added after the forcing, each under a new ID. The old cluster has never heard
//!   of these IDs, and neither has a cluster that was forced from another survivor or from another copy.
//!
//! A peer therefore has this member's history if it knows one of this member's peers, as a current or a removed member.
//! One is enough, because the peer may lag or be far ahead. In a cluster that was never forced, every peer passes.
//!
//! A member that has lost both its WAL and its store may not know its current peers. It still refuses a peer that
//! lists a member that the forcing has removed.

use alloc::collections::BTreeSet;

use crate::ids::MemberId;

/// The member IDs that a peer, or its store, knows.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct KnownMembers {
    pub current: BTreeSet<MemberId>,
    pub removed: BTreeSet<MemberId>,
}

/// The member IDs that the sender of a Raft message reports on request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum SenderMembers {
    Complete(KnownMembers),
    /// etcd and earlier releases do not report removed members.
    CurrentOnly(BTreeSet<MemberId>),
}

/// What a member still knows about the membership of its history.
#[derive(Clone, Debug)]
pub struct Lineage {
    peers: BTreeSet<MemberId>,
    forced_out: BTreeSet<MemberId>,
}

impl Lineage {
    /// `peers` are the other members, as far as the intact files show. `forced_out` are the members that a forcing has
    /// removed.
    #[must_use]
    pub fn new(peers: impl IntoIterator<Item = MemberId>, forced_out: BTreeSet<MemberId>) -> Self {
        Self { peers: peers.into_iter().filter(|id| !forced_out.contains(id)).collect(), forced_out }
    }

    /// Whether a peer that knows these members has this member's history.
    #[must_use]
    pub fn is_shared_by(&self, known: &KnownMembers) -> bool {
        let knows_a_peer = self.peers.iter().any(|id| known.current.contains(id) || known.removed.contains(id));
        self.forced_out.is_disjoint(&known.current) && (knows_a_peer || self.peers.is_empty())
    }

    /// Whether to accept Raft messages from a sender that this member does not know.
    ///
    /// All of this member's peers may have been replaced while it lagged. A sender that reports no removed members
    /// cannot show that it knew them, so it is refused only if it lists a member that the forcing has removed.
    #[must_use]
    pub fn accepts_messages_from(&self, sender: &SenderMembers) -> bool {
        match sender {
            SenderMembers::Complete(known) => self.is_shared_by(known),
            SenderMembers::CurrentOnly(current) => self.forced_out.is_disjoint(current),
        }
    }

    /// Whether to believe a peer that reports this member's removal. The old cluster has good reason to remove the
    /// survivor, which no longer responds to it. `known` is `None` if the peer runs an earlier release.
    #[must_use]
    pub fn accepts_removal_by(&self, known: Option<&KnownMembers>) -> bool {
        match known {
            Some(known) => self.is_shared_by(known),
            None => self.forced_out.is_empty(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(numbers: &[u64]) -> BTreeSet<MemberId> {
        numbers.iter().copied().map(MemberId).collect()
    }

    /// Member 1 was forced from the cluster of 1, 2 and 3. Member 4 has joined it since.
    #[test]
    fn survivor_trusts_only_peers_that_descend_from_its_forcing() {
        let survivor = Lineage::new(ids(&[4]), ids(&[2, 3]));
        for (case, current, removed, expected) in [
            ("the new cluster", ids(&[1, 4]), ids(&[2, 3]), true),
            ("the new cluster, which has replaced member 4", ids(&[1, 5]), ids(&[2, 3, 4]), true),
            ("the old cluster", ids(&[1, 2, 3]), ids(&[]), false),
            ("the old cluster, which has replaced its members", ids(&[1, 6, 7]), ids(&[2, 3]), false),
            ("another forced survivor", ids(&[2]), ids(&[1, 3]), false),
        ] {
            let known = KnownMembers { current, removed };
            assert_eq!(survivor.is_shared_by(&known), expected, "{case}");
            assert_eq!(survivor.accepts_removal_by(Some(&known)), expected, "{case}");
            assert_eq!(survivor.accepts_messages_from(&SenderMembers::Complete(known)), expected, "{case}");
        }
        assert!(survivor.accepts_messages_from(&SenderMembers::CurrentOnly(ids(&[1, 5]))));
        assert!(!survivor.accepts_messages_from(&SenderMembers::CurrentOnly(ids(&[1, 2, 6]))));
        assert!(!survivor.accepts_removal_by(None));
        assert!(Lineage::new(ids(&[2, 3]), ids(&[])).accepts_removal_by(None));
    }

    #[test]
    fn survivor_that_remembers_only_its_old_peers_still_refuses_them() {
        let survivor = Lineage::new(ids(&[2, 3]), ids(&[2, 3]));
        assert!(!survivor.is_shared_by(&KnownMembers { current: ids(&[1, 2, 3]), removed: ids(&[]) }));
        assert!(survivor.is_shared_by(&KnownMembers { current: ids(&[1, 4]), removed: ids(&[2, 3]) }));
    }
}
