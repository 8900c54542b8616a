//! The cluster's voters and learners, and single-member changes to them (Raft thesis, section 4.1).
//!
//! Invariant: no member is both a voter and a learner. A change adds or removes one member, so the quorums of two
//! consecutive configurations overlap.

use alloc::collections::BTreeSet;
use core::fmt;

use crate::ids::MemberId;
use crate::membership::Membership;

/// The members of the cluster, as one member knows them.
#[derive(Clone, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub struct Configuration {
    /// Members that vote and count towards a quorum.
    pub voters: BTreeSet<MemberId>,
    /// Members that receive the log but do not count towards a quorum.
    pub learners: BTreeSet<MemberId>,
}

/// A single-member configuration change.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub enum Change {
    /// Adds a voter, or promotes a learner.
    AddVoter(MemberId),
    /// Adds a learner.
    AddLearner(MemberId),
    /// Removes a member.
    Remove(MemberId),
}

impl Configuration {
    /// A configuration without learners.
    #[must_use]
    pub fn of_voters(voters: impl IntoIterator<Item = MemberId>) -> Self {
        Self { voters: voters.into_iter().collect(), learners: BTreeSet::new() }
    }

    /// The Raft configuration for a membership.
    #[must_use]
    #[doc(hidden)]
    pub fn of(membership: &Membership) -> Self {
        let mut configuration = Self::default();
        for member in membership.iter() {
            let role = if member.is_learner { &mut configuration.learners } else { &mut configuration.voters };
            role.insert(member.id);
        }
        configuration
    }

    /// Whether `member` is a voter or a learner.
    #[must_use]
    pub fn contains(&self, member: MemberId) -> bool {
        self.voters.contains(&member) || self.learners.contains(&member)
    }

    /// Whether `member` is the only voter.
    #[must_use]
    pub fn is_sole_voter(&self, member: MemberId) -> bool {
        self.voters.len() == 1 && self.voters.contains(&member)
    }

    /// All members, voters first.
    pub fn members(&self) -> impl Iterator<Item = MemberId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// Applies a change. Returns whether the configuration changed.
    pub fn take(&mut self, change: Change) -> bool {
        match change {
            Change::AddVoter(member) => self.learners.remove(&member) | self.voters.insert(member),
            Change::AddLearner(member) => self.voters.remove(&member) | self.learners.insert(member),
            Change::Remove(member) => self.voters.remove(&member) | self.learners.remove(&member),
        }
    }

    /// Whether the member count is within the limit, no member has two roles, and no ID is zero.
    pub(super) fn is_valid(&self) -> bool {
        let count = self.voters.len() + self.learners.len();
        count <= MEMBERS_MAX && !self.contains(MemberId(0)) && self.voters.is_disjoint(&self.learners)
    }
}

impl fmt::Display for Configuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "of")?;
        self.voters.iter().try_for_each(|voter| write!(f, " {voter}"))?;
        if !self.learners.is_empty() {
            write!(f, " learners")?;
        }
        self.learners.iter().try_for_each(|learner| write!(f, " {learner}"))
    }
}

/// Maximum members per cluster. No real cluster comes close; this guards against malformed input from a peer.
const MEMBERS_MAX: usize = 1024;
