//! Compares the hash's row filter with a reference implementation that builds the set of retained rows.

use std::collections::BTreeSet;

use detcd_core::command::{Command, DeleteRangeRequest, Op, PutRequest, TxnRequest};
use detcd_core::ids::Revision;
use detcd_core::mvcc::hash::{HashRule, HashStart, RowKind};
use detcd_core::mvcc::{View, validate};
use detcd_core::reply::Rejected;
use proptest::prelude::*;

use crate::support::{any_budgets, any_txn};
use detcd_tests::apply::store::{Store, bytes};

/// All rows, as revision, key and kind.
type Rows = Vec<(Revision, bytes::Bytes, RowKind)>;

fn rule(store: &Store, requested: i64, budgets: &[usize]) -> Result<HashRule, Rejected> {
    let mut start = HashStart::new(requested, store.current, store.compacted)?;
    let mut budgets = detcd_tests::apply::store::Slices::new(budgets);
    loop {
        if let Some(rule) = start.advance(store, budgets.step()) {
            return Ok(rule);
        }
    }
}

fn included_rows(store: &Store, rows: &Rows, rule: HashRule) -> Vec<Revision> {
    let is_included = |(at, key, kind): &&(Revision, bytes::Bytes, RowKind)| {
        rule.includes(*at, *kind).unwrap_or_else(|| rule.is_newest(store, key, *at))
    };
    rows.iter().filter(is_included).map(|row| row.0).collect()
}

/// The rows that survive a compaction, except tombstones at the compact revision, which no hash includes.
fn compact_rows(rows: &Rows, compacted: i64) -> Rows {
    let newest =
        |key: &bytes::Bytes| rows.iter().filter(|row| row.1 == *key && row.0.main <= compacted).max_by_key(|row| row.0);
    let survives = |row: &&(Revision, bytes::Bytes, RowKind)| {
        compacted < row.0.main || row.2 == RowKind::Put && newest(&row.1).is_some_and(|newest| newest.0 == row.0)
    };
    rows.iter().filter(survives).cloned().collect()
}

/// Reference implementation: builds the set of retained rows, then filters in one pass.
fn reference_included_rows(rows: &Rows, revision: i64, compacted: i64) -> Vec<Revision> {
    let mut keep = BTreeSet::new();
    for (_, key, _) in rows {
        let newest = rows.iter().filter(|row| row.1 == key && row.0.main <= revision).max_by_key(|row| row.0);
        let is_deleted_at_revision =
            rows.iter().any(|row| row.1 == key && row.0.main == revision && row.2 == RowKind::Tombstone);
        if let Some((at, _, RowKind::Put)) = newest
            && !is_deleted_at_revision
        {
            keep.insert(*at);
        }
    }
    let mut included = Vec::new();
    for (at, _, kind) in rows {
        let is_compacted = at.main <= compacted && !keep.is_empty() && !keep.contains(at);
        let boundary = at.main == compacted && *kind == RowKind::Tombstone;
        if at.main <= revision && !is_compacted && !boundary {
            included.push(*at);
        }
    }
    included
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, ..ProptestConfig::default() })]

    #[test]
    fn hash_includes_same_rows_as_reference(
        txns in prop::collection::vec(any_txn(), 1..10),
        compacted in prop_oneof![1 => Just(-1i64), 4 => 0..9i64],
        requested in -2..11i64,
        budgets in any_budgets(),
    ) {
        let (mut store, mut rows) = (Store::default(), Rows::new());
        // Validation rejects a transaction that puts a key twice, so etcd never hashes one.
        for txn in txns.into_iter().filter(|txn| validate::txn(txn, usize::MAX).is_ok()) {
            for write in store.apply(Command::Txn(txn), &[usize::MAX]).writes {
                match write {
                    detcd_core::apply::Write::Row { revision, kv } => rows.push((revision, kv.key, RowKind::Put)),
                    detcd_core::apply::Write::Tombstone { revision, key } => {
                        rows.push((revision, key, RowKind::Tombstone));
                    }
                    other => panic!("not a key write: {other:?}"),
                }
            }
        }
        store.compacted = compacted.min(store.current);
        let surviving = compact_rows(&rows, store.compacted);
        let revision = if requested == 0 { store.current() } else { requested };
        let expected = if requested > 0 && requested < store.compacted {
            Err(Rejected::Compacted)
        } else if requested > store.current {
            Err(Rejected::FutureRevision)
        } else {
            Ok(reference_included_rows(&surviving, revision, store.compacted))
        };
        prop_assert_eq!(rule(&store, requested, &budgets).map(|rule| included_rows(&store, &rows, rule)), expected);
    }
}

#[test]
fn live_key_search_over_deleted_keys_is_incremental() {
    let mut store = Store::default();
    for i in 0..100 {
        store.put(&format!("{i:03}"), "");
    }
    store.delete("000", "099");
    let mut start = HashStart::new(0, store.current, store.compacted).expect("the current revision is valid");
    assert!(start.advance(&store, 60).is_none());
    let rule = start.advance(&store, 60).expect("the live key is within the budget");
    store.compacted = store.current;
    assert_eq!((rule.revision(), rule.compacted()), (102, -1));
    assert!(rule.is_newest(&store, &bytes("099"), Revision::new(101, 0)));
    assert!(!rule.is_newest(&store, &bytes("098"), Revision::new(100, 0)));
}

/// Regression test for seeds 1200 and 1364 of the differential test against etcd.
#[test]
fn key_deleted_and_recreated_in_one_revision_counts_as_deleted() {
    for (put_again, is_included) in [("a", true), ("new", false)] {
        let mut store = Store::default();
        store.put("a", "");
        store.compacted = store.current;
        let all = DeleteRangeRequest { key: bytes("\0"), range_end: bytes("\0"), prev_kv: false };
        let success = vec![Op::DeleteRange(all), Op::Put(PutRequest { key: bytes(put_again), ..Default::default() })];
        store.apply(Command::Txn(TxnRequest { success, ..Default::default() }), &[usize::MAX]);
        assert_eq!(
            rule(&store, 3, &[1]).unwrap().is_newest(&store, b"a", Revision::new(2, 0)),
            is_included,
            "{put_again}"
        );
    }
}
