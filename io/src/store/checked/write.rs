//! Writes rows with their headers, and keeps the summary in step.

use super::row::{self, Contribution, Link, RowEncoder};
use super::summary::Summary;
use super::{RawTablesMut, fragment, read};
use crate::failpoints::Failpoint;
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
    let mut value = Vec::new();
    for row in &batch.rows {
        value.clear();
        row.encode_value(&mut value);
        writer.append_history(row.key().as_slice(), &value)?;
    }
    for key in &batch.compacted_rows {
        if !writer.delete(Bucket::Key, key.as_slice())? && writer.summary.is_some() {
            return Err(row::corrupt(Bucket::Key, key.as_slice(), "in the key index but not in the table"));
        }
    }
    Failpoint::CommitBeforePreCommitHook.hit();
    for (bucket, key, value) in batch.table_changes() {
        writer.change(bucket, key, value.as_deref())?;
    }
    Failpoint::CommitAfterPreCommitHook.hit();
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
    encoder: RowEncoder,
}

impl<'a, T: RawTablesMut> Writer<'a, T> {
    fn new(tables: &'a mut T) -> Result<Self, Fault> {
        let summary = read::summary(tables)?;
        Ok(Self { tables, summary, encoder: RowEncoder::default() })
    }

    fn change(&mut self, bucket: Bucket, key: &[u8], value: Option<&[u8]>) -> Result<(), Fault> {
        let Some(value) = value else { return self.delete(bucket, key).map(drop) };
        let mut link = Link::default();
        if let Some(summary) = self.summary.as_mut().filter(|_| bucket == Bucket::Key) {
            if *summary.newest < *key {
                return self.append_history(key, value);
            }
            match self.tables.get(bucket, key)?.and_then(row::link_of) {
                // A restored value keeps its place in the chain.
                Some(existing) => link = existing,
                // Only a tool that edits history gets here.
                None => summary.unlinked.clone_from(&summary.newest),
            }
        }
        self.subtract(bucket, key)?;
        self.write(bucket, key, link, value, T::put)
    }

    fn append_history(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let mut link = Link::default();
        if let Some(Summary { newest, .. }) = &mut self.summary {
            if *key <= **newest {
                return Err(row::corrupt(Bucket::Key, key, "the table already reaches this revision"));
            }
            link = row::link_to(newest);
            key.clone_into(newest);
        }
        self.write(Bucket::Key, key, link, value, T::append)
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
        self.tables.delete(bucket, key)
    }

    /// Takes a row out of the summary, deletes its fragments, and returns whether it exists. The value is not read: a
    /// corrupt checksum leaves a wrong digest, which the next full pass reports.
    fn subtract(&mut self, bucket: Bucket, key: &[u8]) -> Result<bool, Fault> {
        let Some(stored) = self.tables.get(bucket, key)? else { return Ok(false) };
        let Some(summary) = &mut self.summary else { return Ok(true) };
        let removed = Contribution::of(stored).ok_or_else(|| read::invalid_header(bucket, key))?;
        summary.digests[bucket.position()].remove(removed.checksum);
        summary.saved_bytes = summary.saved_bytes.saturating_sub(removed.saved_bytes);
        if row::is_fragmented(stored) {
            for fragment_key in fragment::keys(key) {
                if !self.tables.delete(bucket, &fragment_key)? {
                    break;
                }
            }
        }
        Ok(true)
    }

    /// Stores a row through `insert`, and adds it to the summary.
    fn write(
        &mut self,
        bucket: Bucket,
        key: &[u8],
        link: Link,
        value: &[u8],
        insert: impl Fn(&mut T, Bucket, &[u8], &[u8]) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let Some(summary) = &mut self.summary else { return insert(self.tables, bucket, key, value) };
        let stored = self.encoder.encode(bucket, key, link, value);
        let added = Contribution::of(stored).expect("an encoded row has a header");
        summary.digests[bucket.position()].add(added.checksum);
        summary.saved_bytes = summary.saved_bytes.saturating_add(added.saved_bytes);
        if !row::is_fragmented(stored) {
            return insert(self.tables, bucket, key, stored);
        }
        let (first, fragments) = fragment::split(stored);
        insert(self.tables, bucket, key, first)?;
        fragment::keys(key).zip(fragments).try_for_each(|(key, fragment)| insert(self.tables, bucket, &key, fragment))
    }

    fn finish(self) -> Result<u64, Fault> {
        let Some(mut summary) = self.summary else { return Ok(0) };
        summary.sequence += 1;
        self.tables.put_summary(&summary.encode())?;
        Ok(summary.sequence)
    }
}
