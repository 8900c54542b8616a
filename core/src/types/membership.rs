//! Members, cluster versions, and the Raft log entries that change them.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use super::ids::{MemberId, Ticket};

/// A cluster member.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Member {
    pub id: MemberId,
    pub peer_urls: Vec<String>,
    /// Whether it is a non-voting learner.
    pub is_learner: bool,
    /// Empty until the member has started.
    pub name: String,
    /// Empty until the member has started.
    pub client_urls: Vec<String>,
}

/// A semantic version, as used for the cluster version.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Version {
    pub major: u64,
    pub minor: u64,
    pub patch: u64,
}

impl Version {
    /// The version `major.minor.patch`.
    #[must_use]
    pub const fn new(major: u64, minor: u64, patch: u64) -> Self {
        Self { major, minor, patch }
    }

    /// Parses `major.minor.patch`, each a plain decimal number.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut selections = text.split('.');
        let mut next = || {
            let part = selections.next()?;
            let plain = part.bytes().all(|byte| byte.is_ascii_digit()) && (part == "0" || !part.starts_with('0'));
            if plain { part.parse().ok() } else { None }
        };
        let version = Self { major: next()?, minor: next()?, patch: next()? };
        if selections.next().is_none() { Some(version) } else { None }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// The state of a cluster downgrade.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Downgrade {
    /// Whether a downgrade is in progress.
    pub enabled: bool,
    /// The target version. Empty if no downgrade is in progress.
    pub target: String,
}

/// A committed membership change.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct ConfChange {
    /// Identifies the caller. Zero for bootstrap entries.
    pub id: Ticket,
    /// The affected member.
    pub node: MemberId,
    pub kind: ConfChangeKind,
    /// The learner limit that the proposer checked. `None` in the entries of etcd and of earlier releases, for which
    /// each member uses its own limit.
    pub learners_max: Option<usize>,
}

/// The kinds of membership change that etcd logs.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum ConfChangeKind {
    /// Adds a voting member.
    AddVoter(Member),
    /// Adds a learner.
    AddLearner(Member),
    /// Promotes a learner to a voter.
    Promote,
    /// Removes a member permanently.
    Remove,
    /// Updates a member's peer URLs.
    Update { peer_urls: Vec<String> },
}
