//! Decides when to checkpoint the key index.
//!
//! A start loads the checkpoint and reads the rows after it. The policy limits those rows, while keeping the
//! checkpoints small compared with the writes that cause them.

/// Indexing a row takes about as long as reading this many bytes.
const ROW_COST_BYTES: u64 = 512;
/// The rows between two checkpoints cost at least this many times the size of one.
const SIZE_FACTOR: u64 = 16;

/// The checkpoint on disk.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Checkpoint {
    pub revision: i64,
    pub bytes: u64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct CheckpointPolicy {
    cost_min: u64,
    /// The cost of reading the rows after `last`, in bytes.
    cost: u64,
    last: Option<Checkpoint>,
}

impl CheckpointPolicy {
    /// Up to about `rows_min` small rows are read at a start, without any checkpoint.
    #[must_use]
    pub const fn new(rows_min: usize, last: Option<Checkpoint>) -> Self {
        Self { cost_min: rows_min as u64 * ROW_COST_BYTES, cost: 0, last }
    }

    /// Records rows that the next start would have to read.
    pub const fn on_rows(&mut self, rows: usize, bytes: usize) {
        self.cost = self.cost.saturating_add(rows as u64 * ROW_COST_BYTES + bytes as u64);
    }

    /// A checkpoint of all rows so far has started. If it fails, the next attempt waits for as many rows again.
    pub const fn on_started(&mut self, revision: i64) {
        let bytes = if let Some(last) = self.last { last.bytes } else { 0 };
        (self.cost, self.last) = (0, Some(Checkpoint { revision, bytes }));
    }

    pub const fn on_saved(&mut self, checkpoint: Checkpoint) {
        self.last = Some(checkpoint);
    }

    /// A compaction beyond the checkpoint invalidates it, because it may remove rows that a start has to read.
    #[must_use]
    pub fn is_invalidated_by(&self, compacted: i64) -> bool {
        self.last.is_some_and(|last| last.revision < compacted)
    }

    #[must_use]
    pub fn is_due(&self) -> bool {
        self.cost_min.max(self.last.map_or(0, |last| last.bytes.saturating_mul(SIZE_FACTOR))) < self.cost
    }

    /// At a shutdown, any large store gets a checkpoint: it delays no client, and shortens the next start.
    #[must_use]
    pub const fn is_due_at_shutdown(&self) -> bool {
        self.cost_min < self.cost || self.last.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_checkpoints_are_less_frequent() {
        let rows_until_due = |bytes| {
            let mut policy = CheckpointPolicy::new(100, Some(Checkpoint { revision: 5, bytes }));
            (1..10_000).find(|_| {
                policy.on_rows(1, 512);
                policy.is_due()
            })
        };
        assert_eq!([0, 64_000].map(rows_until_due), [Some(51), Some(1_001)]);
    }

    #[test]
    fn only_a_compaction_beyond_an_existing_checkpoint_invalidates_it() {
        let mut policy = CheckpointPolicy::new(100, None);
        assert!(!policy.is_invalidated_by(9));
        policy.on_started(8);
        assert_eq!([8, 9].map(|compacted| policy.is_invalidated_by(compacted)), [false, true]);
    }
}
