//! Leases: keys that are deleted when their owner stops renewing.
//!
//! There are two independent parts. The [`table`] is replicated: only apply writes it, it is identical on every member,
//! and it holds only durations. The [`lessor`] runs on the leader: it tracks deadlines on the leader's clock and
//! decides which leases to revoke. A revocation is then an ordinary command. Invariant: a lease is removed only by a
//! command in the Raft log.

pub mod lessor;
pub mod reuse;
pub mod table;

pub use lessor::{Failure, LeaseActions, Lessor, LessorConfig, Renewal};
pub use reuse::ReusedIds;
pub use table::{LeaseRow, LeaseTable};

/// The maximum TTL, in seconds (etcd's limit).
pub const TTL_SECONDS_MAX: i64 = 9_000_000_000;
