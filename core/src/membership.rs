//! Who belongs to the cluster, as the log says it.
//!
//! One value, changed only by what apply decided ([`Membership::on_write`]). Invariants: a removed id never comes back,
//! and no id is both a member and removed.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::ids::MemberId;
use crate::types::Write;
pub use crate::types::membership::{ConfChange, ConfChangeKind, Downgrade, Member, Version};

/// The cluster's members, those that left, and the version all agree on.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Membership {
    members: BTreeMap<MemberId, Member>,
    removed: BTreeSet<MemberId>,
    cluster_version: Option<Version>,
    downgrade: Downgrade,
    learners_max: usize,
}

/// Learners of one cluster: etcd's default.
pub const LEARNERS_MAX: usize = 1;

impl Membership {
    /// What a store holds. `None` if some id is both a member and removed, or listed twice: such a store is damaged.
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

    /// The member with this id.
    #[must_use]
    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// All members by id.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Member> {
        self.members.values()
    }

    /// How many members only listen.
    #[must_use]
    pub fn learners(&self) -> usize {
        self.members.values().filter(|member| member.is_learner).count()
    }

    /// How many members may only listen. Not of the log: all members have to be started with the same limit, as in etcd.
    #[must_use]
    pub const fn learners_max(&self) -> usize {
        self.learners_max
    }

    /// Sets how many members may only listen.
    pub const fn limit_learners(&mut self, learners_max: usize) {
        self.learners_max = learners_max;
    }

    /// Whether the id left for good.
    #[must_use]
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id)
    }

    /// All ids that left for good.
    pub fn removed(&self) -> impl ExactSizeIterator<Item = MemberId> {
        self.removed.iter().copied()
    }

    /// The version all agree on, once set.
    #[must_use]
    pub const fn cluster_version(&self) -> Option<Version> {
        self.cluster_version
    }

    /// Whether the cluster is on its way to an older version.
    #[must_use]
    pub const fn downgrade(&self) -> &Downgrade {
        &self.downgrade
    }

    /// Whether some member is reached at this peer URL.
    #[must_use]
    pub fn has_peer_url(&self, url: &str) -> bool {
        self.members.values().any(|member| member.peer_urls.iter().any(|known| known == url))
    }

    /// Follows what apply decided. Writes about other things change nothing.
    pub fn on_write(&mut self, write: &Write) {
        match write {
            Write::Member(member) => {
                assert!(!self.removed.contains(&member.id), "apply lets no removed id return");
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
            | Write::AlarmLowered(_)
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
