//! How the member's memory budget is divided among its consumers.
//!
//! Each consumer has a share of its own, so no client can starve Raft, apply, keep-alives or probes. Responses get
//! whatever the others leave, because a Kubernetes list is the largest thing that a member must hold at once.
//! Some consumers can also take [`loans`] beyond their shares.

pub mod connections;
pub mod loans;
pub mod pressure;

const MIB: usize = 1 << 20;

/// The smallest budget that an operator may set.
pub const BUDGET_BYTES_MIN: usize = 64 * MIB;

/// Something that holds memory whose size a client or a peer decides.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Consumer {
    /// Raft entries in memory.
    RaftLog,
    /// Messages and snapshot frames from and to other members.
    Peers,
    /// Rows that are applied and not yet committed to the store.
    Apply,
    /// Lease keep-alives and health checks.
    Probes,
    /// Client requests, from their first byte until their response begins.
    Requests,
    /// Watch streams, watchers, and calls that wait for a lock or an election.
    Watchers,
    /// Events that are queued for watch streams.
    WatchEvents,
    /// The newest revisions, and the history that is being read for unsynced watchers.
    WatchCache,
    /// Responses, until their client has read them.
    Responses,
}

impl Consumer {
    /// All consumers, in the order of their discriminants.
    pub const ALL: [Self; 9] = [
        Self::RaftLog,
        Self::Peers,
        Self::Apply,
        Self::Probes,
        Self::Requests,
        Self::Watchers,
        Self::WatchEvents,
        Self::WatchCache,
        Self::Responses,
    ];

    /// The label in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::RaftLog => "raft_log",
            Self::Peers => "peers",
            Self::Apply => "apply",
            Self::Probes => "probes",
            Self::Requests => "requests",
            Self::Watchers => "watchers",
            Self::WatchEvents => "watch_events",
            Self::WatchCache => "watch_cache",
            Self::Responses => "responses",
        }
    }
}

/// The bytes that each consumer may hold.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Shares {
    bytes: [usize; Consumer::ALL.len()],
    allows_loans: bool,
}

impl Shares {
    /// Divides a budget of `total` bytes.
    #[must_use]
    pub fn of(total: usize) -> Self {
        // A fraction of the budget, up to the size beyond which more memory does not help.
        let share = |consumer| match consumer {
            Consumer::RaftLog | Consumer::Requests => (total / 8).min(1024 * MIB),
            Consumer::Peers => (total / 8).min(256 * MIB),
            Consumer::Apply => (total / 8).min(128 * MIB),
            Consumer::Probes => (total / 64).min(16 * MIB),
            Consumer::Watchers => total / 16,
            Consumer::WatchEvents => (total / 16).min(512 * MIB),
            Consumer::WatchCache => (total / 16).min(64 * MIB),
            Consumer::Responses => 0,
        };
        let others = Self { bytes: Consumer::ALL.map(share), allows_loans: false };
        others.with(Consumer::Responses, total - others.total())
    }

    /// The same shares, except for one. Tests and simulations use it to make one consumer run short.
    #[must_use]
    pub const fn with(mut self, consumer: Consumer, bytes: usize) -> Self {
        self.bytes[consumer as usize] = bytes;
        self
    }

    /// The same shares as floors, for a budget that the operator has not set as a ceiling.
    #[must_use]
    pub const fn with_loans(self) -> Self {
        Self { allows_loans: true, ..self }
    }

    #[must_use]
    pub const fn allows_loans(&self) -> bool {
        self.allows_loans
    }

    /// The share of one consumer.
    #[must_use]
    pub const fn get(&self, consumer: Consumer) -> usize {
        self.bytes[consumer as usize]
    }

    /// The whole budget.
    #[must_use]
    pub fn total(&self) -> usize {
        self.bytes.iter().sum()
    }
}

impl Default for Shares {
    /// For a machine whose memory is unknown.
    fn default() -> Self {
        Self::of(2048 * MIB)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_add_up_to_the_budget_and_responses_get_the_largest() {
        for total in [BUDGET_BYTES_MIN, 256 * MIB + 7, 2048 * MIB, usize::MAX] {
            let shares = Shares::of(total);
            assert_eq!(shares.total(), total);
            for consumer in Consumer::ALL {
                assert!((MIB..=shares.get(Consumer::Responses)).contains(&shares.get(consumer)), "{consumer:?}");
            }
        }
    }

    #[test]
    fn shares_of_a_large_budget_have_the_documented_maximums() {
        use Consumer::{Apply, Peers, Probes, RaftLog, Requests, WatchCache, WatchEvents};
        let shares = Shares::of(16_384 * MIB);
        let mebibytes =
            [RaftLog, Peers, Apply, Probes, Requests, WatchEvents, WatchCache].map(|it| shares.get(it) / MIB);
        assert_eq!(mebibytes, [1024, 256, 128, 16, 1024, 512, 64]);
    }
}
