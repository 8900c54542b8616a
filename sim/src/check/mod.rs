//! The simulator's oracles, one per file. A violation names the broken invariant and the evidence for it.
//!
//! Each oracle examines what clients observed and what the machine holds at the end of the run. None of them queries
//! the member.

pub(crate) mod auto_cluster;
pub(crate) mod availability;
pub(crate) mod backup;
pub(crate) mod backup_times;
pub mod bounds;
pub mod compactions;
pub mod consensus;
pub mod durability;
pub(crate) mod histories;
pub mod kv_history;
pub mod latency;
pub mod lease;
pub mod lease_headers;
pub mod linear;
pub mod locks;
pub mod log_progress;
pub mod memory;
pub mod model;
pub mod permissions;
pub mod progress;
pub mod quiet_period;
pub(crate) mod quorum_check;
pub mod quota;
pub(crate) mod recovered_writes;
pub(crate) mod renewals;
pub mod replay;
pub mod request_rules;
pub mod rows;
pub mod snapshot;
pub mod watch;

use std::fmt;
use std::time::Duration;

/// An invariant that the oracles check. The variant names appear in reports and in the scoreboard.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Invariant {
    /// Acknowledged writes survive, and a revision never changes its meaning.
    Durability,
    /// Strict serializability: all operations have one order, by revision, that is consistent with real time.
    Linear,
    /// The store equals a replay of the log and is never ahead of the log.
    Replay,
    /// A member can restart from any state that its own crashes leave behind.
    Recovery,
    /// A member exits on its own only after a fatal local error.
    Fault,
    /// A lease lasts for its TTL and not much longer.
    Lease,
    /// Writes are rejected for lack of space exactly when the quota is exhausted.
    Quota,
    /// A snapshot is a consistent copy of the whole store at one point in time.
    Snapshot,
    /// Raft's five safety properties hold, and every message is consistent with its sender's state.
    Consensus,
    /// Queues and caches stay within their limits.
    Bounds,
    /// Once faults are healed, every request gets a response.
    Progress,
    /// Once faults are healed, responses arrive within the latency budget.
    Latency,
    /// Watchers receive every event exactly once, in order, and nothing else.
    Watch,
    /// A lock has one holder at a time, and a former holder cannot write under it once a later holder has.
    Lock,
    /// A request is served exactly when its user has the required permissions.
    Rights,
    /// A corruption check reports the member with inconsistent data, and no other.
    Corruption,
    /// No membership change risks the quorum. Automatic membership never starts a second cluster or reuses an ID, and
    /// changes members only for a reason.
    Membership,
    /// No assertion fails.
    Assertion,
    /// The same seed always produces the same run.
    Determinism,
}

/// A violation of an invariant.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Violation {
    pub invariant: Invariant,
    /// Describes what went wrong.
    pub message: String,
    pub evidence: Evidence,
}

/// Locates a violation in the run, for the timeline diagram.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Evidence {
    /// The invocation events of the operations involved.
    pub operations: Vec<u64>,
    /// The revisions involved.
    pub revisions: Vec<i64>,
    /// The virtual time of the violation, if it is known.
    pub at: Option<Duration>,
}

impl Violation {
    /// Creates a violation without evidence.
    #[must_use]
    pub const fn new(invariant: Invariant, message: String) -> Self {
        let evidence = Evidence { operations: Vec::new(), revisions: Vec::new(), at: None };
        Self { invariant, message, evidence }
    }

    /// Adds the operation invoked at event `invoked` to the evidence.
    #[must_use]
    pub fn with_operation(mut self, invoked: u64) -> Self {
        self.evidence.operations.push(invoked);
        self
    }

    /// Adds a revision to the evidence.
    #[must_use]
    pub fn with_revision(mut self, revision: i64) -> Self {
        self.evidence.revisions.push(revision);
        self
    }

    /// Sets the virtual time of the violation.
    #[must_use]
    pub const fn with_time(mut self, time: Duration) -> Self {
        self.evidence.at = Some(time);
        self
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.invariant, self.message)
    }
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
