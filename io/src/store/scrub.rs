//! Reads every row of a store in chunks while batches are committed, and verifies each table's digest.
//!
//! No transaction stays open between chunks. Instead, the digest of the rows behind the cursor follows each commit.

use super::backend::Backend;
use super::batch::Batch;
use super::buckets::Bucket;
use super::checked::row::checksum;
use super::checked::summary::TableDigest;
use super::cursor::Cursor;
use super::online_copy::ChunkLimits;
use crate::fault::Fault;

/// One pass over a store. It must see every commit, and no commit may run concurrently with a call.
#[derive(Debug, Default)]
pub struct Scrub {
    cursor: Cursor,
    /// The rows of the current table that lie behind the cursor.
    digest: TableDigest,
    rows_read: u64,
}

/// The digest behind the cursor once a batch is committed.
#[derive(Clone, Copy, Debug)]
pub struct Adjustment(TableDigest);

impl Scrub {
    /// Verifies one chunk. Returns the fraction of the store that is verified, or `None` at the end.
    ///
    /// # Errors
    /// The store is corrupt, or the backend failed.
    pub fn advance(&mut self, store: &impl Backend, limits: ChunkLimits) -> Result<Option<f64>, Fault> {
        let (Some(bucket), Some(digests)) = (self.cursor.table(), store.digests()?) else { return Ok(None) };
        let (mut rows, mut bytes) = (0, 0);
        // A chunk that fails may be read again.
        let mut digest = self.digest;
        let visit = |key: &[u8], value: &[u8]| {
            digest.add(checksum(bucket, key, value));
            (rows, bytes) = (rows + 1, bytes + key.len() + value.len());
            limits.visit_after(rows, bytes)
        };
        self.cursor.advance(|slice, visit| store.scan(slice, visit), visit)?;
        self.digest = digest;
        self.rows_read += rows as u64;
        if !self.cursor.is_within_table() {
            std::mem::take(&mut self.digest).verify(bucket, digests[bucket.position()])?;
        }
        let total: u64 = digests.iter().map(|digest| digest.rows).sum();
        Ok(Some(self.rows_read as f64 / total.max(self.rows_read).max(1) as f64))
    }

    /// Computes the effect of a batch. Call it before the commit, while the replaced rows can still be read.
    ///
    /// # Errors
    /// As [`Self::advance`].
    pub fn prepare(&self, store: &impl Backend, batch: &Batch) -> Result<Adjustment, Fault> {
        let mut digest = self.digest;
        // New history rows are always ahead of the cursor.
        let removals = batch.compacted_rows.iter().map(|key| (Bucket::Key, key.as_slice(), None));
        for (bucket, key, value) in removals.chain(batch.table_changes()) {
            if self.cursor.table() == Some(bucket) && self.cursor.has_passed(bucket, key) {
                match store.get(bucket, key) {
                    Ok(row) => row.into_iter().for_each(|replaced| digest.remove(checksum(bucket, key, &replaced))),
                    Err(fault) => digest.remove(fault.corrupt_value().map(|corrupt| corrupt.checksum).ok_or(fault)?),
                }
                value.inspect(|value| digest.add(checksum(bucket, key, value)));
            }
        }
        Ok(Adjustment(digest))
    }

    pub const fn on_committed(&mut self, Adjustment(digest): Adjustment) {
        self.digest = digest;
    }
}
