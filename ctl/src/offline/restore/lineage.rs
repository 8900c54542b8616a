//! Checks that a WAL has the history of a store.
//!
//! A restored cluster can have the same IDs, and starts its log again. It may therefore reach a backup's index and term
//! with other entries, which a replay would skip.

use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use detcd_core::command::{Command, Op, PutRequest, TxnRequest};
use detcd_core::ids::{Index, Revision};
use detcd_core::mvcc::KeyValue;
use detcd_core::raft::{Entry, EntryKind};
use detcd_io::codec::entry::decode;
use detcd_io::disk::RealDisk;
use detcd_io::store::Store;
use detcd_io::store::backend::{Backend as _, ScanRange, Visit};
use detcd_io::store::buckets::{self, Bucket, RevisionKey, RowKind};
use detcd_io::store::lmdb::Lmdb;
use detcd_io::wal::{self, EntryReader, Recovered, Scanned, WalError};

use crate::offline::{ToolError, block_on};

/// How far back the newest put is searched for.
const REVISIONS_MAX: i64 = 10_000;

/// Whether the WAL has puts up to the store's position, but not the store's newest one. In a single history, all of
/// those puts must then have failed.
pub(super) fn is_unrelated(store: &Store<Lmdb>, wal_dir: &Path) -> Result<bool, ToolError> {
    let Some(newest) = newest_put(store)? else { return Ok(false) };
    // The replay reports the damage that concerns it.
    Ok(block_on(has_only_other_puts(wal_dir, store.applied().index, &newest)).unwrap_or(false))
}

/// The longest log without a gap up to `end`, and the index after which it starts. Many transactions may have failed
/// since the last successful put.
async fn read_longest(disk: &RealDisk, dir: &Path, end: Index) -> Result<Option<(Recovered, Index)>, WalError> {
    let mut first = wal::list_segments(disk, dir).await?.first().map(|name| name.index);
    for start in wal::snapshot_records(disk, dir).await?.into_iter().map(|record| record.position) {
        if first <= Some(start.index) {
            let Scanned { log, received, .. } = wal::scan(disk, dir, start, wal::SCAN_BYTES).await?;
            first = received.map(|snapshot| snapshot.index).filter(|index| *index <= end);
            if first.is_none() {
                return Ok(Some((log, start.index)));
            }
        }
    }
    Ok(None)
}

async fn has_only_other_puts(dir: &Path, end: Index, wanted: &KeyValue) -> Result<bool, WalError> {
    let disk = RealDisk::default();
    let Some((log, mut after)) = read_longest(&disk, dir, end).await? else { return Ok(false) };
    let (mut reader, mut has_puts) = (EntryReader::new(disk, dir), false);
    while after < end {
        let entries = reader.batch_after(&log, after).await?;
        let Some(last) = entries.last() else { return Ok(false) };
        after = last.index;
        for put in entries.iter().filter(|entry| entry.index <= end).flat_map(puts_in) {
            if put.key == wanted.key && (put.ignore_value || put.value == wanted.value) {
                return Ok(false);
            }
            has_puts = true;
        }
    }
    Ok(has_puts)
}

/// Ignores compacted revisions, among which a later put may be gone.
fn newest_put(store: &Store<Lmdb>) -> Result<Option<KeyValue>, ToolError> {
    let first = RevisionKey::put(Revision::new(store.compacted().max(store.current() - REVISIONS_MAX).max(0), 0));
    let range = ScanRange { bucket: Bucket::Key, start: Bound::Included(first.as_slice()), end: Bound::Unbounded };
    let mut newest = None;
    store.backend().scan(range, &mut |key, value| {
        if matches!(RevisionKey::parse(key), Some((_, RowKind::Put))) {
            newest = Some(Bytes::copy_from_slice(value));
        }
        Visit::Continue
    })?;
    Ok(newest.and_then(|row| buckets::decode_key_value(row).ok()))
}

fn puts_in(entry: &Entry) -> Vec<PutRequest> {
    let request = (entry.kind == EntryKind::Normal).then(|| decode(entry.payload.clone()).ok()).flatten();
    match request.map(|request| request.command) {
        Some(Command::Put(put)) => vec![put],
        Some(Command::Txn(txn)) => puts_in_txn(txn),
        _ => Vec::new(),
    }
}

fn puts_in_txn(txn: TxnRequest) -> Vec<PutRequest> {
    let puts = |op| match op {
        Op::Put(put) => vec![put],
        Op::Txn(nested) => puts_in_txn(nested),
        Op::Range(_) | Op::DeleteRange(_) | Op::Empty => Vec::new(),
    };
    txn.success.into_iter().chain(txn.failure).flat_map(puts).collect()
}
