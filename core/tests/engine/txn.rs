//! Compares transactions with a reference interpreter that works on a full copy of the state, and checks that the
//! result is independent of the step size.

use detcd_core::apply::{ApplyRun, Outcome, Step};
use detcd_core::command::{
    Command, Compare, CompareOperand, CompareResult, CompareTarget, Op, PutRequest, RangeRequest, TxnRequest,
};
use detcd_core::ids::{LeaseId, Revision};
use detcd_core::mvcc::KeyValue;
use detcd_core::reply::{OpReply, Rejected, Reply};
use detcd_tests::apply::reference_txn::{Kv, changes, resolve_reply, run_reference_txn};
use proptest::prelude::*;

use crate::support::{any_budgets, any_txn};
use detcd_tests::apply::reference_kv::History;
use detcd_tests::apply::store::{Store, bytes, delete, put, range};

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, ..ProptestConfig::default() })]

    #[test]
    fn txn_replies_and_writes_match_reference(
        txns in prop::collection::vec(any_txn(), 1..10),
        compacted in -1..6i64,
        budgets in any_budgets(),
    ) {
        let (mut store, mut history) = (Store::default(), History::default());
        for txn in txns {
            store.compacted = compacted.min(store.current);
            history.compacted = store.compacted;
            let leases = store.leases.rows().map(|row| row.id).collect();
            let (expected_reply, expected_changes, state) = run_reference_txn(&history, &leases, &txn);
            let outcome = store.apply(Command::Txn(txn.clone()), &budgets);
            prop_assert_eq!(changes(&store, &outcome), expected_changes, "{:?}", txn);
            if !outcome.writes.is_empty() {
                history.states.push(state);
            }
            prop_assert_eq!(store.current, history.current());
            let actual_reply = outcome.reply.map(|reply| match reply {
                Reply::Txn(reply) => resolve_reply(&store, &reply, &budgets),
                reply => panic!("not a transaction reply: {reply:?}"),
            });
            prop_assert_eq!(actual_reply, expected_reply, "{:?}", txn);
            // Compare the store's full contents.
            let all = store.range(&range("\0", "\0")).expect("readable").kvs;
            prop_assert_eq!(all, history.states.last().expect("a state").values().cloned().collect::<Vec<_>>());
        }
    }

    #[test]
    fn txn_outcome_is_independent_of_step_size(
        txns in prop::collection::vec(any_txn(), 1..6),
        budgets in any_budgets(),
    ) {
        let mut store = Store::default();
        for txn in txns {
            let expected = store.outcome(Command::Txn(txn.clone()), &[usize::MAX]);
            prop_assert_eq!(&store.outcome(Command::Txn(txn.clone()), &budgets), &expected);
            prop_assert_eq!(&store.outcome(Command::Txn(txn), &[1]), &expected);
            store.apply_outcome(&expected);
        }
    }
}

fn txn(ops: Vec<Op>) -> Command {
    Command::Txn(TxnRequest { success: ops, ..TxnRequest::default() })
}

fn compare(result: CompareResult, key: &str, operand: CompareOperand) -> Compare {
    Compare { result, target: CompareTarget::Value, key: bytes(key), operand, range_end: bytes("") }
}

#[test]
fn put_then_delete_in_txn_removes_key_and_both_events_have_original_prev() {
    let mut store = Store::default();
    store.put("k", "old");
    let outcome = store.apply(txn(vec![Op::Put(put("k", "new")), Op::DeleteRange(delete("k", "\0"))]), &[1]);
    let old = Some(Revision::new(2, 0));
    let prevs: Vec<_> = outcome.events.iter().map(|event| (event.revision, event.prev)).collect();
    assert_eq!(prevs, [(Revision::new(3, 0), old), (Revision::new(3, 1), old)]);
    assert_eq!(store.range(&range("k", "")).expect("readable").kvs, []);
    let Ok(Reply::Txn(reply)) = outcome.reply else { panic!("expected a txn reply") };
    let OpReply::DeleteRange(deleted) = &reply.responses[1] else { panic!("a delete") };
    assert_eq!(deleted.prev, [Revision::new(3, 0)], "the reply has the row that the delete saw");
}

#[test]
fn delete_then_put_in_txn_starts_new_generation() {
    let mut store = Store::default();
    store.put("k", "1");
    store.put("k", "2");
    store.apply(txn(vec![Op::DeleteRange(delete("k", "\0")), Op::Put(put("k", "3"))]), &[usize::MAX]);
    let kv = KeyValue { key: bytes("k"), created: 4, modified: 4, version: 1, value: bytes("3"), lease: LeaseId(0) };
    assert_eq!(store.range(&range("k", "")).expect("readable").kvs, [kv]);
    assert_eq!(store.range(&RangeRequest { revision: 3, ..range("k", "") }).expect("readable").kvs[0].version, 2);
}

#[test]
fn rejected_txn_writes_nothing() {
    let mut store = Store::default();
    store.put("k", "v");
    let missing_lease = PutRequest { lease: LeaseId(9), ..put("z", "") };
    // The key exists before the transaction, but is deleted before the put that reuses its value.
    let keep = PutRequest { ignore_value: true, ..put("k", "") };
    for (ops, rejected) in [
        (vec![Op::Put(put("a", "")), Op::Put(missing_lease)], Rejected::LeaseNotFound),
        (vec![Op::DeleteRange(delete("a", "\0")), Op::Put(keep)], Rejected::KeyNotFound),
    ] {
        let outcome = store.outcome(txn(ops), &[1]);
        assert_eq!(outcome, Outcome { reply: Err(rejected), writes: vec![], events: vec![] });
    }
}

#[test]
fn missing_lease_takes_precedence_over_missing_key() {
    let put = PutRequest { lease: LeaseId(9), ignore_value: true, ..put("k", "") };
    let mut store = Store::default();
    assert_eq!(store.outcome(Command::Put(put.clone()), &[1]).reply, Err(Rejected::LeaseNotFound));
    assert_eq!(store.apply(txn(vec![Op::Put(put)]), &[1]).reply, Err(Rejected::LeaseNotFound));
}

#[test]
fn value_compare_on_missing_key_always_fails() {
    let store = Store::default();
    for result in (0..4).map(CompareResult::from_number).chain([CompareResult::Unknown(9)]) {
        let request = TxnRequest {
            compare: vec![compare(result, "k", CompareOperand::Value(bytes("")))],
            ..TxnRequest::default()
        };
        let Ok(Reply::Txn(reply)) = store.outcome(Command::Txn(request), &[1]).reply else { panic!("no txn reply") };
        assert!(!reply.succeeded, "{result:?}");
        assert_eq!(reply.revision, 1);
    }
}

#[test]
fn range_in_txn_sees_only_earlier_writes() {
    let mut store = Store::default();
    let read = || Op::Range(range("a", "\0"));
    let write = |key| Op::Put(put(key, ""));
    let outcome = store.apply(txn(vec![read(), write("a"), read(), write("b"), read()]), &[usize::MAX]);
    let Ok(Reply::Txn(reply)) = outcome.reply else { panic!("expected a txn reply") };
    let Kv::Txn { responses, .. } = resolve_reply(&store, &reply, &[1]) else { panic!("a transaction") };
    let counts: Vec<(i64, i64)> = responses
        .iter()
        .filter_map(|response| if let Kv::Range(reply) = response { Some((reply.count, reply.revision)) } else { None })
        .collect();
    assert_eq!(counts, [(0, 1), (1, 2), (2, 2)]);
}

fn puts(count: usize) -> impl Iterator<Item = Op> {
    (0..count).map(|number| Op::Put(put(&format!("k{number:04}"), "")))
}

/// Beyond 4,096 changes, tombstones are written as a run.
#[test]
fn write_after_a_large_delete_gets_the_next_sub_revision() {
    let mut store = Store::default();
    store.apply(txn(puts(5_000).collect()), &[usize::MAX]);
    store.apply(txn(vec![Op::DeleteRange(delete("k", "l")), Op::Put(put("z", ""))]), &[usize::MAX]);
    let written = store.index.get(b"z", Revision::end_of(3)).expect("the put was applied");
    assert_eq!(written.modified, Revision::new(3, 5_000));
}

#[test]
fn keys_that_the_txn_has_written_count_towards_the_budget_of_a_step() {
    let store = Store::default();
    let steps = |start| {
        let deletes = std::iter::repeat_n(Op::DeleteRange(delete(start, "z")), 20);
        let mut run = ApplyRun::begin(txn(puts(100).chain(deletes).collect()));
        (1..).find(|_| !matches!(run.advance(&store, 100), Ok(Step::More))).expect("the transaction ends")
    };
    let (over_own_keys, elsewhere) = (steps("k"), steps("l"));
    assert!(elsewhere + 15 < over_own_keys, "{elsewhere} and {over_own_keys} steps");
}
