//! Cluster membership, as recorded in the Raft log.
//!
//! Only the writes of apply change it ([`Membership::on_write`]). Invariants: a removed ID is never reused, and no ID
//! is both a member and removed.
//!
//! - [`reconfig`]: which changes are safe to propose
//! - [`auto_cluster`]: automatic membership

pub mod auto_cluster;
pub mod reconfig;

use alloc::collections::{BTreeMap, BTreeSet};

use crate::ids::{MemberId, Term};
use crate::types::Write;
pub use crate::types::membership::{ConfChange, ConfChangeKind, Downgrade, Member, Version};

/// The term of the entries that a bootstrap or a restore writes. Every leader has a later term.
pub const BOOTSTRAP_TERM: Term = Term(1);

/// The current members, the removed members and the cluster version.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Membership {
    members: BTreeMap<MemberId, Member>,
    removed: BTreeSet<MemberId>,
    cluster_version: Option<Version>,
    downgrade: Downgrade,
    learners_max: usize,
}

/// The default learner limit, as in etcd.
pub const LEARNERS_MAX: usize = 1;

impl Membership {
    /// Restores the membership from the store. `None` if the store is corrupt: an ID is listed twice, or is both a
    /// member and removed.
    pub fn restore(
        members: impl IntoIterator<Item = Member>,
        removed: impl IntoIterator<Item = MemberId>,
        cluster_version: Option<Version>,
    ) -> Option<Self> {
        let removed = removed.into_iter().collect();
        let mut restored = Self { removed, cluster_version, ..Self::default() };
        for member in members {
            if restored.removed.contains(&member.id) || restored.members.insert(member.id, member).is_some() {
                return None;
            }
        }
        Some(restored)
    }

    #[must_use]
    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// All members, ordered by ID.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Member> {
        self.members.values()
    }

    /// The number of learners.
    #[must_use]
    pub fn learners(&self) -> usize {
        self.members.values().filter(|member| member.is_learner).count()
    }

    /// This member's learner limit. It is not replicated, so apply prefers the limit that a change carries.
    #[must_use]
    pub const fn learners_max(&self) -> usize {
        self.learners_max
    }

    pub const fn set_learners_max(&mut self, learners_max: usize) {
        self.learners_max = learners_max;
    }

    /// Whether the member was removed. Removal is permanent.
    #[must_use]
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id)
    }

    /// The IDs of all removed members.
    pub fn removed(&self) -> impl ExactSizeIterator<Item = MemberId> {
        self.removed.iter().copied()
    }

    /// The cluster version, once set.
    #[must_use]
    pub const fn cluster_version(&self) -> Option<Version> {
        self.cluster_version
    }

    /// The state of a downgrade.
    #[must_use]
    pub const fn downgrade(&self) -> &Downgrade {
        &self.downgrade
    }

    /// Whether any member has this peer URL.
    #[must_use]
    pub fn has_peer_url(&self, url: &str) -> bool {
        self.members.values().any(|member| member.peer_urls.iter().any(|peer_url| peer_url == url))
    }

    /// Updates the membership from a write produced by apply. Ignores unrelated writes.
    pub fn on_write(&mut self, write: &Write) {
        match write {
            Write::Member(member) => {
                assert!(!self.removed.contains(&member.id), "a removed member ID must not be reused");
                self.members.insert(member.id, member.clone());
            }
            Write::MemberRemoved(id) => {
                self.members.remove(id);
                self.removed.insert(*id);
            }
            Write::ClusterVersion(version) => self.cluster_version = Some(*version),
            Write::Downgrade(downgrade) => self.downgrade = downgrade.clone(),
            Write::Row { .. }
            | Write::Tombstone { .. }
            | Write::Tombstones(_)
            | Write::Compacted(_)
            | Write::AlarmRaised(_)
            | Write::AlarmCleared(_)
            | Write::Lease(_)
            | Write::LeaseRemoved(_)
            | Write::Auth(_) => {}
        }
    }
}

impl Default for Membership {
    fn default() -> Self {
        let (members, removed) = (BTreeMap::new(), BTreeSet::new());
        Self { members, removed, cluster_version: None, downgrade: Downgrade::default(), learners_max: LEARNERS_MAX }
    }
}
