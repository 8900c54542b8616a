//! Verifies every row that a backend reads, and adds checksums to every row that it writes.
//!
//! A backend provides unchecked access to its tables ([`RawTables`]). LMDB and the simulator share the rest.
//!
//! Invariant: in format 2, a read returns only rows that were written to this table under this key. A scan of a whole
//! table, or of uncompacted history, also returns all of them. Anything else is a [`Fault::StoreCorrupt`].
//!
//! - [`row`]: the header of a row
//! - `compression`, `fragment`: how large history rows are stored
//! - [`summary`](mod@summary): the digests that each transaction commits
//! - `read`, `write`: the checks
//! - [`map`]: tables in memory

mod compression;
pub(crate) mod fragment;
pub mod map;
mod read;
pub mod row;
pub mod summary;
mod write;

use std::ops::Bound;

pub use self::read::{digests, get, scan, scan_history_tolerantly, summary};
pub use self::write::{write_batch, write_rows};
use super::buckets::Bucket;
use crate::fault::Fault;

/// The version of the store's format. `docs/reference/store-format.md` specifies both.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Format {
    /// Bare values. Such a store is used until it has been copied into format 2.
    V1,
    /// Rows with checksums, and a summary. Also format 3, which only adds encodings to the rows.
    V2,
}

/// A key and its stored value.
pub type RawEntry<'a> = (&'a [u8], &'a [u8]);

/// One transaction's view of the stored bytes. Nothing that it returns is trusted.
pub trait RawTables {
    fn format(&self) -> Format;

    /// The [`summary::Summary::sequence`] that was committed before this view was opened. A lower one is stale.
    fn sequence_min(&self) -> u64;

    /// The encoded summary.
    fn summary(&self) -> Result<Option<&[u8]>, Fault>;

    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<&[u8]>, Fault>;

    /// The last key before `start`.
    fn key_before(&self, bucket: Bucket, start: Bound<&[u8]>) -> Result<Option<&[u8]>, Fault>;

    /// The rows from `start` to the end of the table.
    fn rows_from<'a>(
        &'a self,
        bucket: Bucket,
        start: Bound<&'a [u8]>,
    ) -> Result<impl Iterator<Item = Result<RawEntry<'a>, Fault>>, Fault>;
}

/// A write transaction.
pub trait RawTablesMut: RawTables {
    /// Adds a row after all others.
    fn append(&mut self, bucket: Bucket, key: &[u8], stored: &[u8]) -> Result<(), Fault>;

    fn put(&mut self, bucket: Bucket, key: &[u8], stored: &[u8]) -> Result<(), Fault>;

    /// Returns whether the entry existed.
    fn delete(&mut self, bucket: Bucket, key: &[u8]) -> Result<bool, Fault>;

    fn put_summary(&mut self, encoded: &[u8]) -> Result<(), Fault>;
}

#[cfg(test)]
mod tests;
