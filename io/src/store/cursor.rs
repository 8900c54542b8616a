//! A cursor that iterates over all buckets in order, one chunk at a time, without holding a transaction in between.

use std::ops::Bound;

use super::backend::{Frozen, ScanRange, Visit};
use super::buckets::Bucket;
use super::checked::row;
use super::checked::summary::TableDigest;
use crate::fault::Fault;
use crate::mutants::mutated;

/// All rows before this position have been visited.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    /// The number of finished buckets.
    tables: usize,
    /// The last visited key in the current bucket.
    key: Option<Vec<u8>>,
    /// The digest of the visited rows in the current bucket. Only [`Self::advance_frozen`] maintains it.
    digest: TableDigest,
}

impl Cursor {
    /// The current bucket, or `None` at the end.
    pub(super) fn table(&self) -> Option<Bucket> {
        Bucket::ALL.get(self.tables).copied()
    }

    /// Whether iteration stopped partway through the current bucket.
    pub(super) const fn is_within_table(&self) -> bool {
        self.key.is_some()
    }

    /// Whether the cursor has passed this row's position.
    pub(super) fn has_passed(&self, bucket: Bucket, key: &[u8]) -> bool {
        let table = bucket.position();
        table < self.tables || table == self.tables && self.key.as_deref().is_some_and(|last| key <= last)
    }

    /// Visits the next rows of [`Self::table`], until `visit` stops or the bucket ends.
    pub(super) fn advance(
        &mut self,
        scan: impl FnOnce(ScanRange<'_>, &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Visit,
    ) -> Result<(), Fault> {
        let Some(bucket) = self.table() else { return Ok(()) };
        let start = self.key.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut last = None;
        scan(ScanRange { bucket, start, end: Bound::Unbounded }, &mut |key, value| {
            let control = visit(key, value);
            if control == Visit::Stop {
                last = Some(key.to_vec());
            }
            control
        })?;
        self.tables += usize::from(last.is_none());
        self.key = last;
        Ok(())
    }

    /// Like `advance`, on the frozen view of a snapshot. Verifies each bucket's digest at its end.
    pub(super) fn advance_frozen(
        &mut self,
        store: &impl Frozen,
        mut visit: impl FnMut(&[u8], &[u8]) -> Visit,
    ) -> Result<(), Fault> {
        let Some(bucket) = self.table() else { return Ok(()) };
        if mutated!(LeasesNotExported) && bucket == Bucket::Lease {
            return self.advance(|_, _| Ok(()), visit);
        }
        let mut digest = std::mem::take(&mut self.digest);
        let visit = |key: &[u8], value: &[u8]| {
            digest.add(row::checksum(bucket, key, value));
            visit(key, value)
        };
        self.advance(|slice, visit| store.scan(slice, visit), visit)?;
        if self.is_within_table() {
            self.digest = digest;
            return Ok(());
        }
        store.digests()?.map_or(Ok(()), |digests| digest.verify(bucket, digests[bucket.position()]))
    }
}
