//! Tests request validation and its etcd-compatible check order, and compares duplicate key detection with a reference
//! implementation.

use std::collections::BTreeSet;

use bytes::Bytes;
use detcd_core::command::{Compare, DeleteRangeRequest, Op, PutRequest, TxnRequest};
use detcd_core::ids::LeaseId;
use detcd_core::mvcc::validate;
use detcd_core::reply::Rejected;
use proptest::prelude::*;

use crate::support::any_txn;
use detcd_tests::apply::store::{bytes, delete, put, range};

/// The keys put and the intervals deleted.
type WriteSet = (BTreeSet<Bytes>, Vec<(Bytes, Bytes)>);

/// Reference implementation: the keys that a list of operations would put, and the intervals that it would delete.
fn reference_write_set(ops: &[Op]) -> Result<WriteSet, Rejected> {
    let covers = |dels: &[(Bytes, Bytes)], key: &Bytes| dels.iter().any(|(first, end)| first <= key && key < end);
    let (mut puts, mut dels) = (BTreeSet::new(), Vec::new());
    for op in ops {
        if let Op::DeleteRange(DeleteRangeRequest { key, range_end, .. }) = op {
            let point = [key.as_ref(), b"\0"].concat().into();
            dels.push((key.clone(), if range_end.is_empty() { point } else { range_end.clone() }));
        }
    }
    for op in ops {
        let Op::Txn(inner) = op else { continue };
        let (then_puts, then_dels) = reference_write_set(&inner.success)?;
        let (else_puts, else_dels) = reference_write_set(&inner.failure)?;
        if then_puts.iter().chain(&else_puts).any(|key| puts.contains(key) || covers(&dels, key)) {
            return Err(Rejected::DuplicateKey);
        }
        puts.extend(then_puts);
        puts.extend(else_puts);
        dels.extend(then_dels);
        dels.extend(else_dels);
    }
    for op in ops {
        let Op::Put(PutRequest { key, .. }) = op else { continue };
        if covers(&dels, key) || !puts.insert(key.clone()) {
            return Err(Rejected::DuplicateKey);
        }
    }
    Ok((puts, dels))
}

/// The same writes, with all other reasons for rejection removed.
fn plain(txn: TxnRequest) -> TxnRequest {
    let plain_op = |op| match op {
        Op::Put(put) => Op::Put(PutRequest { key: put.key, ..PutRequest::default() }),
        Op::Txn(inner) => Op::Txn(plain(inner)),
        op => op,
    };
    let plain_ops = |ops: Vec<Op>| ops.into_iter().map(plain_op).collect();
    TxnRequest { compare: txn.compare, success: plain_ops(txn.success), failure: plain_ops(txn.failure) }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, ..ProptestConfig::default() })]

    #[test]
    fn duplicate_key_check_matches_reference(txn in any_txn().prop_map(plain)) {
        let expected = reference_write_set(&txn.success).and_then(|_| reference_write_set(&txn.failure)).map(|_| ());
        prop_assert_eq!(validate::txn(&txn, 128), expected);
    }
}

fn success(ops: Vec<Op>) -> TxnRequest {
    TxnRequest { success: ops, ..TxnRequest::default() }
}

fn failure(ops: Vec<Op>) -> TxnRequest {
    TxnRequest { failure: ops, ..TxnRequest::default() }
}

#[test]
fn invalid_puts_and_deletes_are_rejected() {
    assert_eq!(validate::put(&put("", "v")), Err(Rejected::EmptyKey));
    let value = PutRequest { ignore_value: true, ignore_lease: true, lease: LeaseId(1), ..put("k", "v") };
    assert_eq!(validate::put(&value), Err(Rejected::ValueProvided));
    let lease = PutRequest { value: bytes(""), ..value };
    assert_eq!(validate::put(&lease), Err(Rejected::LeaseProvided));
    assert_eq!(validate::put(&PutRequest { lease: LeaseId(0), ..lease }), Ok(()));
    assert_eq!(validate::delete_range(&delete("", "\0")), Err(Rejected::EmptyKey));
    assert_eq!(validate::delete_range(&delete("a", "\0")), Ok(()));
}

#[test]
fn txn_is_validated_outside_in_and_in_both_branches() {
    let keyless = Compare::default();
    let ops = |n| vec![Op::Put(put("", "")); n];
    for (txn, ops_max, expected) in [
        (TxnRequest { compare: vec![keyless.clone(); 3], success: ops(1), failure: vec![] }, 2, Rejected::TooManyOps),
        (
            TxnRequest { compare: vec![keyless.clone()], success: vec![Op::Empty], failure: vec![] },
            2,
            Rejected::EmptyKey,
        ),
        (TxnRequest { compare: vec![], success: vec![Op::Empty], failure: ops(1) }, 2, Rejected::KeyNotFound),
        (failure(vec![Op::Range(range("", ""))]), 2, Rejected::EmptyKey),
        (failure(vec![Op::DeleteRange(delete("", ""))]), 2, Rejected::EmptyKey),
        // A nested transaction gets the limit minus the outer one's longest list, which leaves nothing here.
        (
            success(vec![Op::Txn(success(vec![Op::Put(put("k", ""))])), Op::Range(range("k", ""))]),
            2,
            Rejected::TooManyOps,
        ),
        // Every operation is validated before keys are checked for duplicates.
        (success(vec![Op::Put(put("k", "")), Op::Put(put("k", "")), Op::Empty]), 9, Rejected::KeyNotFound),
        (failure(vec![Op::Put(put("k", "")), Op::Put(put("k", ""))]), 9, Rejected::DuplicateKey),
    ] {
        assert_eq!(validate::txn(&txn, ops_max), Err(expected), "{txn:?}");
    }
    let inner = success(vec![Op::Put(put("k", ""))]);
    assert_eq!(validate::txn(&success(vec![Op::Txn(inner)]), 2), Ok(()));
}

#[test]
fn conflicting_writes_in_txn_are_rejected() {
    let put_k = || Op::Put(put("k", ""));
    let del = |first, end| Op::DeleteRange(delete(first, end));
    let both = TxnRequest { success: vec![put_k()], failure: vec![put_k()], ..TxnRequest::default() };
    for (ops, expected) in [
        (vec![Op::Txn(both.clone())], Ok(())),
        (vec![Op::Txn(both.clone()), Op::Txn(both)], Err(Rejected::DuplicateKey)),
        (vec![put_k(), del("k", "")], Err(Rejected::DuplicateKey)),
        (vec![del("a", "k"), put_k(), del("k\0", "z")], Ok(())),
        (vec![del("a", "c"), del("b", "l"), put_k()], Err(Rejected::DuplicateKey)),
        // An open-ended delete is treated as an inverted interval.
        (vec![del("a", "\0"), put_k()], Ok(())),
        (vec![del("k", "\0"), put_k()], Ok(())),
        // A nested transaction's delete conflicts with puts of later ones, not of earlier ones.
        (vec![Op::Txn(success(vec![put_k()])), Op::Txn(success(vec![del("k", "")]))], Ok(())),
        (vec![Op::Txn(success(vec![del("k", "")])), Op::Txn(success(vec![put_k()]))], Err(Rejected::DuplicateKey)),
        (vec![Op::Txn(failure(vec![del("k", "")])), put_k()], Err(Rejected::DuplicateKey)),
        (vec![Op::Range(range("k", "")), put_k(), Op::Range(range("a", "\0"))], Ok(())),
    ] {
        assert_eq!(validate::txn(&success(ops.clone()), 128), expected, "{ops:?}");
    }
}

/// A pairwise check would not finish this test.
#[test]
fn hostile_txn_is_validated_in_near_linear_time() {
    let key = |i: u32| format!("{i:08}");
    let deletes = (0..60_000).map(|i| Op::DeleteRange(delete(&key(2 * i), "")));
    let puts = (0..60_000).map(|i| Op::Put(put(&key(2 * i + 1), "")));
    let mut ops: Vec<Op> = deletes.chain(puts).collect();
    assert_eq!(validate::txn(&success(ops.clone()), usize::MAX), Ok(()));
    ops.push(Op::Put(put(&key(60_000), "")));
    assert_eq!(validate::txn(&success(ops), usize::MAX), Err(Rejected::DuplicateKey));
}

#[test]
fn txn_is_classified_as_read_only_and_serializable() {
    let serializable_range = Op::Range(detcd_core::command::RangeRequest { serializable: true, ..range("k", "") });
    let linearizable_range = Op::Range(range("k", ""));
    let classify = |ops: Vec<Op>| (failure(ops.clone()).is_read_only(), success(ops).is_serializable());
    assert_eq!(classify(vec![]), (true, true));
    assert_eq!(classify(vec![serializable_range.clone()]), (true, true));
    assert_eq!(classify(vec![serializable_range.clone(), linearizable_range]), (true, false));
    assert_eq!(classify(vec![serializable_range, Op::Txn(TxnRequest::default())]), (false, false));
}
