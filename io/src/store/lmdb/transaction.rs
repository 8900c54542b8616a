//! Unchecked access to one LMDB transaction, for [`checked`](crate::store::checked).

use std::ops::Bound;

use heed::{MdbError, PutFlags, RoTxn, RwTxn, WithoutTls};

use super::generation::Generation;
use super::tables::SUMMARY_KEY;
use crate::fault::Fault;
use crate::store::buckets::Bucket;
use crate::store::checked::{Format, RawEntry, RawTables, RawTablesMut};

/// A read or write transaction.
pub(super) trait Readable {
    fn readable(&self) -> &RoTxn<'_, WithoutTls>;
}

impl Readable for &RoTxn<'_, WithoutTls> {
    fn readable(&self) -> &RoTxn<'_, WithoutTls> {
        self
    }
}

impl Readable for RwTxn<'_> {
    fn readable(&self) -> &RoTxn<'_, WithoutTls> {
        self
    }
}

pub(super) struct Transaction<'a, T> {
    pub(super) generation: &'a Generation,
    pub(super) inner: T,
    pub(super) sequence_min: u64,
}

impl<T: Readable> RawTables for Transaction<'_, T> {
    fn format(&self) -> Format {
        self.generation.tables.format
    }

    fn sequence_min(&self) -> u64 {
        self.sequence_min
    }

    fn summary(&self) -> Result<Option<&[u8]>, Fault> {
        self.generation.tables.main.get(self.inner.readable(), SUMMARY_KEY).map_err(self.generation.fault("read"))
    }

    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<&[u8]>, Fault> {
        self.generation.table(bucket).get(self.inner.readable(), key).map_err(self.generation.fault("read"))
    }

    fn key_before(&self, bucket: Bucket, start: Bound<&[u8]>) -> Result<Option<&[u8]>, Fault> {
        let table = self.generation.table(bucket);
        let transaction = self.inner.readable();
        let row = match start {
            Bound::Unbounded => return Ok(None),
            Bound::Included(key) => table.get_lower_than(transaction, key),
            Bound::Excluded(key) => table.get_lower_than_or_equal_to(transaction, key),
        };
        Ok(row.map_err(self.generation.fault("read"))?.map(|(key, _)| key))
    }

    fn rows_from<'a>(
        &'a self,
        bucket: Bucket,
        start: Bound<&'a [u8]>,
    ) -> Result<impl Iterator<Item = Result<RawEntry<'a>, Fault>>, Fault> {
        let rows = self.generation.table(bucket).range(self.inner.readable(), &(start, Bound::Unbounded));
        Ok(rows.map_err(self.generation.fault("read"))?.map(|row| row.map_err(self.generation.fault("read"))))
    }
}

impl RawTablesMut for Transaction<'_, RwTxn<'_>> {
    fn append(&mut self, bucket: Bucket, key: &[u8], stored: &[u8]) -> Result<(), Fault> {
        let result = self.generation.table(bucket).put_with_flags(&mut self.inner, PutFlags::APPEND, key, stored);
        result.map_err(self.generation.fault("write"))
    }

    /// Tries to append first, which fills pages completely.
    fn put(&mut self, bucket: Bucket, key: &[u8], stored: &[u8]) -> Result<(), Fault> {
        let table = self.generation.table(bucket);
        let result = match table.put_with_flags(&mut self.inner, PutFlags::APPEND, key, stored) {
            Err(heed::Error::Mdb(MdbError::KeyExist)) => table.put(&mut self.inner, key, stored),
            result => result,
        };
        result.map_err(self.generation.fault("write"))
    }

    fn delete(&mut self, bucket: Bucket, key: &[u8]) -> Result<bool, Fault> {
        self.generation.table(bucket).delete(&mut self.inner, key).map_err(self.generation.fault("write"))
    }

    fn put_summary(&mut self, encoded: &[u8]) -> Result<(), Fault> {
        self.generation.tables.main.put(&mut self.inner, SUMMARY_KEY, encoded).map_err(self.generation.fault("write"))
    }
}
