//! Compares range and stream reads with a reference implementation that filters, sorts and truncates a full copy of
//! each state.

use detcd_core::command::{Command, Op, PutRequest, RangeRequest, SortOrder, SortTarget, TxnRequest};
use detcd_core::ids::LeaseId;
use detcd_core::mvcc::range::STEP_BYTES;
use detcd_core::mvcc::{KeyValue, Progress, RangeReply, ReadPoint, StreamRead, validate};
use detcd_core::reply::Rejected;
use proptest::prelude::*;

use crate::support::{any_budgets, any_range, any_txn};
use detcd_tests::apply::reference_kv::{self, History, State};
use detcd_tests::apply::store::{Store, bytes, put, range};

/// A store with some history, and a full copy of each of its states.
fn build(transactions: Vec<TxnRequest>) -> (Store, History) {
    let (mut store, mut history) = (Store::default(), History::default());
    let seeds = ["bb", "a", "c", "\0", "ba"].map(|key| Op::Put(PutRequest { lease: LeaseId(1), ..put(key, key) }));
    let seed = TxnRequest { success: seeds.into(), ..TxnRequest::default() };
    for request in [seed].into_iter().chain(transactions) {
        store.apply(Command::Txn(request), &[usize::MAX]);
        if history.current() < store.current {
            history.states.push(state(&store));
        }
    }
    (store, history)
}

/// All live keys, read directly from the rows.
fn state(store: &Store) -> State {
    let mut state = State::new();
    for kv in store.rows.values() {
        // The index decides whether a row is its key's current one.
        let metadata = store.index.get(&kv.key, detcd_core::ids::Revision::end_of(store.current));
        if metadata.is_some_and(|metadata| store.rows[&metadata.modified] == *kv) {
            state.insert(kv.key.clone(), kv.clone());
        }
    }
    state
}

/// Reads a whole stream and merges its chunks as a client does.
fn stream(store: &Store, request: &RangeRequest, chunks: &[usize], budgets: &[usize]) -> Result<RangeReply, Rejected> {
    let mut read = StreamRead::new(request, &ReadPoint::now(store))?;
    let (mut chunks, mut budgets) =
        (detcd_tests::apply::store::Slices::new(chunks), detcd_tests::apply::store::Slices::new(budgets));
    let mut keys_max = chunks.step();
    let mut merged = RangeReply::default();
    loop {
        match read.advance(store, keys_max, budgets.step()).expect("all rows exist") {
            Progress::More => {}
            Progress::Rejected(rejected) => return Err(rejected),
            Progress::Done(chunk) => {
                assert!(chunk.kvs.len() <= keys_max);
                assert!(chunk.end.is_some() || !chunk.kvs.is_empty(), "only the last chunk may be empty");
                merged.kvs.extend(chunk.kvs);
                if let Some(end) = chunk.end {
                    (merged.revision, merged.more, merged.count) = (end.revision, end.more, end.count);
                    return Ok(merged);
                }
                keys_max = chunks.step();
            }
        }
    }
}

/// Range requests, most of which are valid for a stream.
fn any_stream() -> impl Strategy<Value = RangeRequest> {
    let limit = prop_oneof![2 => Just(0i64), 1 => Just(-1i64), 5 => 1..5i64];
    let accepted =
        (any_range(), limit, prop_oneof![4 => Just(0), 1 => 1..5i32]).prop_map(|(request, limit, target)| {
            RangeRequest {
                limit,
                revision: request.revision,
                keys_only: request.keys_only,
                count_only: request.count_only,
                sort_target: SortTarget::from_number(target),
                ..range_of(&request)
            }
        });
    prop_oneof![4 => accepted, 1 => any_range()]
}

/// The same key range without options.
fn range_of(request: &RangeRequest) -> RangeRequest {
    RangeRequest { key: request.key.clone(), range_end: request.range_end.clone(), ..RangeRequest::default() }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1500, ..ProptestConfig::default() })]

    #[test]
    fn range_matches_reference(
        transactions in prop::collection::vec(any_txn(), 0..7),
        requests in prop::collection::vec(any_range(), 8),
        compacted in prop_oneof![Just(-1i64), 0..8i64],
        budgets in any_budgets(),
    ) {
        let (mut store, mut history) = build(transactions);
        store.compacted = compacted.min(store.current);
        history.compacted = store.compacted;
        for request in requests {
            let point = ReadPoint::now(&store);
            prop_assert_eq!(store.range_at(&request, &point, &budgets), history.range(&request), "{:?}", request);
        }
    }

    #[test]
    fn stream_matches_range(
        transactions in prop::collection::vec(any_txn(), 0..7),
        request in any_stream(),
        chunks in any_budgets(),
        budgets in any_budgets(),
    ) {
        let (store, history) = build(transactions);
        let filters = [&request.min_mod_revision, &request.max_mod_revision, &request.min_create_revision];
        let is_key_order = request.sort_order == SortOrder::None
            || (request.sort_order == SortOrder::Ascend && request.sort_target == SortTarget::Key);
        let streamed = stream(&store, &request, &chunks, &budgets);
        let has_filter = filters.iter().any(|filter| **filter != 0) || request.max_create_revision != 0;
        if !is_key_order {
            prop_assert_eq!(streamed, Err(Rejected::StreamSort));
        } else if has_filter {
            prop_assert_eq!(streamed, Err(Rejected::StreamFilter));
        } else if request.sort_target != SortTarget::Key {
            prop_assert_eq!(streamed, Err(Rejected::StreamSort), "the service sorts these with a range read");
        } else {
            prop_assert_eq!(streamed, history.range(&request));
            let unlimited = RangeRequest { limit: 0, ..request };
            prop_assert_eq!(stream(&store, &unlimited, &[1000], &budgets), history.range(&unlimited));
        }
    }
}

/// A store with `n` keys whose values sort differently from the keys.
fn store_with_keys(n: u64) -> Store {
    let mut store = Store::default();
    for i in 0..n {
        store.put(&format!("key{:05}", i * 7919 % n), &format!("{:05}", i * 31 % 97));
    }
    store
}

#[test]
fn sorted_range_with_more_candidates_than_limit_matches_reference() {
    let store = store_with_keys(5000);
    let state = state(&store);
    for (target, order) in [(3, 2), (4, 1), (4, 2), (2, 0), (1, 2), (0, 2)] {
        for limit in [1, 10, 700, 4999, 5000] {
            let request = RangeRequest {
                limit,
                sort_target: SortTarget::from_number(target),
                sort_order: SortOrder::from_number(order),
                min_mod_revision: 100,
                ..range("key", "\0")
            };
            let reply = store.range_at(&request, &ReadPoint::now(&store), &[333]);
            assert_eq!(reply, Ok(reference_kv::range(&state, &request, store.current)), "{request:?}");
        }
    }
}

#[test]
fn limit_without_sort_order_applies_after_sorting() {
    let mut store = Store::default();
    for (key, value) in [("a", "3"), ("b", "2"), ("c", "1"), ("d", "0")] {
        store.put(key, value);
    }
    let request = RangeRequest { limit: 2, sort_target: SortTarget::Value, ..range("a", "\0") };
    let reply = store.range(&request).expect("readable");
    let keys: Vec<&[u8]> = reply.kvs.iter().map(|kv| kv.key.as_ref()).collect();
    assert_eq!((keys, reply.more, reply.count), (vec![&b"d"[..], b"c"], true, 4));
}

#[test]
fn compaction_past_read_revision_fails_read() {
    let mut store = store_with_keys(20);
    let request = RangeRequest { revision: 10, ..range("key", "\0") };
    let point = ReadPoint::now(&store);
    let mut read = detcd_core::mvcc::RangeRead::new(&request, &point).expect("not compacted yet");
    let mut stream = StreamRead::new(&request, &point).expect("not compacted yet");
    assert_eq!(read.advance(&store, 3), Ok(Progress::More));
    store.compacted = 10;
    assert_eq!(read.advance(&store, 3), Ok(Progress::More), "the compacted revision itself stays readable");
    assert_eq!(stream.advance(&store, 2, 1), Ok(Progress::More));
    store.compacted = 11;
    store.rows.clear(); // missing rows are then not a fault
    assert_eq!(read.advance(&store, 300), Ok(Progress::Rejected(Rejected::Compacted)));
    assert_eq!(stream.advance(&store, 2, 300), Ok(Progress::Rejected(Rejected::Compacted)));
}

#[test]
fn reading_rows_costs_more_budget_than_keys_only() {
    let store = store_with_keys(400);
    let steps = |request: &RangeRequest| {
        let mut read = detcd_core::mvcc::RangeRead::new(request, &ReadPoint::now(&store)).expect("readable");
        (1..).find(|_| read.advance(&store, 100) != Ok(Progress::More)).expect("the read completes")
    };
    assert_eq!(steps(&RangeRequest { keys_only: true, ..range("key", "\0") }), 4);
    assert_eq!(steps(&range("key", "\0")), 400_usize.div_ceil(13));
    // All keys are sorted, a few per step, before the first becomes a result.
    let sorted = RangeRequest { sort_order: SortOrder::Descend, ..range("key", "\0") };
    assert_eq!(steps(&sorted), 400 / 25 + 400_usize.div_ceil(13));
    let by_value = RangeRequest { sort_target: SortTarget::Value, limit: 1, ..sorted };
    assert_eq!(steps(&by_value), 400_usize.div_ceil(9));
}

/// The results taken after each step, and the final reply.
fn read_in_steps(store: &Store, request: &RangeRequest, budget: usize) -> (Vec<Vec<KeyValue>>, RangeReply) {
    let mut read = detcd_core::mvcc::RangeRead::new(request, &ReadPoint::now(store)).expect("readable");
    let mut partial_results = Vec::new();
    loop {
        match read.advance(store, budget).expect("all rows exist") {
            Progress::More => partial_results.push(read.take_results()),
            Progress::Done(reply) => return (partial_results, reply),
            Progress::Rejected(reason) => panic!("{reason:?}"),
        }
    }
}

/// Twelve keys with values so large that two fill a step.
fn large_values() -> Store {
    let mut store = Store::default();
    for i in 0..12 {
        store.put(&format!("key{i:02}"), &format!("{:02}", i * 5 % 12).repeat(STEP_BYTES / 4));
    }
    store
}

#[test]
fn large_values_end_step_early_without_losing_results() {
    let store = large_values();
    let orders = [
        (SortTarget::Key, SortOrder::None),
        (SortTarget::Mod, SortOrder::Descend),
        (SortTarget::Value, SortOrder::Ascend),
    ];
    for (sort_target, sort_order) in orders {
        for limit in [0, 1, 2, 5, 12] {
            let request = RangeRequest { sort_target, sort_order, limit, ..range("key", "\0") };
            let (partial_results, mut reply) = read_in_steps(&store, &request, 1000);
            assert!(partial_results.iter().chain([&reply.kvs]).all(|kvs| kvs.len() <= 2), "{request:?}");
            reply.kvs.splice(..0, partial_results.concat());
            assert!(reply == reference_kv::range(&state(&store), &request, store.current), "{request:?}");
        }
    }
}

#[test]
fn candidate_values_count_as_held_bytes() {
    let store = large_values();
    let (sort_target, sort_order) = (SortTarget::Value, SortOrder::Ascend);
    let request = RangeRequest { sort_target, sort_order, limit: 3, keys_only: true, ..range("key", "\0") };
    let mut read = detcd_core::mvcc::RangeRead::new(&request, &ReadPoint::now(&store)).expect("readable");
    let mut values = Vec::new();
    while read.advance(&store, 1000) == Ok(Progress::More) {
        values.push(read.held_bytes() / (STEP_BYTES / 2));
    }
    assert_eq!((values, read.held_bytes()), (vec![2, 3, 3, 3, 3, 3, 1], 3 * "key00".len()));
}

#[test]
fn partial_results_and_reply_form_full_result() {
    let store = store_with_keys(400);
    for (sort_order, limit) in [(SortOrder::None, 0), (SortOrder::None, 150), (SortOrder::Descend, 150)] {
        let request = RangeRequest { sort_order, limit, ..range("key", "\0") };
        let (partial_results, mut reply) = read_in_steps(&store, &request, 100);
        assert!(reply.kvs.len() <= 13, "the reply holds only the last step's results");
        reply.kvs.splice(..0, partial_results.concat());
        assert_eq!(Ok(reply), store.range(&request));
    }
}

#[test]
fn missing_row_is_a_fault() {
    let mut store = store_with_keys(3);
    let at = *store.rows.keys().next().expect("a row");
    store.rows.remove(&at);
    let mut read = detcd_core::mvcc::RangeRead::new(&range("key", "\0"), &ReadPoint::now(&store)).expect("readable");
    assert_eq!(read.advance(&store, 300), Err(detcd_tests::apply::store::MissingRow(at)));
}

#[test]
fn unknown_sort_options_are_rejected() {
    let order = RangeRequest { sort_order: SortOrder::from_number(3), ..range("k", "") };
    let target = RangeRequest { sort_target: SortTarget::from_number(-1), ..range("k", "") };
    for request in [order, target] {
        assert_eq!(validate::range(&request), Err(Rejected::InvalidSortOption));
        assert_eq!(Store::default().range(&request), Err(Rejected::InvalidSortOption));
    }
    assert_eq!(validate::range(&RangeRequest { key: bytes(""), ..range("k", "") }), Err(Rejected::EmptyKey));
}
