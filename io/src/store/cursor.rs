//! The place of a walk through all tables, in order, that goes a chunk at a time and holds nothing open in between.

use std::ops::Bound;

use super::backend::{Frozen, Slice, Visit};
use super::buckets::Bucket;
use crate::fault::Fault;
use crate::mutants::mutated;

/// Everything before it was visited.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    /// How many tables are done.
    tables: usize,
    /// The last key that was visited of the next one.
    key: Option<Vec<u8>>,
}

impl Cursor {
    /// The table that comes next, or is under way. None at the end.
    pub(super) fn table(&self) -> Option<Bucket> {
        Bucket::ALL.get(self.tables).copied()
    }

    /// Whether a visit has stopped in that table.
    pub(super) const fn is_within_table(&self) -> bool {
        self.key.is_some()
    }

    /// Whether the walk has passed the place of a row.
    pub(super) fn has_passed(&self, bucket: Bucket, key: &[u8]) -> bool {
        let table = Bucket::ALL.iter().position(|each| *each == bucket).expect("every bucket is listed");
        table < self.tables || table == self.tables && self.key.as_deref().is_some_and(|last| key <= last)
    }

    /// Visits the next rows of [`Self::table`], until `visit` has enough or the table ends.
    pub(super) fn advance(
        &mut self,
        scan: impl FnOnce(Slice<'_>, &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Visit,
    ) -> Result<(), Fault> {
        let Some(bucket) = self.table() else { return Ok(()) };
        let (start, mut last) = (self.key.as_deref().map_or(Bound::Unbounded, Bound::Excluded), None);
        scan(Slice { bucket, start, end: Bound::Unbounded }, &mut |key, value| {
            let wish = visit(key, value);
            if wish == Visit::Enough {
                last = Some(key.to_vec());
            }
            wish
        })?;
        self.tables += usize::from(last.is_none());
        self.key = last;
        Ok(())
    }

    /// The same in the store of a snapshot.
    pub(super) fn advance_in(
        &mut self,
        store: &impl Frozen,
        visit: impl FnMut(&[u8], &[u8]) -> Visit,
    ) -> Result<(), Fault> {
        let is_left_out = self.table() == Some(Bucket::Lease) && mutated!(LeasesNotExported);
        self.advance(|slice, visit| if is_left_out { Ok(()) } else { store.scan(slice, visit) }, visit)
    }
}
