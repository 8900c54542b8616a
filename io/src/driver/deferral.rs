//! Decides when a store commit may be deferred, so that a lightly loaded member writes less to its disk.
//!
//! # The problem
//!
//! A commit flushes the disk twice and rewrites about ten pages, even for one small row that the WAL already has. At a
//! few writes per second, commits are most of a member's disk traffic.
//!
//! # The model
//!
//! A timely commit has one effect that a later one cannot replace. After a power loss, it proves that the WAL was
//! synced up to the store's index, so that damage there is not mistaken for a torn write. A synced
//! [watermark](crate::wal::Watermark) proves the same with one flush of one page. When the commit of a small batch is
//! due, the member therefore syncs the watermark instead. Work that needs committed rows, such as a backup, a snapshot
//! or a compaction, requests a commit and gets it at once.
//!
//! # Invariants
//!
//! - Whenever a commit is due, either it or a sync of the watermark starts, and covers every applied entry.
//! - No batch stays open for longer than [`AGE_MAX`].

use std::time::Duration;

/// It bounds how old a copy of the store's file can be. A longer time would save under one flush per second.
pub(super) const AGE_MAX: Duration = Duration::from_secs(3);
/// A larger batch is worth its commit. The store's reported size, and so the quota, can lag by this much.
const ROW_BYTES_MAX: usize = 64 << 10;
const OPERATIONS_MAX: usize = 256;

/// A batch whose commit is due.
#[derive(Clone, Copy, Debug)]
pub(super) struct DueBatch {
    /// The time since its first change.
    pub(super) age: Duration,
    pub(super) operations: usize,
    pub(super) row_bytes: usize,
    /// Whether the WAL has synced all of its entries, so that the watermark covers them.
    pub(super) is_in_wal: bool,
}

impl DueBatch {
    pub(super) fn may_be_deferred(self) -> bool {
        let is_small = self.operations <= OPERATIONS_MAX && self.row_bytes <= ROW_BYTES_MAX;
        is_small && self.is_in_wal && self.age < AGE_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_small_young_batch_in_the_wal_is_deferred() {
        let batch = DueBatch { age: AGE_MAX / 2, operations: 5, row_bytes: 5_000, is_in_wal: true };
        assert!(batch.may_be_deferred());
        assert!(!DueBatch { age: AGE_MAX, ..batch }.may_be_deferred());
        assert!(!DueBatch { operations: OPERATIONS_MAX + 1, ..batch }.may_be_deferred());
        assert!(!DueBatch { row_bytes: ROW_BYTES_MAX + 1, ..batch }.may_be_deferred());
        assert!(!DueBatch { is_in_wal: false, ..batch }.may_be_deferred());
    }
}
