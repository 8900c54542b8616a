//! Writes rows with their headers, and keeps the summary in step.

use super::row::{self, HEADER_BYTES, Link};
use super::summary::Summary;
use super::{RawTablesMut, read};
use crate::fault::Fault;
use crate::store::backend::RawRow;
use crate::store::batch::Batch;
use crate::store::buckets::Bucket;

/// Writes a batch, and returns the new [`Summary::sequence`]. The caller commits the transaction.
///
/// # Errors
/// The store is corrupt, or the backend failed.
pub fn write_batch(tables: &mut impl RawTablesMut, batch: &Batch) -> Result<u64, Fault> {
    let mut writer = Writer::new(tables)?;
    for row in &batch.rows {
        writer.append_history(row.key().as_slice(), |out| row.encode_value(out))?;
    }
    for key in &batch.compacted_rows {
        if !writer.delete(Bucket::Key, key.as_slice())? && writer.summary.is_some() {
            return Err(row::corrupt(Bucket::Key, key.as_slice(), "in the key index but not in the table"));
        }
    }
    for (bucket, key, value) in batch.table_changes() {
        writer.change(bucket, key, value.as_deref())?;
    }
    writer.finish()
}

/// Like [`write_batch`], for rows in any order.
///
/// # Errors
/// As [`write_batch`].
pub fn write_rows(tables: &mut impl RawTablesMut, rows: &[RawRow]) -> Result<u64, Fault> {
    let mut writer = Writer::new(tables)?;
    for RawRow { bucket, key, value } in rows {
        writer.change(*bucket, key, value.as_deref())?;
    }
    writer.finish()
}

struct Writer<'a, T> {
    tables: &'a mut T,
    /// `None` in format 1.
    summary: Option<Summary>,
    /// The row that is being written.
    stored: Vec<u8>,
}

impl<'a, T: RawTablesMut> Writer<'a, T> {
    fn new(tables: &'a mut T) -> Result<Self, Fault> {
        let summary = read::summary(tables)?;
        Ok(Self { tables, summary, stored: Vec::new() })
    }

    fn change(&mut self, bucket: Bucket, key: &[u8], value: Option<&[u8]>) -> Result<(), Fault> {
        let Some(value) = value else { return self.delete(bucket, key).map(drop) };
        if let Some(summary) = self.summary.as_mut().filter(|_| bucket == Bucket::Key) {
            if *summary.newest < *key {
                return self.append_history(key, |out| out.extend_from_slice(value));
            }
            // Only a tool that edits history gets here.
            summary.unlinked.clone_from(&summary.newest);
        }
        self.subtract(bucket, key)?;
        self.encode(bucket, key, Link::default(), |out| out.extend_from_slice(value));
        self.tables.put(bucket, key, &self.stored)
    }

    fn append_history(&mut self, key: &[u8], encode_value: impl FnOnce(&mut Vec<u8>)) -> Result<(), Fault> {
        let mut link = Link::default();
        if let Some(Summary { newest, .. }) = &mut self.summary {
            if *key <= **newest {
                return Err(row::corrupt(Bucket::Key, key, "the table already reaches this revision"));
            }
            link = row::link_to(newest);
            key.clone_into(newest);
        }
        self.encode(Bucket::Key, key, link, encode_value);
        self.tables.append(Bucket::Key, key, &self.stored)
    }

    /// Returns whether the row existed.
    fn delete(&mut self, bucket: Bucket, key: &[u8]) -> Result<bool, Fault> {
        if !self.subtract(bucket, key)? {
            return Ok(false);
        }
        if let Some(summary) = self.summary.as_mut().filter(|summary| bucket == Bucket::Key && *summary.unlinked < *key)
        {
            key.clone_into(&mut summary.unlinked);
        }
        self.tables.delete(bucket, key).map(|()| true)
    }

    /// Takes a row out of its table's digest, and returns whether it exists. The value is not read: a corrupt checksum
    /// leaves a wrong digest, which the next full pass reports.
    fn subtract(&mut self, bucket: Bucket, key: &[u8]) -> Result<bool, Fault> {
        let Some(stored) = self.tables.get(bucket, key)? else { return Ok(false) };
        if let Some(summary) = &mut self.summary {
            summary.digests[bucket.position()].remove(read::parse(bucket, key, stored)?.checksum);
        }
        Ok(true)
    }

    /// Builds the stored form of a row, and adds it to its table's digest.
    fn encode(&mut self, bucket: Bucket, key: &[u8], link: Link, encode_value: impl FnOnce(&mut Vec<u8>)) {
        self.stored.clear();
        let Some(summary) = &mut self.summary else { return encode_value(&mut self.stored) };
        self.stored.resize(HEADER_BYTES, 0);
        encode_value(&mut self.stored);
        summary.digests[bucket.position()].add(row::write_header(bucket, key, link, &mut self.stored));
    }

    fn finish(self) -> Result<u64, Fault> {
        let Some(mut summary) = self.summary else { return Ok(0) };
        summary.sequence += 1;
        self.tables.put_summary(&summary.encode())?;
        Ok(summary.sequence)
    }
}
