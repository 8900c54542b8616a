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
        assert!(get(&tables, Bucket::Key, &key).map_or(true, |read| read.as_deref() == Some(&value)), "bit {bit}");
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

/// `random_bytes` of noise, followed by as many zeros as needed.
fn large_value(bytes: usize, random_bytes: usize) -> Bytes {
    (detcd_tests::incompressible(random_bytes) + &"\0".repeat(bytes - random_bytes)).into()
}

/// Revisions 2 to 4, each with this value, and the rows that a scan must return.
fn store_of(value: &Bytes) -> (MapTables, Rows) {
    let (mut tables, mut batch, mut rows) = (MapTables::default(), Batch::default(), Rows::new());
    for main in 2..=4 {
        let lease = detcd_core::ids::LeaseId(7);
        let kv = KeyValue { key: "pod".into(), value: value.clone(), created: 2, modified: main, version: 1, lease };
        let (row, mut encoded) = (Row { revision: Revision::new(main, 0), change: Change::Put(kv) }, Vec::new());
        row.encode_value(&mut encoded);
        rows.push((row.key().as_slice().to_vec(), encoded));
        batch.push_row(row);
    }
    write_batch(&mut tables, &batch).unwrap();
    (tables, rows)
}

#[test]
fn values_around_every_size_boundary_are_read_back_and_deleted_completely() {
    let sizes = (500..530).chain(1_280..1_340).chain(3_030..3_100).chain(4_040..4_120).chain([70_000]);
    for (bytes, random_bytes) in sizes.flat_map(|bytes| [(bytes, 0), (bytes, bytes), (2 * bytes, bytes)]) {
        let (mut tables, rows) = store_of(&large_value(bytes, random_bytes));
        assert_eq!(read(&tables, ScanRange::all(Bucket::Key)).unwrap(), rows);
        assert_eq!(get(&tables, Bucket::Key, &rows[1].0).unwrap().unwrap(), rows[1].1);
        for start in [Bound::Excluded(&*rows[0].0), Bound::Included(&*rows[1].0)] {
            let range = ScanRange { bucket: Bucket::Key, start, end: Bound::Included(&rows[1].0) };
            assert_eq!(read(&tables, range).unwrap(), rows[1..2]);
        }
        let saved_bytes = |tables: &MapTables| summary(tables).unwrap().unwrap().saved_bytes;
        assert_eq!(0 < saved_bytes(&tables), 512 <= bytes && random_bytes < bytes, "{bytes} {random_bytes}");
        let compacted_rows = (2..=4).map(|main| revision_key(main, 0)).collect();
        write_batch(&mut tables, &Batch { compacted_rows, ..Batch::default() }).unwrap();
        assert_eq!((saved_bytes(&tables), history(&mut tables).len()), (0, 0));
    }
}

#[test]
fn no_lost_or_changed_fragment_changes_a_read() {
    let (mut original, rows) = store_of(&large_value(9_000, 5_000));
    let mut entries = history(&mut original).clone();
    entries.retain(|key, _| key.starts_with(&rows[1].0));
    assert!(3 <= entries.len());
    for (key, stored) in entries {
        let mut tables = original.clone();
        history(&mut tables).remove(&key);
        assert!(read(&tables, ScanRange::all(Bucket::Key)).unwrap_err().is_store_corrupt());
        for bit in (0..stored.len() * 8).filter(|bit| *bit < 512 || bit % 61 == 0) {
            let mut changed = stored.to_vec();
            changed[bit / 8] ^= 1 << (bit % 8);
            history(&mut tables).insert(key.clone(), changed.into());
            assert!(get(&tables, Bucket::Key, &rows[1].0).map_or(true, |read| read.unwrap() == rows[1].1), "{bit}");
            assert!(read(&tables, ScanRange::all(Bucket::Key)).map_or(true, |read| read == rows), "{bit}");
        }
    }
}

#[test]
fn tolerant_scan_finds_the_key_of_an_undecodable_compressed_value() {
    let (mut tables, rows) = store_of(&large_value(9_000, 100));
    let mut stored = history(&mut tables)[&*rows[1].0].to_vec();
    let end = stored.len() - 10;
    stored[50..end].fill(0xff);
    tables.put(Bucket::Key, &rows[1].0, &stored).unwrap();
    let mut found = Vec::new();
    let mut visit = |_: &[u8], value: &[u8], health| {
        found.push((health, crate::store::buckets::RowHead::read(value).unwrap().key.to_vec()));
        Visit::Continue
    };
    scan_history_tolerantly(&tables, &mut visit).unwrap();
    assert_eq!(found[1], (RowHealth::CorruptValue, b"pod".to_vec()));
}
