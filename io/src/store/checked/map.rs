//! Format 2 tables in ordered maps, which the simulator and tests corrupt directly.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use super::summary::Summary;
use super::{Format, RawEntry, RawTables, RawTablesMut};
use crate::fault::Fault;
use crate::store::buckets::Bucket;

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct MapTables {
    /// The stored rows, in the order of [`Bucket::ALL`].
    pub tables: [BTreeMap<Bytes, Bytes>; Bucket::ALL.len()],
    pub summary: Bytes,
    /// See [`RawTables::sequence_min`].
    pub sequence_min: u64,
}

impl Default for MapTables {
    fn default() -> Self {
        Self { tables: Default::default(), summary: Summary::default().encode().into(), sequence_min: 0 }
    }
}

impl RawTables for MapTables {
    fn format(&self) -> Format {
        Format::V2
    }

    fn sequence_min(&self) -> u64 {
        self.sequence_min
    }

    fn summary(&self) -> Result<Option<&[u8]>, Fault> {
        Ok(Some(&self.summary))
    }

    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<&[u8]>, Fault> {
        Ok(self.tables[bucket.position()].get(key).map(AsRef::as_ref))
    }

    fn key_before(&self, bucket: Bucket, start: Bound<&[u8]>) -> Result<Option<&[u8]>, Fault> {
        let end = match start {
            Bound::Unbounded => return Ok(None),
            Bound::Included(key) => Bound::Excluded(key),
            Bound::Excluded(key) => Bound::Included(key),
        };
        let mut rows = self.tables[bucket.position()].range::<[u8], _>((Bound::Unbounded, end));
        Ok(rows.next_back().map(|(key, _)| key.as_ref()))
    }

    fn rows_from<'a>(
        &'a self,
        bucket: Bucket,
        start: Bound<&'a [u8]>,
    ) -> Result<impl Iterator<Item = Result<RawEntry<'a>, Fault>>, Fault> {
        let rows = self.tables[bucket.position()].range::<[u8], _>((start, Bound::Unbounded));
        Ok(rows.map(|(key, stored)| Ok((key.as_ref(), stored.as_ref()))))
    }
}

impl RawTablesMut for MapTables {
    fn append(&mut self, bucket: Bucket, key: &[u8], stored: &[u8]) -> Result<(), Fault> {
        self.put(bucket, key, stored)
    }

    fn put(&mut self, bucket: Bucket, key: &[u8], stored: &[u8]) -> Result<(), Fault> {
        self.tables[bucket.position()].insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(stored));
        Ok(())
    }

    fn delete(&mut self, bucket: Bucket, key: &[u8]) -> Result<bool, Fault> {
        Ok(self.tables[bucket.position()].remove(key).is_some())
    }

    fn put_summary(&mut self, encoded: &[u8]) -> Result<(), Fault> {
        self.summary = Bytes::copy_from_slice(encoded);
        Ok(())
    }
}
