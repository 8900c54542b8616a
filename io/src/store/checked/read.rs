//! Verified reads.

use std::ops::{Bound, RangeBounds};

use bytes::Bytes;

use super::row::{self, Link, StoredRow};
use super::summary::{Digests, Summary, TableDigest};
use super::{Format, RawTables, fragment};
use crate::fault::{CorruptValue, Fault};
use crate::mutants::mutated;
use crate::store::backend::{HealthVisitor, RowHealth, ScanRange, Visit};
use crate::store::buckets::Bucket;

/// The committed summary, or `None` in format 1.
///
/// # Errors
/// The summary is missing, corrupt or stale.
pub fn summary(tables: &impl RawTables) -> Result<Option<Summary>, Fault> {
    if tables.format() == Format::V1 {
        return Ok(None);
    }
    let summary = Summary::decode(tables.summary()?.ok_or_else(|| Fault::store_corrupt("the summary is missing"))?)?;
    if mutated!(StaleSummaryAccepted) {
        return Ok(Some(summary));
    }
    let found = summary.sequence;
    let committed = tables.sequence_min();
    if found < committed {
        return Err(Fault::store_corrupt(format!("it has reverted from transaction {committed} to {found}")));
    }
    Ok(Some(summary))
}

/// The committed digests, or `None` in format 1.
///
/// # Errors
/// As [`summary`].
pub fn digests(tables: &impl RawTables) -> Result<Option<Digests>, Fault> {
    Ok(summary(tables)?.map(|summary| summary.digests))
}

/// The value of a row. Only the caller can tell whether a missing row should exist.
///
/// # Errors
/// The row is corrupt, or the backend failed.
pub fn get(tables: &impl RawTables, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Fault> {
    let Some(first) = tables.get(bucket, key)? else { return Ok(None) };
    if tables.format() == Format::V1 {
        return Ok(Some(Bytes::copy_from_slice(first)));
    }
    let stored = if row::is_fragmented(first) {
        let mut rows = fragment::join(Format::V2, bucket, tables.rows_from(bucket, Bound::Included(key))?);
        rows.next().transpose()?.map(|(_, stored)| stored).unwrap_or_default()
    } else {
        first.into()
    };
    let row = parse(bucket, key, &stored)?;
    if mutated!(GetUnchecked) {
        return Ok(Some(row.value.into_owned().into()));
    }
    if row.is_intact(bucket, key) {
        Ok(Some(row.value.into_owned().into()))
    } else {
        Err(checksum_mismatch(bucket, key, &row))
    }
}

/// Visits the rows of `range` in key order. A scan that turns out to be incomplete fails after its last visit.
///
/// # Errors
/// The table is corrupt, or the backend failed.
pub fn scan(
    tables: &impl RawTables,
    range: ScanRange<'_>,
    visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit,
) -> Result<(), Fault> {
    scan_rows(tables, range, false, |key, value, _| visit(key, value))
}

/// Visits all of table `key`, including rows whose value is corrupt while the fields for the key index are intact.
///
/// # Errors
/// The table has any other corruption, or the backend failed.
pub fn scan_history_tolerantly(tables: &impl RawTables, visit: &mut HealthVisitor<'_>) -> Result<(), Fault> {
    scan_rows(tables, ScanRange::all(Bucket::Key), true, visit)
}

fn scan_rows(
    tables: &impl RawTables,
    ScanRange { bucket, start, end }: ScanRange<'_>,
    is_tolerant: bool,
    mut visit: impl FnMut(&[u8], &[u8], RowHealth) -> Visit,
) -> Result<(), Fault> {
    let is_after_start = |key: &[u8]| RangeBounds::<[u8]>::contains(&(start, Bound::Unbounded), key);
    let is_before_end = |key: &[u8]| RangeBounds::<[u8]>::contains(&(Bound::Unbounded, end), key);
    let summary = summary(tables)?;
    let chain = summary.as_ref().filter(|_| bucket == Bucket::Key).map(Chain);
    let mut previous = if chain.is_some() { tables.key_before(bucket, start)? } else { None };
    previous = previous.map(|key| fragment::owner(bucket, key).unwrap_or(key));
    if let Some(key) = previous.filter(|key| is_after_start(key)) {
        return Err(row::corrupt(bucket, key, "out of order"));
    }
    let mut digest = TableDigest::default();
    // The range may start between a row and its fragments.
    let is_leftover = move |key: &[u8]| previous.is_some() && fragment::owner(bucket, key) == previous;
    let entries =
        tables.rows_from(bucket, start)?.skip_while(|entry| entry.as_ref().is_ok_and(|(key, _)| is_leftover(key)));
    for entry in fragment::join(tables.format(), bucket, entries) {
        let (key, stored) = entry?;
        if previous.is_some_and(|previous| key <= previous) || digest.rows == 0 && !is_after_start(key) {
            return Err(row::corrupt(bucket, key, "out of order"));
        }
        // The first row after the range is verified too: its key and its link prove that the range is complete.
        let (value, health) = if summary.is_some() {
            let row = parse(bucket, key, &stored)?;
            let health = health(bucket, key, &row, is_tolerant)?;
            chain.as_ref().map_or(Ok(()), |chain| chain.verify_link(previous, key, row.link))?;
            digest.add(row.checksum);
            (row.value, health)
        } else {
            (stored.as_ref().into(), RowHealth::Intact)
        };
        if !is_before_end(key) || visit(key, &value, health) == Visit::Stop {
            return Ok(());
        }
        previous = Some(key);
    }
    chain.map_or(Ok(()), |chain| chain.verify_end(previous))?;
    match summary {
        Some(summary) if start == Bound::Unbounded => digest.verify(bucket, summary.digests[bucket.position()]),
        Some(_) | None => Ok(()),
    }
}

fn health(bucket: Bucket, key: &[u8], row: &StoredRow<'_>, is_tolerant: bool) -> Result<RowHealth, Fault> {
    if mutated!(ScanUnchecked) {
        return Ok(RowHealth::Intact);
    }
    if row.is_intact(bucket, key) {
        Ok(RowHealth::Intact)
    } else if is_tolerant && row.intact_head(key).is_some() {
        Ok(RowHealth::CorruptValue)
    } else {
        Err(checksum_mismatch(bucket, key, row))
    }
}

/// The links between the uncompacted rows of table `key`.
struct Chain<'a>(&'a Summary);

impl<'a> Chain<'a> {
    /// The row that the successor of `previous` links to. It is a removed row if that was the later one.
    fn predecessor(&self, previous: Option<&'a [u8]>) -> &'a [u8] {
        previous.unwrap_or_default().max(&self.0.unlinked)
    }

    fn verify_link(&self, previous: Option<&'a [u8]>, key: &[u8], link: Link) -> Result<(), Fault> {
        if mutated!(LinkUnchecked) {
            return Ok(());
        }
        if *key <= *self.0.unlinked || link == row::link_to(self.predecessor(previous)) {
            return Ok(());
        }
        Err(row::corrupt(Bucket::Key, key, "the row before it is missing"))
    }

    fn verify_end(&self, last: Option<&'a [u8]>) -> Result<(), Fault> {
        if mutated!(LinkUnchecked) {
            return Ok(());
        }
        if *self.predecessor(last) == *self.0.newest {
            return Ok(());
        }
        Err(row::corrupt(Bucket::Key, &self.0.newest, "the table does not end with this row"))
    }
}

fn parse<'a>(bucket: Bucket, key: &[u8], stored: &'a [u8]) -> Result<StoredRow<'a>, Fault> {
    StoredRow::parse(stored).ok_or_else(|| invalid_header(bucket, key))
}

pub(super) fn invalid_header(bucket: Bucket, key: &[u8]) -> Fault {
    row::corrupt(bucket, key, "invalid header")
}

fn checksum_mismatch(bucket: Bucket, key: &[u8], row: &StoredRow<'_>) -> Fault {
    let is_value = bucket == Bucket::Key && row.intact_head(key).is_some();
    let value = is_value.then(|| Box::new(CorruptValue { key: Bytes::copy_from_slice(key), checksum: row.checksum }));
    Fault::StoreCorrupt { cause: format!("{}: checksum mismatch", row::describe(bucket, key)), value }
}
