//! Checks the LMDB backend against a sorted map: gets, scans with every kind of bound, and commits, also after
//! reopening.

use std::ops::Bound;

use bytes::Bytes;
use detcd_core::ids::{Index, LeaseId, Revision, Term};
use detcd_core::mvcc::KeyValue;
use detcd_io::store::backend::{Backend, CommitOutcome, Frozen, RawRow, Release, ScanRange, Visit};
use detcd_io::store::batch::{Applied, Batch, Change, Row};
use detcd_io::store::buckets::{Bucket, RevisionKey};
use detcd_io::store::lmdb::Lmdb;
use detcd_io::store::memory::MemoryBackend;
use detcd_io::store::online_copy::{ChunkLimits, CopyProgress, OnlineCopy};
use detcd_io::wal::fuzz::ready;
use proptest::prelude::*;

#[derive(Clone, Debug)]
enum Action {
    /// The value sizes of new rows, and table changes. A missing value is a removal.
    Commit(Vec<usize>, Vec<(Bucket, Bytes, Option<Bytes>)>),
    Scan(Bucket, Bound<Bytes>, Bound<Bytes>, usize),
    ScanRows(Bound<u8>, Bound<u8>, usize),
    Get(Bucket, Bytes),
    Reopen,
    /// Holds a frozen view of the current state, which is compared at the end.
    Freeze,
    /// Replaces the store with a copy made in chunks of this many rows. One of the batches is committed after each
    /// chunk. Each gives a number of new rows and the index of an old row to remove.
    Defragment(usize, Vec<(usize, Option<usize>)>),
}

fn bucket() -> impl Strategy<Value = Bucket> {
    prop::sample::select(vec![Bucket::Meta, Bucket::Cluster, Bucket::Members, Bucket::AuthUsers])
}

/// A few distinct keys, short and long, up to LMDB's maximum length.
fn key() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        6 => prop::sample::select(vec!["a", "ab", "b", "\0", "\u{7f}z", "c"]).prop_map(|key| Bytes::from_static(key.as_bytes())),
        1 => (500_usize..=511).prop_map(|length| Bytes::from(vec![b'b'; length])),
    ]
}

fn bound<T: Clone + std::fmt::Debug>(values: impl Strategy<Value = T> + Clone) -> impl Strategy<Value = Bound<T>> {
    prop_oneof![values.clone().prop_map(Bound::Included), values.prop_map(Bound::Excluded), Just(Bound::Unbounded)]
}

/// Keys for scan bounds. Unlike a stored key, a bound may be empty.
fn bound_key() -> impl Strategy<Value = Bytes> + Clone {
    prop::sample::select(vec!["", "a", "ab", "b", "bb", "\0", "c", "zz"])
        .prop_map(|key| Bytes::from_static(key.as_bytes()))
}

fn action() -> impl Strategy<Value = Action> {
    let value = prop::option::of(prop::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from));
    let rows = prop::collection::vec(0_usize..9000, 0..5);
    prop_oneof![
        4 => (rows, prop::collection::vec((bucket(), key(), value), 0..6)).prop_map(|(rows, tables)| Action::Commit(rows, tables)),
        4 => (bucket(), bound(bound_key()), bound(bound_key()), 0_usize..8).prop_map(|(bucket, start, end, limit)| Action::Scan(bucket, start, end, limit)),
        2 => (bound(0_u8..12), bound(0_u8..12), 0_usize..8).prop_map(|(start, end, limit)| Action::ScanRows(start, end, limit)),
        2 => (bucket(), prop_oneof![key(), bound_key()]).prop_map(|(bucket, key)| Action::Get(bucket, key)),
        1 => Just(Action::Reopen),
        1 => Just(Action::Freeze),
        2 => (1_usize..6, prop::collection::vec((0_usize..3, prop::option::of(0_usize..9)), 0..5)).prop_map(|(chunk, batches)| Action::Defragment(chunk, batches)),
    ]
}

fn scan_rows(backend: &impl Backend, slice: ScanRange<'_>, limit: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        if rows.len() < limit { Visit::Continue } else { Visit::Stop }
    };
    backend.scan(slice, &mut visit).unwrap();
    rows
}

fn scan_frozen_rows(frozen: &impl Frozen, slice: ScanRange<'_>) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        Visit::Continue
    };
    frozen.scan(slice, &mut visit).unwrap();
    rows
}

fn dump_tables(backend: &impl Backend) -> Vec<Vec<(Vec<u8>, Vec<u8>)>> {
    let whole_bucket = |bucket| ScanRange { bucket, start: Bound::Unbounded, end: Bound::Unbounded };
    Bucket::ALL.iter().map(|bucket| scan_rows(backend, whole_bucket(*bucket), usize::MAX)).collect()
}

fn batch(main: &mut i64, index: u64, rows: &[usize], tables: &[(Bucket, Bytes, Option<Bytes>)]) -> Batch {
    let mut batch = Batch { applied: Applied { index: Index(index), term: Term(index / 3) }, ..Batch::default() };
    for (position, length) in rows.iter().enumerate() {
        *main += i64::from(position % 2 == 0);
        let key = Bytes::from_static(b"key");
        let kv = KeyValue {
            key: key.clone(),
            value: (detcd_tests::incompressible(*length) + &main.to_string().repeat(*length % 2 * 2_000)).into(),
            created: 2,
            modified: *main,
            version: 1,
            lease: LeaseId(0),
        };
        let change = if length % 7 == 0 { Change::Tombstone(key) } else { Change::Put(kv) };
        batch.push_row(Row { revision: Revision::new(*main, (position % 2) as i64), change });
    }
    for (bucket, key, value) in tables {
        batch.tables.insert((*bucket, key.clone()), value.clone());
    }
    batch
}

fn commit_both(lmdb: &Lmdb, memory: &MemoryBackend, batch: &Batch) {
    assert_eq!(ready(lmdb.commit(batch)).unwrap(), CommitOutcome::Done);
    assert_eq!(ready(memory.commit(batch)).unwrap(), CommitOutcome::Done);
}

/// Defragments LMDB, committing `batches` between the chunks.
fn defragment(
    lmdb: &Lmdb,
    memory: &MemoryBackend,
    main: &mut i64,
    index: &mut u64,
    chunk: usize,
    batches: &[(usize, Option<usize>)],
) {
    let mut copier = ready(OnlineCopy::begin(lmdb)).unwrap();
    let mut batches = batches.iter();
    loop {
        let progress = ready(copier.advance(lmdb, ChunkLimits { rows: chunk, bytes: 10_000 })).unwrap();
        let Some((rows, dead)) = batches.next() else {
            if progress == CopyProgress::CaughtUp {
                break;
            }
            continue;
        };
        *index += 1;
        let changes = [(Bucket::Cluster, Bytes::from_static(b"b"), Some(index.to_string().into()))];
        let mut batch = batch(main, *index, &vec![5; *rows], &changes);
        let present =
            scan_rows(lmdb, ScanRange { bucket: Bucket::Key, start: Bound::Unbounded, end: Bound::Unbounded }, 99);
        if let Some((key, _)) = dead.and_then(|dead| present.get(dead)) {
            let main = i64::from_be_bytes(key[..8].try_into().unwrap());
            let revision = Revision::new(main, i64::from_be_bytes(key[9..17].try_into().unwrap()));
            batch.compacted_rows.push(if key.len() == 17 {
                RevisionKey::put(revision)
            } else {
                RevisionKey::tombstone(revision)
            });
        }
        commit_both(lmdb, memory, &batch);
        ready(copier.on_committed(&batch)).unwrap();
    }
    ready(lmdb.replace(copier.into_copy())).unwrap();
}

#[test]
fn replaced_store_is_freed_in_steps_after_last_reader() {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("lmdb");
    std::fs::create_dir(&directory).unwrap();
    let lmdb = Lmdb::open(&directory).unwrap();
    let value = Bytes::from(detcd_tests::incompressible(1 << 20));
    let row = |key: u8, value: &Bytes| RawRow {
        bucket: Bucket::Cluster,
        key: Bytes::copy_from_slice(&[key]),
        value: Some(value.clone()),
    };
    let rows: Vec<RawRow> = (1..=20).map(|key| row(key, &value)).collect();
    ready(lmdb.load(&rows)).unwrap();
    assert_eq!(ready(lmdb.release()), Release::Done, "nothing was replaced");
    let frozen = lmdb.freeze().unwrap();
    let copy = ready(lmdb.create_sibling()).unwrap();
    ready(copy.load(&[row(1, &Bytes::from_static(b"copied"))])).unwrap();
    ready(lmdb.replace(copy)).unwrap();
    assert_eq!(ready(lmdb.release()), Release::InUse);
    let mut seen = 0;
    let all = ScanRange { bucket: Bucket::Cluster, start: Bound::Unbounded, end: Bound::Unbounded };
    let count = &mut |_: &[u8], actual: &[u8]| {
        assert_eq!(actual, value);
        seen += 1;
        Visit::Continue
    };
    frozen.scan(all, count).unwrap();
    assert_eq!(seen, 20, "a reader still sees all rows");
    drop(frozen);
    let steps = (0..100).take_while(|_| ready(lmdb.release()) == Release::More).count();
    assert!((3..=8).contains(&steps), "20 MB were freed in {steps} steps");
    assert_eq!(ready(lmdb.release()), Release::Done);
    assert_eq!(lmdb.get(Bucket::Cluster, &[1]).unwrap().as_deref(), Some(&b"copied"[..]));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 120, ..ProptestConfig::default() })]
    #[test]
    fn lmdb_matches_sorted_map(actions in prop::collection::vec(action(), 0..25)) {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("lmdb");
        std::fs::create_dir(&directory).unwrap();
        let mut lmdb = Lmdb::open(&directory).unwrap();
        let mut frozen = None;
        let memory = MemoryBackend::default();
        let (mut main, mut index) = (1, 0);
        for action in &actions {
            match action {
                Action::Commit(rows, tables) => {
                    index += 1;
                    let batch = batch(&mut main, index, rows, tables);
                    commit_both(&lmdb, &memory, &batch);
                    let size = ready(lmdb.size()).unwrap();
                    prop_assert!(0 < size.in_use && size.in_use <= size.allocated);
                }
                Action::Scan(bucket, start, end, limit) => {
                    let slice = ScanRange {
                        bucket: *bucket,
                        start: start.as_ref().map(Bytes::as_ref),
                        end: end.as_ref().map(Bytes::as_ref),
                    };
                    prop_assert_eq!(scan_rows(&lmdb, slice, *limit), scan_rows(&memory, slice, *limit));
                }
                Action::ScanRows(start, end, limit) => {
                    let revision_key = |number: &u8| RevisionKey::put(Revision::new(i64::from(*number), 0));
                    let (start, end) = (start.as_ref().map(revision_key), end.as_ref().map(revision_key));
                    let slice = ScanRange {
                        bucket: Bucket::Key,
                        start: start.as_ref().map(RevisionKey::as_slice),
                        end: end.as_ref().map(RevisionKey::as_slice),
                    };
                    prop_assert_eq!(scan_rows(&lmdb, slice, *limit), scan_rows(&memory, slice, *limit));
                }
                Action::Get(bucket, key) => {
                    prop_assert_eq!(lmdb.get(*bucket, key).unwrap(), memory.get(*bucket, key).unwrap());
                }
                Action::Reopen => {
                    drop(frozen.take());
                    drop(lmdb);
                    lmdb = Lmdb::open(&directory).unwrap();
                }
                Action::Freeze => frozen = Some((lmdb.freeze().unwrap(), dump_tables(&memory))),
                Action::Defragment(chunk, batches) => {
                    defragment(&lmdb, &memory, &mut main, &mut index, *chunk, batches);
                    prop_assert_eq!(dump_tables(&lmdb), dump_tables(&memory));
                    prop_assert_eq!(std::fs::read_dir(parent.path()).unwrap().count(), 1, "copy not removed");
                }
            }
        }
        prop_assert_eq!(dump_tables(&lmdb), dump_tables(&memory));
        if let Some((frozen, expected)) = frozen {
            let whole_bucket = |bucket| ScanRange { bucket, start: Bound::Unbounded, end: Bound::Unbounded };
            let rows = Bucket::ALL.iter().map(|bucket| scan_frozen_rows(&frozen, whole_bucket(*bucket)));
            prop_assert_eq!(rows.collect::<Vec<_>>(), expected);
        }
        drop(lmdb);
        let lmdb = Lmdb::open(&directory).unwrap();
        prop_assert_eq!(dump_tables(&lmdb), dump_tables(&memory));
    }
}

#[test]
fn incompressible_values_are_not_rounded_up_to_whole_pages() {
    for bytes in [1_500, 2_100, 5_000, 12_300] {
        let (directory, mut batch) = (tempfile::tempdir().unwrap(), Batch::default());
        let value = Bytes::from(detcd_tests::incompressible(bytes as usize));
        for main in 1..=1_000 {
            let kv = KeyValue { key: "secret".into(), value: value.clone(), ..KeyValue::default() };
            batch.push_row(Row { revision: Revision::new(main, 0), change: Change::Put(kv) });
        }
        let store = Lmdb::open(directory.path()).unwrap();
        ready(store.commit(&batch)).unwrap();
        let per_row = ready(store.size()).unwrap().in_use / 1_000;
        assert!(per_row < bytes + 450, "{per_row} bytes for a value of {bytes}");
    }
}
