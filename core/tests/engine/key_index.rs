//! Compares the key index with a plain list of all changes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use detcd_core::ids::Revision;
use detcd_core::mvcc::hash::RowKind;
use detcd_core::mvcc::index::{BadRow, IndexLoader, IndexUnpacker, MisplacedRow, RowMetadata};
use detcd_core::mvcc::{KeyAt, KeyIndex, KeyMetadata, KeyRange, Scan};
use detcd_core::types::TombstoneRun;
use proptest::prelude::*;

use crate::support::{any_key, any_range_end};
use detcd_tests::apply::store::bytes;

/// One row of the reference implementation.
#[derive(Clone, Debug)]
struct Row {
    at: Revision,
    key: Bytes,
    /// The create revision and version, or `None` for a tombstone.
    put: Option<(i64, i64)>,
}

#[derive(Clone, Debug, Default)]
struct Reference(Vec<Row>);

impl Reference {
    fn newest(&self, key: &[u8], at: Revision) -> Option<&Row> {
        self.0.iter().filter(|row| row.key == key && row.at <= at).max_by_key(|row| row.at)
    }

    fn get(&self, key: &[u8], at: Revision) -> Option<KeyMetadata> {
        let row = self.newest(key, at)?;
        let (created, version) = row.put?;
        Some(KeyMetadata { created, modified: row.at, version })
    }

    fn keys(&self, range: &KeyRange, at: Revision) -> Vec<KeyAt> {
        let keys: BTreeSet<Bytes> = self.0.iter().map(|row| row.key.clone()).collect();
        let with_metadata = |key: Bytes| self.get(&key, at).map(|metadata| KeyAt { key, metadata });
        keys.into_iter().filter(|key| range.contains(key)).filter_map(with_metadata).collect()
    }

    fn change(&mut self, at: Revision, key: &Bytes, is_put: bool) -> bool {
        let current = self.get(key, at);
        if !is_put && current.is_none() {
            return false;
        }
        let (created, version) = current.map_or((at.main, 1), |metadata| (metadata.created, metadata.version + 1));
        let put = if is_put { Some((created, version)) } else { None };
        self.0.push(Row { at, key: key.clone(), put });
        true
    }

    /// Drops the rows that a compaction at `upto` drops.
    fn compact(&mut self, upto: i64) {
        let all = self.clone();
        self.0.retain(|row| {
            let newest = all.newest(&row.key, Revision::end_of(upto)).map(|newest| newest.at) == Some(row.at);
            let is_boundary_delete =
                |other: &&Row| other.key == row.key && other.at.main == upto && other.put.is_none();
            let first_delete = all.0.iter().find(is_boundary_delete).map(|other| other.at);
            let kept_for_watch = row.at.main == upto && first_delete.is_some_and(|first| first <= row.at);
            upto < row.at.main || kept_for_watch || newest && row.put.is_some()
        });
    }
}

/// Transactions of puts (`true`) and deletes.
fn any_history() -> impl Strategy<Value = Vec<Vec<(Bytes, bool)>>> {
    let change = (any_key(), prop::bool::weighted(0.6));
    prop::collection::vec(prop::collection::vec(change, 1..5), 1..14)
}

fn build(history: &[Vec<(Bytes, bool)>]) -> (KeyIndex, Reference) {
    let (mut index, mut reference, mut main) = (KeyIndex::default(), Reference::default(), 1);
    for transaction in history {
        let mut sub = 0;
        for (key, is_put) in transaction {
            let at = Revision::new(main + 1, sub);
            if reference.change(at, key, *is_put) {
                if *is_put {
                    index.put(key, at)
                } else {
                    index.delete(key, at)
                }
                sub += 1;
            }
        }
        main += i64::from(0 < sub);
    }
    (index, reference)
}

impl Row {
    fn metadata(&self) -> RowMetadata<'_> {
        match self.put {
            Some((created, version)) => RowMetadata::Put { key: &self.key, created, version },
            None => RowMetadata::Tombstone { key: &self.key },
        }
    }
}

fn restore(reference: &Reference) -> KeyIndex {
    let mut index = KeyIndex::default();
    for row in &reference.0 {
        index.restore(row.at, row.metadata()).expect("the rows are in order");
    }
    index
}

fn bulk_load(rows: &[Row], rows_max: usize) -> Result<KeyIndex, MisplacedRow> {
    let mut loader = IndexLoader::with_batch_size(rows_max);
    for row in rows {
        loader.add(row.at, row.metadata())?;
    }
    loader.finish()
}

/// Keys with long common prefixes, some of which are prefixes of others.
fn any_similar_key() -> impl Strategy<Value = Bytes> {
    let letter = prop_oneof![Just(0_u8), Just(b'a'), Just(255)];
    let (begin, end) =
        (prop::sample::select(vec!["", "/registry/", "/registry/pods/"]), prop::collection::vec(letter, 0..12));
    (begin, end).prop_map(|(begin, end)| [begin.as_bytes(), b"k", &end].concat().into())
}

/// Every revision and sub-revision from `floor` on that the histories can distinguish.
fn points(floor: i64) -> Vec<Revision> {
    let mains = floor.max(0)..16;
    mains.flat_map(|main| (0..5).map(move |sub| Revision::new(main, sub)).chain([Revision::end_of(main)])).collect()
}

fn assert_matches_reference(index: &KeyIndex, reference: &Reference, floor: i64) {
    let keys: BTreeSet<Bytes> = reference.0.iter().map(|row| row.key.clone()).chain([bytes("other")]).collect();
    for at in points(floor).into_iter().filter(|at| floor < at.main || at.sub == i64::MAX) {
        for key in &keys {
            assert_eq!(index.get(key, at), reference.get(key, at), "{key:?} at {at}");
        }
    }
    let now = Revision::end_of(100);
    assert_eq!(index.live(), keys.iter().filter(|key| reference.get(key, now).is_some()).count());
}

/// Scans a whole range in steps of these sizes. Returns its keys and its count.
fn scan_all(index: &KeyIndex, range: &KeyRange, at: Revision, steps: (usize, usize)) -> (Vec<KeyAt>, usize) {
    let (keys_max, visits_max) = steps;
    let (mut keys, mut after) = (Vec::new(), None::<Bytes>);
    loop {
        let scan = Scan { range, at, after: after.as_deref(), keys_max, visits_max };
        let (chunk, deleted) = (index.keys(&scan), index.tombstones(&scan, Revision::new(1, 0)));
        let tombstones = deleted.run.iter().flat_map(TombstoneRun::iter).map(|(_, key)| key);
        assert!(tombstones.eq(chunk.keys.iter().map(|entry| &entry.key[..])) && deleted.resume == chunk.resume);
        assert!(chunk.keys.len() <= keys_max && chunk.visited <= visits_max);
        keys.extend(chunk.keys);
        after = chunk.resume;
        if after.is_none() {
            break;
        }
    }
    let mut count = 0;
    loop {
        let chunk = index.count(&Scan { range, at, after: after.as_deref(), keys_max, visits_max });
        assert!(chunk.visited <= visits_max);
        count += chunk.count;
        after = chunk.resume;
        if after.is_none() {
            return (keys, count);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn lookup_matches_reference_at_every_revision(history in any_history()) {
        let (index, reference) = build(&history);
        assert_matches_reference(&index, &reference, 0);
    }

    #[test]
    fn incremental_scan_matches_reference(
        history in any_history(),
        key in any_key(),
        range_end in any_range_end(),
        main in 1..16i64,
        steps in (1..5usize, 1..5usize),
    ) {
        let (index, reference) = build(&history);
        let (range, at) = (KeyRange::parse(&key, &range_end), Revision::end_of(main));
        let expected = reference.keys(&range, at);
        let (keys, count) = scan_all(&index, &range, at, steps);
        prop_assert_eq!(count, expected.len());
        prop_assert_eq!(keys, expected);
    }

    #[test]
    fn index_rebuilt_from_all_rows_equals_original(history in any_history()) {
        let (index, reference) = build(&history);
        prop_assert_eq!(restore(&reference), index);
    }

    #[test]
    fn index_rebuilt_after_compaction_matches_reference(history in any_history(), upto in 1..16i64) {
        let (_, mut reference) = build(&history);
        let uncompacted = reference.clone();
        reference.compact(upto);
        assert_matches_reference(&restore(&reference), &uncompacted, upto);
        // Writes after the restart continue from the restored state.
        let (mut index, mut uncompacted) = (restore(&reference), uncompacted);
        let keys: BTreeMap<Bytes, ()> = uncompacted.0.iter().map(|row| (row.key.clone(), ())).collect();
        for (sub, key) in keys.keys().enumerate() {
            let at = Revision::new(15, sub as i64);
            uncompacted.change(at, key, true);
            index.put(key, at);
        }
        assert_matches_reference(&index, &uncompacted, upto);
    }
}

/// Rows for a few keys, with an occasional duplicate revision.
fn any_rows() -> impl Strategy<Value = Vec<Row>> {
    let keys = prop::collection::vec(any_similar_key(), 1..16);
    let row = (any::<prop::sample::Index>(), prop::option::weighted(0.7, (1..4i64, 1..4i64)), 0..30);
    (keys, prop::collection::vec(row, 0..40)).prop_map(|(keys, rows)| {
        let mut main = 1;
        let mut to_row = |(key, put, step): (prop::sample::Index, _, _)| {
            main += i64::from(0 < step);
            Row { at: Revision::new(main, 0), key: key.get(&keys).clone(), put }
        };
        rows.into_iter().map(&mut to_row).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, ..ProptestConfig::default() })]

    #[test]
    fn bulk_load_matches_row_by_row_restore(rows in any_rows(), rows_max in 1..20usize) {
        let (mut one_by_one, mut bad) = (KeyIndex::default(), None);
        for row in &rows {
            if let Err(reason) = one_by_one.restore(row.at, row.metadata()) {
                bad.get_or_insert(MisplacedRow { at: row.at, reason });
            }
        }
        match (bulk_load(&rows, rows_max), bad) {
            (Ok(index), None) => prop_assert_eq!(index, one_by_one),
            (Err(misplaced), Some(_)) => prop_assert_eq!(misplaced.reason, BadRow::OutOfOrder),
            (loaded, bad) => prop_assert!(false, "{:?} {:?}", loaded, bad),
        }
    }
}

/// Compacts the index built from `rows` in steps of `work_max`, and returns the dead rows in order. Checks that a
/// restart after any step would rebuild the same index.
fn compact(index: &mut KeyIndex, rows: &Reference, upto: i64, work_max: usize) -> Vec<(Revision, RowKind)> {
    let (mut dead, mut from) = (Vec::new(), None::<Bytes>);
    loop {
        let step = index.compact(upto, from.as_deref(), work_max);
        assert!(step.visited <= work_max);
        dead.extend(step.dead);
        let mut surviving = rows.clone();
        surviving.0.retain(|row| !dead.iter().any(|(at, _)| *at == row.at));
        assert_eq!(restore(&surviving), *index);
        from = step.resume;
        if from.is_none() {
            dead.sort_by_key(|(at, _)| *at);
            return dead;
        }
    }
}

fn kind(row: &Row) -> RowKind {
    if row.put.is_some() { RowKind::Put } else { RowKind::Tombstone }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn incremental_compaction_matches_rebuilt_index(
        history in any_history(),
        upto in prop::collection::vec(0..16i64, 1..4),
        work_max in 1..5usize,
    ) {
        let (mut index, mut reference) = build(&history);
        let uncompacted = reference.clone();
        let mut floor = 0;
        for upto in upto {
            floor = floor.max(upto);
            let before = reference.clone();
            reference.compact(floor);
            let survives = |row: &&Row| reference.0.iter().any(|other| other.at == row.at);
            let expected: Vec<_> = before.0.iter().filter(|row| !survives(row)).map(|row| (row.at, kind(row))).collect();
            prop_assert_eq!(compact(&mut index, &before, floor, work_max), expected);
            prop_assert_eq!(&restore(&reference), &index);
            assert_matches_reference(&index, &uncompacted, floor);
        }
    }
}

#[test]
fn compaction_step_ends_after_key_that_exhausts_budget() {
    let mut index = KeyIndex::default();
    for main in 2..5 {
        for key in [b"a", b"b"] {
            index.put(key, Revision::new(main, 0));
        }
    }
    let step = index.compact(9, None, 2);
    assert_eq!((step.visited, step.dead.len(), step.resume.as_deref()), (1, 2, Some(&b"b"[..])));
    let step = index.compact(9, step.resume.as_deref(), 3);
    assert_eq!((step.visited, step.dead.len(), step.resume), (1, 2, None));
}

#[test]
fn compaction_keeps_delete_and_put_at_compact_revision() {
    let (mut index, mut reference) = (KeyIndex::default(), Reference::default());
    for (at, is_put) in [((2, 0), true), ((3, 0), false), ((3, 1), true)] {
        let at = Revision::new(at.0, at.1);
        reference.change(at, &Bytes::from_static(b"k"), is_put);
        if is_put { index.put(b"k", at) } else { index.delete(b"k", at) }
    }
    assert_eq!(compact(&mut index, &reference, 3, 1), [(Revision::new(2, 0), RowKind::Put)]);
    assert_eq!((index.live(), index.indexed()), (1, 1));
    reference.compact(3);
    assert_eq!(compact(&mut index, &reference, 4, 1), [(Revision::new(3, 0), RowKind::Tombstone)]);
    assert_eq!(index.get(b"k", Revision::end_of(4)).map(|metadata| metadata.version), Some(1));
}

proptest! {
    #[test]
    fn key_range_bounds_match_contains(
        key in any_key(),
        range_end in any_range_end(),
        after in prop::option::of(any_key()),
        keys in prop::collection::btree_set(any_key(), 0..8),
    ) {
        let range = KeyRange::parse(&key, &range_end);
        let after = after.as_deref();
        let inside = |key: &&Bytes| range.contains(key) && after.is_none_or(|after| after < key.as_ref());
        let expected: Vec<&Bytes> = keys.iter().filter(inside).collect();
        let actual = range.bounds(after).map_or_else(Vec::new, |bounds| keys.range::<[u8], _>(bounds).collect());
        prop_assert_eq!(actual, expected);
    }
}

#[test]
fn delete_and_put_in_one_revision_start_new_generation() {
    let mut index = KeyIndex::default();
    index.put(b"k", Revision::new(2, 0));
    index.delete(b"k", Revision::new(3, 0));
    index.put(b"k", Revision::new(3, 1));
    assert_eq!(index.get(b"k", Revision::new(3, 0)), None);
    let metadata = KeyMetadata { created: 3, modified: Revision::new(3, 1), version: 1 };
    assert_eq!(index.get(b"k", Revision::end_of(3)), Some(metadata));
    assert_eq!((index.live(), index.indexed()), (1, 1));
}

#[test]
fn leading_tombstone_is_indexed() {
    let mut index = KeyIndex::default();
    index.restore(Revision::new(5, 0), RowMetadata::Tombstone { key: b"k" }).expect("a compaction at 5 left it");
    assert_eq!((index.live(), index.indexed()), (0, 1));
    index.restore(Revision::new(6, 0), RowMetadata::Tombstone { key: b"k" }).expect("ignored");
    index.put(b"k", Revision::new(7, 0));
    assert_eq!(index.get(b"k", Revision::end_of(6)), None);
    let metadata = KeyMetadata { created: 7, modified: Revision::new(7, 0), version: 1 };
    assert_eq!(index.get(b"k", Revision::end_of(7)), Some(metadata));
}

#[test]
fn corrupt_rows_are_reported() {
    let mut index = KeyIndex::default();
    let put = RowMetadata::Put { key: b"k", created: 5, version: 1 };
    assert_eq!(index.restore(Revision::new(5, -1), put), Err(BadRow::BadRevision));
    assert_eq!(index.restore(Revision::new(5, 1 << 32), put), Err(BadRow::BadRevision));
    assert_eq!(index.restore(Revision::new(5, 0), put), Ok(()));
    assert_eq!(index.restore(Revision::new(5, 0), put), Err(BadRow::OutOfOrder));
    assert_eq!(index.restore(Revision::new(4, 7), put), Err(BadRow::OutOfOrder));
    let mut loader = IndexLoader::default();
    let at = Revision::new(5, -1);
    assert_eq!(loader.add(at, put), Err(MisplacedRow { at, reason: BadRow::BadRevision }));
}

/// Serializes an index into chunks.
fn pack(index: &KeyIndex, bytes_max: usize) -> Vec<Vec<u8>> {
    let (mut chunks, mut from) = (Vec::new(), None::<Bytes>);
    loop {
        let mut chunk = Vec::new();
        from = index.pack(i64::MAX, from.as_deref(), bytes_max, &mut chunk);
        chunks.push(chunk);
        if from.is_none() {
            return chunks;
        }
    }
}

fn unpack(chunks: &[Vec<u8>]) -> Option<KeyIndex> {
    chunks.iter().try_fold(IndexUnpacker::default(), |keys, chunk| keys.with_chunk(chunk)).map(IndexUnpacker::finish)
}

proptest! {
    #[test]
    fn pack_and_unpack_round_trip(history in any_history(), upto in 0..16i64, rows in any_rows(), bytes_max in 0..80usize) {
        let (mut index, _) = build(&history);
        drop(index.compact(upto, None, usize::MAX));
        for index in [index].into_iter().chain(bulk_load(&rows, 20)) {
            prop_assert_eq!(unpack(&pack(&index, bytes_max)), Some(index));
        }
    }

    #[test]
    fn corrupt_bytes_are_rejected_or_decode_to_sorted_index(history in any_history(), at: prop::sample::Index, byte: u8) {
        let mut chunks = pack(&build(&history).0, usize::MAX);
        prop_assume!(!chunks[0].is_empty());
        *at.get_mut(&mut chunks[0]) = byte;
        if let Some(index) = unpack(&chunks) {
            let (keys, _) = scan_all(&index, &KeyRange::all(), Revision::end_of(i64::MAX), (100, 100));
            prop_assert!(keys.is_sorted_by(|a, b| a.key < b.key), "{:?}", keys);
        }
    }
}

#[test]
fn unpack_restores_many_leaves_and_rejects_reordered_chunks() {
    let (mut index, key) = (KeyIndex::default(), |number: i64| format!("/k/{}", number * 7919 % 10_000));
    (1..1_000).for_each(|main| index.put(key(main).as_bytes(), Revision::new(main << 33, 300)));
    let mut chunks = pack(&index, 500);
    let unpacked = unpack(&chunks).expect("the chunks are intact");
    for main in 1..1_000 {
        let entry = unpacked.get(key(main).as_bytes(), Revision::end_of(i64::MAX));
        assert_eq!(entry.map(|metadata| metadata.modified), Some(Revision::new(main << 33, 300)));
    }
    chunks.swap(1, 2);
    assert_eq!(unpack(&chunks), None);
}

#[test]
fn empty_key_survives_packing() {
    let mut index = KeyIndex::default();
    index.put(b"", Revision::new(2, 0));
    assert_eq!(unpack(&pack(&index, 500)), Some(index));
}

fn numbered_key(number: u32) -> Bytes {
    format!("/pods/{number:06}").into()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    /// Large enough for three levels of counts to split, merge and forget revisions.
    #[test]
    fn counts_match_listed_keys_in_a_large_index(
        steps in prop::collection::vec((0_u8..8, 0_u32..12_000, 1_u32..6_000, prop::sample::select(vec![1, 2, 37])), 30),
    ) {
        let (mut index, mut main, mut compacted) = (KeyIndex::default(), 1, 1);
        for (action, first, length, stride) in steps {
            let keys: Vec<Bytes> = (first..first + length).step_by(stride).map(numbered_key).collect();
            let mut live = keys.clone();
            live.retain(|key| index.get(key, Revision::end_of(main)).is_some());
            let revisions = (3 * (main + 1)..).map(|change| Revision::new(change / 3, change % 3));
            match action {
                0..=2 => keys.iter().zip(revisions).for_each(|(key, at)| index.put(key, at)),
                3 => live.iter().zip(revisions).for_each(|(key, at)| index.delete(key, at)),
                4 | 5 if !live.is_empty() => index.delete_run(&TombstoneRun::new(Revision::new(main + 1, 0), &live)),
                6 => index = unpack(&pack(&index, 4_096)).unwrap(),
                _ => {
                    compacted = main;
                    prop_assert_eq!(index.compact(main, None, usize::MAX).resume, None);
                }
            }
            let (before, after) = (main, main + 1 + keys.len() as i64 / 3);
            main = after;
            let mains = [compacted, compacted.midpoint(before), before, before + 1, after - 1, after];
            for at in mains.map(Revision::end_of).into_iter().chain([Revision::new(before + 1, 1)]) {
                for range in [KeyRange::all(), KeyRange::parse(&numbered_key(length), &numbered_key(first + length))] {
                    let (listed, count) = scan_all(&index, &range, at, (100, 100));
                    prop_assert_eq!(listed.len(), count, "at {}", at);
                }
            }
            let is_deleted = |key: &Bytes| index.get(key, Revision::end_of(main)).is_none();
            prop_assert!(!(3..=5).contains(&action) || live.iter().all(is_deleted));
        }
    }
}

#[test]
fn count_visits_only_the_ends_of_its_range_despite_later_changes() {
    let mut index = KeyIndex::default();
    (0..100_000).for_each(|number| index.put(&numbered_key(number), Revision::new(2, number.into())));
    (0..5_000).for_each(|nth| index.delete(&numbered_key(20 * nth), Revision::new(3 + i64::from(nth), 0)));
    let range = KeyRange::parse(&numbered_key(1_000), &numbered_key(99_000));
    for (main, expected) in [(2, 98_000), (6_000, 93_100)] {
        let scan = Scan { range: &range, at: Revision::end_of(main), after: None, keys_max: 1, visits_max: 256 };
        assert_eq!((index.count(&scan).count, index.count(&scan).resume), (expected, None));
    }
}

#[test]
fn deleted_key_keeps_revisions_of_any_size() {
    for (main, sub) in [(2, 0), ((1 << 40) - 1, 0), (2, 1 << 16), (2, 1 << 24)] {
        let (mut index, put, tombstone) = (KeyIndex::default(), Revision::new(main, sub), Revision::new(main + 1, sub));
        index.put(b"k", put);
        index.delete(b"k", tombstone);
        assert_eq!(index.compact(main + 2, None, 9).dead, [(put, RowKind::Put), (tombstone, RowKind::Tombstone)]);
    }
}
