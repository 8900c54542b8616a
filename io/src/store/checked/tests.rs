//! Corrupts a small store in every way of each kind, and checks what reads return.

use std::ops::Bound;

use bytes::Bytes;
use detcd_core::ids::Revision;
use detcd_core::mvcc::KeyValue;

use super::map::MapTables;
use super::*;
use crate::store::backend::{RawRow, RowHealth, ScanRange, Visit};
use crate::store::batch::{Batch, Change, Row};
use crate::store::buckets::RevisionKey;

/// Two rows per revision from 2 to 7. A compaction has removed 2_0, 3_0 and 3_1.
fn store() -> MapTables {
    let (mut tables, mut batch) = (MapTables::default(), Batch::default());
    for (main, sub) in (2..=7).flat_map(|main| [(main, 0), (main, 1)]) {
        let (key, value) = (format!("key{main}{sub}").into(), "balance=1000".into());
        let kv = KeyValue { key, value, created: main, modified: main, version: 1, ..KeyValue::default() };
        batch.push_row(Row { revision: Revision::new(main, sub), change: Change::Put(kv) });
    }
    batch.compacted_rows = [(2, 0), (3, 0), (3, 1)].map(|(main, sub)| revision_key(main, sub)).into();
    tables.sequence_min = write_batch(&mut tables, &batch).unwrap();
    tables
}

fn revision_key(main: i64, sub: i64) -> RevisionKey {
    RevisionKey::put(Revision::new(main, sub))
}

fn history(tables: &mut MapTables) -> &mut std::collections::BTreeMap<Bytes, Bytes> {
    &mut tables.tables[Bucket::Key.position()]
}

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

fn read(tables: &MapTables, range: ScanRange<'_>) -> Result<Rows, Fault> {
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        Visit::Continue
    };
    scan(tables, range, &mut visit).map(|()| rows)
}

/// Checks that every range of uncompacted revisions is read correctly or fails.
fn assert_no_wrong_range(corrupt: &MapTables) {
    for (first, last) in (4..=8).flat_map(|first| (first..=8).map(move |last| (first, last))) {
        let (start, end) = (revision_key(first, 0), revision_key(last, 1));
        let (start, end) = (Bound::Included(start.as_slice()), Bound::Included(end.as_slice()));
        let range = ScanRange { bucket: Bucket::Key, start, end };
        let expected = read(&store(), range).unwrap();
        assert_eq!(expected.len() as i64, 2 * (last.min(7) - first + 1));
        match read(corrupt, range) {
            Ok(rows) => assert_eq!(rows, expected, "{first} to {last}"),
            Err(fault) => assert!(fault.is_store_corrupt(), "{fault}"),
        }
    }
}

#[test]
fn no_flipped_bit_changes_a_read() {
    let key = Bytes::copy_from_slice(revision_key(5, 1).as_slice());
    let (original, value) =
        (history(&mut store())[&key].clone(), get(&store(), Bucket::Key, &key).unwrap().unwrap().to_vec());
    for bit in 0..original.len() * 8 {
        let (mut tables, mut stored) = (store(), original.to_vec());
        stored[bit / 8] ^= 1 << (bit % 8);
        history(&mut tables).insert(key.clone(), stored.into());
        assert!(get(&tables, Bucket::Key, &key).map_or(true, |read| read == Some(&value)), "bit {bit}");
        assert_no_wrong_range(&tables);
    }
}

#[test]
fn lost_rows_fail_every_scan_that_should_return_them() {
    let keys: Vec<Bytes> = history(&mut store()).keys().cloned().collect();
    for lost in (1..=3).flat_map(|count| keys.windows(count)) {
        let mut tables = store();
        history(&mut tables).retain(|key, _| !lost.contains(key));
        assert!(read(&tables, ScanRange::all(Bucket::Key)).is_err(), "{lost:?}");
        assert_no_wrong_range(&tables);
    }
}

#[test]
fn row_under_another_key_or_in_another_table_is_corrupt() {
    let (mut tables, from, to) = (store(), revision_key(4, 0), revision_key(5, 0));
    let stored = history(&mut tables)[from.as_slice()].clone();
    for (bucket, key) in [(Bucket::Key, to), (Bucket::Lease, from)] {
        tables.put(bucket, key.as_slice(), &stored).unwrap();
        assert!(get(&tables, bucket, key.as_slice()).is_err(), "{bucket:?}");
    }
}

#[test]
fn stale_row_fails_the_digest() {
    let row = |value: &'static str| [RawRow { bucket: Bucket::Auth, key: "k".into(), value: Some(value.into()) }];
    let mut tables = store();
    write_rows(&mut tables, &row("old")).unwrap();
    let stale = tables.tables.clone();
    write_rows(&mut tables, &row("new")).unwrap();
    assert_eq!(read(&tables, ScanRange::all(Bucket::Auth)).unwrap(), [(b"k".into(), b"new".into())]);
    tables.tables = stale;
    let fault = read(&tables, ScanRange::all(Bucket::Auth)).unwrap_err();
    assert_eq!(fault.to_string(), "the store is corrupt: table auth has a stale or altered row");
}

#[test]
fn store_that_reverts_to_an_earlier_transaction_is_neither_scanned_nor_written() {
    let mut tables = MapTables { sequence_min: store().sequence_min, ..MapTables::default() };
    assert!(read(&tables, ScanRange::all(Bucket::Key)).unwrap_err().is_store_corrupt());
    assert!(write_batch(&mut tables, &Batch::default()).unwrap_err().is_store_corrupt());
}

#[test]
fn tolerant_scan_accepts_a_corrupt_value_but_not_a_corrupt_key() {
    let key = Bytes::copy_from_slice(revision_key(5, 1).as_slice());
    for (text, expected) in [(&b"1000"[..], Some(1)), (b"key51", None)] {
        let (mut tables, mut corrupt_values) = (store(), 0);
        let mut stored = history(&mut tables)[&key].to_vec();
        let offset = stored.windows(text.len()).position(|window| window == text).unwrap();
        stored[offset] ^= 8;
        history(&mut tables).insert(key.clone(), stored.into());
        let result = scan_history_tolerantly(&tables, &mut |_, _, health| {
            corrupt_values += usize::from(health == RowHealth::CorruptValue);
            Visit::Continue
        });
        assert_eq!(result.ok().map(|()| corrupt_values), expected);
    }
}
