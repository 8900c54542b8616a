//! The tables other than the key history. Leases, users and roles can be large, so a segment with a base stores only
//! the rows of these that differ. Each such value is empty for a removed row, or else has one byte in front.

use std::collections::BTreeMap;

use bytes::Bytes;
use detcd_core::backup::segment::Segment;
use detcd_io::store::buckets::Bucket;
use detcd_io::store::checked::row::checksum;
use detcd_io::store::checked::summary::{Digests, TableDigest};
use futures_util::{StreamExt as _, stream};

use crate::archive::{Archive, object_name};
use crate::error::BackupError;
use crate::format::{Object, put_row, take_field};

pub(crate) const CONCURRENT_DOWNLOADS: usize = 6;
pub(crate) const RELATIVE: [Bucket; 3] = [Bucket::AuthRoles, Bucket::AuthUsers, Bucket::Lease];
const PRESENT: u8 = 1;
/// About 1.4 million leases. Larger tables are always stored whole.
const OUTLINE_BYTES_MAX: usize = 32 << 20;

/// The key and checksum of each row of the [`RELATIVE`] tables, to which a later segment is compared.
#[derive(Clone, Default, Eq, PartialEq)]
pub(crate) struct Outline {
    tables: [Vec<u8>; Bucket::ALL.len()],
    bytes: usize,
}

impl Outline {
    pub(crate) fn push(&mut self, table: Bucket, key: &[u8], checksum: u64) {
        self.bytes += key.len() + 16;
        if self.bytes <= OUTLINE_BYTES_MAX {
            put_row(&mut self.tables[table.position()], key, &checksum.to_be_bytes());
        }
    }

    /// Small tables are not worth a dependency on another object.
    pub(crate) fn is_useful(&self, bytes_min: usize) -> bool {
        (bytes_min..=OUTLINE_BYTES_MAX).contains(&self.bytes)
    }

    pub(crate) fn diff(&self, table: Bucket) -> Option<Diff<'_>> {
        RELATIVE.contains(&table).then(|| Diff(&self.tables[table.position()]))
    }
}

/// Compares the rows of one table, in key order, with the rest of its outline.
pub(crate) struct Diff<'a>(&'a [u8]);

impl Diff<'_> {
    /// Appends the differences up to and including this row.
    pub(crate) fn put_row(&mut self, rows: &mut Vec<u8>, key: &[u8], value: &[u8], checksum: u64) {
        let mut rest = self.0;
        while let Some((old_key, old_checksum)) = take_field(&mut rest).zip(take_field(&mut rest))
            && old_key <= key
        {
            self.0 = rest;
            if old_key < key {
                put_row(rows, old_key, &[]);
            } else if old_checksum == checksum.to_be_bytes() {
                return;
            }
        }
        put_row(rows, key, &[&[PRESENT], value].concat());
    }

    /// Appends the removal of all rows after the last one.
    pub(crate) fn finish(&mut self, rows: &mut Vec<u8>) {
        while let Some((key, _)) = take_field(&mut self.0).zip(take_field(&mut self.0)) {
            put_row(rows, key, &[]);
        }
    }
}

/// The tables as of one segment.
#[derive(Default)]
pub(crate) struct Tables {
    pub(crate) rows: [BTreeMap<Bytes, Bytes>; Bucket::ALL.len()],
    pub(crate) digests: Digests,
}

impl Tables {
    /// Reads a segment that has no base, and then each segment that is relative to the one before.
    pub(crate) async fn read(archive: &Archive, timeline: u64, chain: &[Segment]) -> Result<Self, BackupError> {
        let download = async |segment: &Segment| {
            let mut objects: Vec<Object> = Vec::new();
            for part in 1..=segment.parts {
                // These tables precede the key history.
                if objects.last().is_some_and(|object| object.has_table(Bucket::Key)) {
                    break;
                }
                objects.push(archive.read(object_name(timeline, &segment.name(part))).await?);
            }
            Ok::<_, BackupError>((segment.base.is_some(), objects))
        };
        let mut segments = stream::iter(chain.iter().map(download)).buffered(CONCURRENT_DOWNLOADS);
        let mut tables = Self::default();
        while let Some((has_base, objects)) = segments.next().await.transpose()? {
            for table in Bucket::ALL.into_iter().filter(|table| *table != Bucket::Key) {
                tables.apply(table, &objects, has_base && RELATIVE.contains(&table))?;
            }
        }
        Ok(tables)
    }

    fn apply(&mut self, table: Bucket, objects: &[Object], is_relative: bool) -> Result<(), BackupError> {
        let (rows, digest) = (&mut self.rows[table.position()], &mut self.digests[table.position()]);
        if !is_relative {
            (*rows, *digest) = (BTreeMap::new(), TableDigest::default());
        }
        for object in objects {
            object.scan(table, &mut |key, value| {
                if let Some(old) = rows.remove(key) {
                    digest.remove(checksum(table, key, &old));
                }
                if let Some(value) = value.get(usize::from(is_relative)..) {
                    digest.add(checksum(table, key, value));
                    rows.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                }
                Ok(())
            })?;
        }
        if *digest != objects[0].digests[table.position()] {
            let cause = format!("table {} does not match the hash recorded at backup time", table.name());
            return Err(BackupError::corrupt(&objects[0].name, cause));
        }
        Ok(())
    }
}
