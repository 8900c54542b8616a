//! The driver's metrics.

use std::sync::atomic::AtomicU64;

/// The driver's counters, since process start.
#[derive(Debug, Default)]
pub struct DriverCounters {
    /// Leader changes seen.
    pub leader_changes: AtomicU64,
    /// Proposals submitted to Raft.
    pub proposals: AtomicU64,
    /// Heartbeats that this leader sent more than two intervals after the previous one to the same follower.
    pub late_heartbeats: AtomicU64,
    /// ReadIndex responses that arrived after their request was abandoned.
    pub slow_reads: AtomicU64,
}
