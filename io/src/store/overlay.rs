//! Writes that are applied but not yet durable: the open batch and the batch being committed.
//!
//! Readers check the overlay first, then the backend. A batch is dropped only after its commit, so every row is always
//! in one of the two. At most one batch is in flight, which keeps commits in order.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use detcd_core::ids::Revision;

use super::batch::{Batch, Row, Rows};
use super::buckets::Bucket;
use crate::limits;

/// Limits on data that is applied but not yet durable. Beyond them, apply waits for the committer. The defaults come
/// from [`limits`]; simulations use smaller values.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct OverlayLimits {
    pub operations: usize,
    /// Bytes of keys and values.
    pub bytes: usize,
}

impl Default for OverlayLimits {
    fn default() -> Self {
        Self { operations: limits::OVERLAY_OPERATIONS_MAX, bytes: limits::OVERLAY_BYTES_MAX }
    }
}

/// The batches that are not yet committed to the backend.
#[derive(Debug, Default)]
pub struct Overlay {
    open: Batch,
    sealed: Option<Arc<Batch>>,
}

impl Overlay {
    /// The batch being filled.
    pub fn open(&mut self) -> &mut Batch {
        &mut self.open
    }

    /// The number of operations and of row bytes that are not yet durable, including the sealed batch.
    #[must_use]
    pub fn pending(&self) -> (usize, usize) {
        let sealed = self.sealed.as_deref().map_or((0, 0), |batch| (batch.operations(), batch.row_bytes));
        (self.open.operations() + sealed.0, self.open.row_bytes + sealed.1)
    }

    /// Whether apply may add more. One large delete does not count: it exceeds the limits by itself, and would stall
    /// all writes until it is committed.
    #[must_use]
    pub fn is_within(&self, limits: OverlayLimits) -> bool {
        let mut batches = self.sealed.as_deref().into_iter().chain([&self.open]);
        let (tombstones, key_bytes) = batches.find_map(|batch| batch.rows.first_large_delete()).unwrap_or_default();
        let (operations, bytes) = self.pending();
        operations - tombstones < limits.operations && bytes - key_bytes < limits.bytes
    }

    /// The number of operations in the open batch.
    #[must_use]
    pub fn open_operations(&self) -> usize {
        self.open.operations()
    }

    /// Whether the open batch changes nothing but keys and leases.
    #[must_use]
    pub fn changes_only_keys_and_leases(&self) -> bool {
        self.open.compacted_rows.is_empty() && self.open.tables.keys().all(|(bucket, _)| *bucket == Bucket::Lease)
    }

    /// Whether a sealed batch is being committed.
    #[must_use]
    pub const fn is_committing(&self) -> bool {
        self.sealed.is_some()
    }

    /// Closes the open batch and starts a new one. The sealed batch stays readable until [`Self::retire`].
    pub fn seal(&mut self) -> Arc<Batch> {
        assert!(self.sealed.is_none(), "a batch is already sealed");
        let applied = self.open.applied;
        let batch = Arc::new(std::mem::take(&mut self.open));
        self.open.applied = applied;
        self.sealed = Some(Arc::clone(&batch));
        batch
    }

    /// Removes the sealed batch once it is durable.
    pub fn retire(&mut self) -> Arc<Batch> {
        self.sealed.take().expect("no sealed batch to retire")
    }

    /// The row at `revision`.
    #[must_use]
    pub fn row(&self, revision: Revision) -> Option<&Row> {
        self.open.row(revision).or_else(|| self.sealed.as_deref()?.row(revision))
    }

    /// The pending change to a table row, if any. `Some(None)` is a removal.
    #[must_use]
    pub fn table_row(&self, bucket: Bucket, key: &Bytes) -> Option<Option<Bytes>> {
        let table_key = (bucket, key.clone());
        let lookup = |batch: &Batch| batch.tables.get(&table_key).cloned();
        lookup(&self.open).or_else(|| self.sealed.as_deref().and_then(lookup))
    }

    /// The rows from `start` to `end` inclusive, oldest first.
    pub fn rows(&self, start: Revision, end: Revision) -> impl Iterator<Item = Cow<'_, Row>> {
        let batches = self.sealed.as_deref().into_iter().chain([&self.open]);
        batches.flat_map(move |batch| batch.rows.iter_from(start)).take_while(move |row| row.revision <= end)
    }

    /// Copies the rows of each batch, oldest first. Keys and values are shared.
    #[must_use]
    pub fn copy_rows(&self) -> Vec<Rows> {
        self.sealed.as_deref().into_iter().chain([&self.open]).map(|batch| batch.rows.clone()).collect()
    }

    /// The oldest revision in the overlay. All older rows are in the backend.
    #[must_use]
    pub fn first(&self) -> Option<Revision> {
        self.rows(Revision::default(), Revision::end_of(i64::MAX)).next().map(|row| row.revision)
    }

    /// Pending changes to one bucket, older batch first, so that the last change to a key wins.
    #[must_use]
    pub fn table_changes(&self, bucket: Bucket) -> Vec<(Bytes, Option<Bytes>)> {
        let changes_in = |batch: &Batch| {
            let rows =
                batch.tables.range((bucket, Bytes::new())..).take_while(|((row_bucket, _), _)| *row_bucket == bucket);
            rows.map(|((_, key), value)| (key.clone(), value.clone())).collect::<Vec<_>>()
        };
        let mut changes = self.sealed.as_deref().map(changes_in).unwrap_or_default();
        changes.extend(changes_in(&self.open));
        changes
    }
}
