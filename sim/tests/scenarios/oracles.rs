//! Checks that each oracle accepts a small valid history and rejects one with a single defect.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::ids::{LeaseId, MemberId, Revision};
use detcd_core::mvcc::KeyValue;
use detcd_io::store::buckets::{RevisionKey, encode_key_value, encode_tombstone};
use detcd_proto::{etcdserverpb as pb, mvccpb};
use detcd_sim::check::compactions::Compactions;
use detcd_sim::check::quiet_period::QuietPeriod;
use detcd_sim::check::request_rules::REQUEST_BYTES_MAX;
use detcd_sim::check::rows::Rows;
use detcd_sim::check::{Invariant, Violation, durability, latency, linear, progress};
use detcd_sim::record::leases::{LeaseAction, LeaseHistory, LeaseOperation, LeaseOutcome};
use detcd_sim::record::{History, KvRequest, KvResponse, Operation, Outcome, WatchRecorder, WatcherHistory};
use detcd_sim::scenario::options::{Kind, Options};

type Table = BTreeMap<Bytes, Bytes>;

/// A store in which `a` is written at revisions 2 and 3, and deleted at 4.
fn table() -> Table {
    table_with_leases(LeaseId(0), LeaseId(0))
}

/// Like `table`, with the two versions attached to these leases.
fn table_with_leases(first: LeaseId, second: LeaseId) -> Table {
    let mut table = Table::new();
    for (main, version, value, lease) in [(2, 1, "x", first), (3, 2, "y", second)] {
        let kv = KeyValue {
            key: Bytes::from_static(b"a"),
            created: 2,
            modified: main,
            version,
            value: Bytes::from_static(value.as_bytes()),
            lease,
        };
        let mut bytes = Vec::new();
        encode_key_value(&kv, &mut bytes);
        table.insert(Bytes::copy_from_slice(RevisionKey::put(Revision::new(main, 0)).as_slice()), bytes.into());
    }
    let mut bytes = Vec::new();
    encode_tombstone(b"a", &mut bytes);
    table.insert(Bytes::copy_from_slice(RevisionKey::tombstone(Revision::new(4, 0)).as_slice()), bytes.into());
    table
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, cluster_id: 1, member_id: 2, raft_term: 3 })
}

fn kv(modified: i64, version: i64, value: &'static str) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: Bytes::from_static(b"a"),
        create_revision: 2,
        mod_revision: modified,
        version,
        value: Bytes::from_static(value.as_bytes()),
        lease: 0,
    }
}

fn put(value: &'static str, revision: i64) -> (KvRequest, Outcome) {
    let (key, value) = (Bytes::from_static(b"a"), Bytes::from_static(value.as_bytes()));
    let request = pb::PutRequest { key, value, ..pb::PutRequest::default() };
    let response = pb::PutResponse { header: header(revision), prev_kv: None };
    (KvRequest::Put(request), Outcome::Success(KvResponse::Put(response)))
}

fn range(revision: i64, kvs: Vec<mvccpb::KeyValue>) -> (KvRequest, Outcome) {
    let request = pb::RangeRequest { key: Bytes::from_static(b"a"), ..pb::RangeRequest::default() };
    let count = kvs.len() as i64;
    let response = pb::RangeResponse { header: header(revision), kvs, more: false, count };
    (KvRequest::Range(request), Outcome::Success(KvResponse::Range(response)))
}

fn delete(revision: i64) -> (KvRequest, Outcome) {
    let request = pb::DeleteRangeRequest { key: Bytes::from_static(b"a"), ..pb::DeleteRangeRequest::default() };
    let response = pb::DeleteRangeResponse { header: header(revision), deleted: 1, prev_kvs: Vec::new() };
    (KvRequest::Delete(request), Outcome::Success(KvResponse::Delete(response)))
}

/// Builds a history of sequential, non-overlapping operations.
fn build_history(operations: Vec<(KvRequest, Outcome)>) -> History {
    let mut history = History::default();
    for ((request, outcome), index) in operations.into_iter().zip(0..) {
        history.operations.push(Operation::for_test(request, index * 2 + 1, index * 2 + 2, outcome));
    }
    history
}

fn valid_operations() -> Vec<(KvRequest, Outcome)> {
    vec![
        put("x", 2),
        range(2, vec![kv(2, 1, "x")]),
        put("y", 3),
        range(3, vec![kv(3, 2, "y")]),
        delete(4),
        range(4, vec![]),
    ]
}

fn check_single(operations: Vec<(KvRequest, Outcome)>, table: &Table) -> Result<(), Violation> {
    check_cluster(1, operations, table)
}

fn check_cluster(members: usize, operations: Vec<(KvRequest, Outcome)>, table: &Table) -> Result<(), Violation> {
    let history = build_history(operations);
    let rows = Rows::read(table)?;
    durability::check(&history, &rows)?;
    linear::check(&history, &rows, &Compactions::from_history(&history), members)
}

fn violated_invariant(operations: Vec<(KvRequest, Outcome)>, table: &Table) -> Option<Invariant> {
    check_single(operations, table).err().map(|violation| violation.invariant)
}

#[test]
fn valid_history_passes() {
    assert_eq!(check_single(valid_operations(), &table()), Ok(()));
}

#[test]
fn lost_write_violates_durability() {
    let mut table = table();
    table.pop_last();
    assert_eq!(violated_invariant(valid_operations(), &table), Some(Invariant::Durability), "the delete is lost");
    table.pop_last();
    assert_eq!(
        violated_invariant(valid_operations()[..3].to_vec(), &table),
        Some(Invariant::Durability),
        "the second put is lost"
    );
    table.pop_first();
    assert_eq!(violated_invariant(Vec::new(), &table), None, "an empty history fits an empty store");
}

#[test]
fn conflicting_values_at_one_revision_violate_durability() {
    let mut operations = valid_operations();
    operations[1] = range(2, vec![kv(2, 1, "another")]);
    assert_eq!(violated_invariant(operations, &table()), Some(Invariant::Durability));
    let mut operations = valid_operations();
    operations[0] = put("another", 2);
    assert_eq!(violated_invariant(operations, &table()), Some(Invariant::Durability));
}

#[test]
fn stale_read_violates_linearizability() {
    let mut operations = valid_operations();
    operations[3] = range(2, vec![kv(2, 1, "x")]);
    assert_eq!(violated_invariant(operations.clone(), &table()), Some(Invariant::Linear));
    let (KvRequest::Range(request), outcome) = operations[3].clone() else { unreachable!() };
    operations[3] = (KvRequest::Range(pb::RangeRequest { serializable: true, ..request }), outcome);
    assert_eq!(violated_invariant(operations, &table()), Some(Invariant::Linear));
}

#[test]
fn serializable_reads_are_monotonic_per_member_incarnation() {
    let mut operations = valid_operations();
    let (KvRequest::Range(request), _) = operations[3].clone() else { unreachable!() };
    let (_, outcome) = range(2, vec![kv(2, 1, "x")]);
    operations[3] = (KvRequest::Range(pb::RangeRequest { serializable: true, ..request }), outcome);
    let rows = Rows::read(&table()).expect("the table is valid");
    let passes = |history: &History| linear::check(history, &rows, &Compactions::from_history(history), 3).is_ok();
    let mut history = build_history(operations);
    assert!(!passes(&history), "the same member served the write at revision 3");
    history.operations[3].member_index = 1;
    assert!(passes(&history), "another member may lag");
    history.operations[1].member_index = 1;
    assert!(passes(&history), "that member has returned only revision 2");
    history.operations[2].member_index = 1;
    assert!(!passes(&history), "that member has already returned revision 3");
    history.begin_incarnation(1, 6);
    assert!(passes(&history), "the member restarted, so its revision may go back");
    history.begin_incarnation(1, 7);
    assert!(passes(&history), "either incarnation may have served the read");
}

#[test]
fn wrong_response_field_violates_linearizability() {
    let mut operations = valid_operations();
    if let Outcome::Success(KvResponse::Range(response)) = &mut operations[1].1 {
        response.count = 2;
    }
    assert_eq!(violated_invariant(operations, &table()), Some(Invariant::Linear));
    let mut operations = valid_operations();
    operations[5] = range(4, vec![kv(3, 2, "y")]);
    assert_eq!(violated_invariant(operations, &table()), Some(Invariant::Linear), "the key was deleted at 4");
}

#[test]
fn unrequested_write_violates_linearizability() {
    let mut operations = valid_operations();
    operations.remove(2);
    assert_eq!(violated_invariant(operations.clone(), &table()), Some(Invariant::Linear));
    // A request with an unknown outcome can account for the write.
    let (client_request, _) = put("y", 3);
    operations.insert(0, (client_request.clone(), Outcome::Uncertain("given up".to_owned())));
    assert_eq!(violated_invariant(operations.clone(), &table()), None);
    // It cannot if it was invoked after a client had already observed the revision.
    operations.remove(0);
    operations.push((client_request, Outcome::Uncertain("given up".to_owned())));
    assert_eq!(violated_invariant(operations, &table()), Some(Invariant::Linear));
}

#[test]
fn decreasing_write_revisions_violate_linearizability() {
    let operations = vec![put("y", 3), put("x", 2), delete(4)];
    assert_eq!(violated_invariant(operations, &table()), Some(Invariant::Linear));
}

/// Returns a request that the server must reject, and the expected error message.
fn invalid_request() -> (KvRequest, &'static str) {
    let (KvRequest::Put(put), _) = put("z", 0) else { unreachable!() };
    let request = pb::request_op::Request::RequestPut(put);
    let success = vec![pb::RequestOp { request: Some(request) }; 2];
    let text = "etcdserver: duplicate key given in txn request";
    (KvRequest::Txn(pb::TxnRequest { success, ..pb::TxnRequest::default() }), text)
}

#[test]
fn invalid_request_must_be_rejected_with_the_right_error() {
    let (client_request, text) = invalid_request();
    let rejected = |text: &str| Outcome::Rejected(tonic::Code::InvalidArgument, text.to_owned());
    let with_outcome = |outcome: Outcome| {
        let mut operations = valid_operations();
        operations.push((client_request.clone(), outcome));
        operations
    };
    assert_eq!(violated_invariant(with_outcome(rejected(text)), &table()), None);
    assert_eq!(
        violated_invariant(with_outcome(rejected("etcdserver: key is not provided")), &table()),
        Some(Invariant::Linear)
    );
    let (KvRequest::Put(keep_lease), _) = put("", 0) else { unreachable!() };
    let keep_lease = KvRequest::Put(pb::PutRequest { ignore_lease: true, lease: 1, ..keep_lease });
    for (text, expected) in [("lease is provided", None), ("requested lease not found", Some(Invariant::Linear))] {
        let mut operations = valid_operations();
        operations.push((keep_lease.clone(), rejected(&format!("etcdserver: {text}"))));
        assert_eq!(violated_invariant(operations, &table()), expected, "{text}");
    }
    // If the txn is executed anyway, the second of the two puts is the visible one.
    let put = pb::response_op::Response::ResponsePut(pb::PutResponse { header: header(5), prev_kv: None });
    let responses = vec![pb::ResponseOp { response: Some(put) }; 2];
    let response = pb::TxnResponse { header: header(5), succeeded: true, responses };
    assert_eq!(
        violated_invariant(with_outcome(Outcome::Success(KvResponse::Txn(response))), &table()),
        Some(Invariant::Durability)
    );
    let empty_response = pb::TxnResponse { header: header(4), succeeded: true, responses: Vec::new() };
    assert_eq!(
        violated_invariant(with_outcome(Outcome::Success(KvResponse::Txn(empty_response))), &table()),
        Some(Invariant::Linear)
    );
}

#[test]
fn rejected_valid_request_violates_linearizability() {
    let (_, text) = invalid_request();
    let mut operations = valid_operations();
    operations.push((put("z", 0).0, Outcome::Rejected(tonic::Code::InvalidArgument, text.to_owned())));
    assert_eq!(violated_invariant(operations, &table()), Some(Invariant::Linear));
}

#[test]
fn too_large_error_is_valid_only_for_oversized_request() {
    let (KvRequest::Put(put), _) = put("", 0) else { unreachable!() };
    let violated = |bytes: usize| {
        let client_request = KvRequest::Put(pb::PutRequest { value: vec![b'.'; bytes].into(), ..put.clone() });
        let text = "etcdserver: request is too large".to_owned();
        let operations =
            [valid_operations(), vec![(client_request, Outcome::Rejected(tonic::Code::InvalidArgument, text))]]
                .concat();
        violated_invariant(operations, &table())
    };
    assert_eq!(violated(REQUEST_BYTES_MAX), None);
    assert_eq!(violated(1_500_000), Some(Invariant::Linear));
}

/// Builds a history with one operation per second, except that the last is sent at `seconds`. Periodic compactions with
/// a 10 s retention happened at the revisions in `compacted_revisions`.
fn history_with_auto_compaction(
    compacted_revisions: &[i64],
    operations: Vec<(KvRequest, Outcome)>,
    seconds: u64,
) -> (History, Compactions) {
    let mut history = build_history(operations);
    let last = history.operations.len() - 1;
    for (operation, index) in history.operations.iter_mut().zip(0..) {
        operation.sent = Duration::from_secs(index);
    }
    history.operations[last].sent = Duration::from_secs(seconds);
    let compactions =
        Compactions::from_history(&history).with_periodic(Duration::from_secs(10), compacted_revisions, &history);
    (history, compactions)
}

#[test]
fn put_with_ignore_lease_must_keep_the_lease() {
    let put = |value, revision, lease, ignore_lease| {
        let (KvRequest::Put(request), outcome) = put(value, revision) else { unreachable!() };
        (KvRequest::Put(pb::PutRequest { lease, ignore_lease, ..request }), outcome)
    };
    let operations = |ignore_lease| vec![put("x", 2, 7, false), put("y", 3, 0, ignore_lease), delete(4)];
    let (attached, detached) = (table_with_leases(LeaseId(7), LeaseId(7)), table_with_leases(LeaseId(7), LeaseId(0)));
    assert_eq!(
        (violated_invariant(operations(true), &attached), violated_invariant(operations(false), &detached)),
        (None, None)
    );
    assert_eq!(violated_invariant(operations(true), &detached), Some(Invariant::Linear), "the lease must be kept");
    assert_eq!(violated_invariant(operations(false), &attached), Some(Invariant::Linear), "ignore_lease was not set");
    let missing = (
        put("z", 5, 0, true).0,
        Outcome::Rejected(tonic::Code::InvalidArgument, "etcdserver: key not found".to_owned()),
    );
    assert_eq!(violated_invariant([operations(true), vec![missing]].concat(), &attached), None, "the key was deleted");
}

#[test]
fn auto_compaction_must_keep_revisions_within_retention() {
    let mut operations = valid_operations();
    let historical_read =
        pb::RangeRequest { key: Bytes::from_static(b"a"), revision: 2, ..pb::RangeRequest::default() };
    let text = "etcdserver: mvcc: required revision has been compacted".to_owned();
    operations.push((KvRequest::Range(historical_read), Outcome::Rejected(tonic::Code::OutOfRange, text)));
    let check = |compacted_revisions: &[i64], seconds| {
        let (history, compactions) = history_with_auto_compaction(compacted_revisions, operations.clone(), seconds);
        let rows = Rows::read(&table()).expect("the table is valid");
        linear::check(&history, &rows, &compactions, 1).map_err(|violation| violation.invariant)
    };
    // Revision 3 was written at 2 s, so it leaves the retention window at 12 s.
    assert_eq!(check(&[3], 12), Ok(()));
    assert_eq!(check(&[3], 11), Err(Invariant::Linear), "revision 3 is younger than the retention");
    assert_eq!(check(&[], 60), Err(Invariant::Linear), "there was no compaction");
    assert_eq!(check(&[2], 60), Err(Invariant::Linear), "compacting at 2 keeps revision 2");
}

#[test]
fn auto_compaction_must_remove_revisions_beyond_retention() {
    let passes = |compacted_revisions: &[i64], quiet_seconds| {
        let (history, compactions) = history_with_auto_compaction(compacted_revisions, valid_operations(), 6);
        compactions
            .check_retention(&history, history.operations[4].completed + 1, Duration::from_secs(quiet_seconds))
            .is_ok()
    };
    assert!(passes(&[3, 4], 40), "all revisions from before the quiet period are compacted");
    assert!(!passes(&[3], 40), "revision 4 is at least four retention periods old");
    assert!(!passes(&[], 40));
    assert!(passes(&[], 39), "a shorter quiet period is inconclusive");
}

#[test]
fn missing_responses_after_healing_violate_progress() {
    let operations = valid_operations();
    assert_eq!(progress::check(&build_history(operations.clone()), &QuietPeriod::starting_at(1)), Ok(()));
    let violation = progress::check(&build_history(operations.clone()), &QuietPeriod::starting_at(1_000)).unwrap_err();
    assert_eq!(violation.invariant, Invariant::Progress);
    let mut operations = operations;
    operations[4].1 = Outcome::Uncertain("etcdserver: request timed out".to_owned());
    let with_slow =
        |index: usize| QuietPeriod { slow_member: Some((index, MemberId(7))), ..QuietPeriod::starting_at(1) };
    assert_eq!(
        progress::check(&build_history(operations.clone()), &with_slow(1)).unwrap_err().invariant,
        Invariant::Progress
    );
    let violation = progress::check(&build_history(operations), &with_slow(0)).unwrap_err();
    assert!(violation.message.contains("no request completed"), "{violation}: only the slow member got requests");
}

#[test]
fn slow_response_in_quiet_period_violates_latency() {
    let mut history = build_history(valid_operations());
    assert_eq!(latency::check(&history, &QuietPeriod::starting_at(1)), Ok(()));
    history.operations[2].latency = Duration::from_millis(500);
    assert_eq!(latency::check(&history, &QuietPeriod::starting_at(1)).unwrap_err().invariant, Invariant::Latency);
    assert_eq!(latency::check(&history, &QuietPeriod::starting_at(7)), Ok(()), "sent before the faults were healed");
    let with_slow =
        |index: usize| QuietPeriod { slow_member: Some((index, MemberId(7))), ..QuietPeriod::starting_at(1) };
    assert_eq!(latency::check(&history, &with_slow(0)), Ok(()), "the serving member has the slow disk");
    assert_eq!(
        latency::check(&history, &with_slow(1)).unwrap_err().invariant,
        Invariant::Latency,
        "another member is slow"
    );
    history.operations[2].outcome = Outcome::Uncertain("given up".to_owned());
    assert_eq!(latency::check(&history, &QuietPeriod::starting_at(1)), Ok(()), "unanswered requests are ignored");
    let request = pb::CompactionRequest { revision: 2, physical: true };
    let compacted = Outcome::Rejected(tonic::Code::OutOfRange, "compacted".to_owned());
    (history.operations[2].request, history.operations[2].outcome) = (KvRequest::Compact(request), compacted);
    assert_eq!(latency::check(&history, &QuietPeriod::starting_at(1)), Ok(()), "physical compaction is exempt");
}

#[test]
fn synced_watcher_must_receive_events_promptly() {
    let millis = Duration::from_millis;
    let mut history = build_history(valid_operations());
    for operation in &mut history.operations {
        operation.sent = millis(operation.invoked * 100);
    }
    let mut options = Options::draw(Kind::Engine, 1);
    (options.watch.pause_per_mille, options.watch.has_fast_client) = (0, false);
    // The watcher receives revisions 2, 3 and 4 with the given delays after other clients first observed them, at 100,
    // 500 and 900 ms.
    let violated_in = |options: &Options, delays: [u64; 3], quiet_period: &QuietPeriod| {
        let mut watched = WatcherHistory::new(0, pb::WatchCreateRequest::default(), &pb::WatchResponse::default());
        for (revision, delay) in (2..).zip(delays) {
            let kv = Some(mvccpb::KeyValue { mod_revision: revision, ..mvccpb::KeyValue::default() });
            let events = vec![mvccpb::Event { kv, ..mvccpb::Event::default() }];
            watched.responses.push(pb::WatchResponse { events, ..pb::WatchResponse::default() });
            watched.times.push(millis(100 + (revision as u64 - 2) * 400 + delay));
        }
        let watches = WatchRecorder::default();
        let _ = watches.begin(watched);
        latency::check_watchers(options, &watches, &history, quiet_period).err().map(|violation| violation.invariant)
    };
    let violated = |options: &Options, delays, healed| violated_in(options, delays, &QuietPeriod::starting_at(healed));
    assert_eq!(violated(&options, [1, 2, 60], 1), None);
    assert_eq!(violated(&options, [1, 2, 61], 1), Some(Invariant::Latency));
    let with_slow =
        |member: u64| QuietPeriod { slow_member: Some((1, MemberId(member))), ..QuietPeriod::starting_at(1) };
    assert_eq!(violated_in(&options, [1, 2, 61], &with_slow(0)), None, "the serving member has the slow disk");
    assert_eq!(violated_in(&options, [1, 2, 61], &with_slow(7)), Some(Invariant::Latency), "another member is slow");
    assert_eq!(violated(&options, [300, 200, 100], 1), None, "the watcher is catching up");
    assert_eq!(violated(&options, [1, 100, 1], 5), None, "events from before healing do not mark it as synced");
    options.watch.pause_per_mille = 5;
    assert_eq!(violated(&options, [1, 2, 61], 1), None, "the client itself reads slowly");
    options.watch.has_fast_client = true;
    assert_eq!(violated(&options, [1, 2, 61], 1), Some(Invariant::Latency), "only other clients read slowly");
}

#[test]
fn watch_latency_budget_allows_one_network_hop_per_fragment() {
    let millis = Duration::from_millis;
    let mut history = build_history(valid_operations());
    for operation in &mut history.operations {
        operation.sent = millis(operation.invoked * 100);
    }
    // Revision 3 is first observed at 500 ms and arrives in 100 fragments, the last at `last` ms.
    let violated = |kind: Kind, last: u64| {
        let mut watched = WatcherHistory::new(0, pb::WatchCreateRequest::default(), &pb::WatchResponse::default());
        for time in (500..599).chain([last]) {
            let kv = Some(mvccpb::KeyValue { mod_revision: 3, ..mvccpb::KeyValue::default() });
            let events = vec![mvccpb::Event { kv, ..mvccpb::Event::default() }];
            watched.responses.push(pb::WatchResponse { events, ..pb::WatchResponse::default() });
            watched.times.push(millis(time));
        }
        let watches = WatchRecorder::default();
        let _ = watches.begin(watched);
        let mut options = Options::draw(kind, 1);
        (options.watch.pause_per_mille, options.watch.has_fast_client) = (0, false);
        latency::check_watchers(&options, &watches, &history, &QuietPeriod::starting_at(1))
            .err()
            .map(|violation| violation.invariant)
    };
    assert_eq!(violated(Kind::Services, 600), None);
    assert_eq!(violated(Kind::Services, 700), Some(Invariant::Latency), "no fragments account for the gap");
    assert_eq!(violated(Kind::Cluster, 600), Some(Invariant::Latency), "in-process clients have no network hops");
}

#[test]
fn slow_lease_response_violates_latency() {
    let check_renewal = |latency_millis: u64, outcome: LeaseOutcome| {
        let sent = Duration::from_secs(1);
        let completed = sent + Duration::from_millis(latency_millis);
        let operation = LeaseOperation { id: 7, action: LeaseAction::Renew, sent, completed, outcome, member_index: 1 };
        let mut leases = LeaseHistory::default();
        leases.operations.push(operation);
        let passes = |since, slow_member| {
            let quiet_period =
                QuietPeriod { slow_member: Some((slow_member, MemberId(7))), ..QuietPeriod::starting_at(1) };
            latency::check_lease_operations(&leases, Duration::from_secs(since), &quiet_period).is_ok()
        };
        assert!(passes(1, 1), "the serving member has the slow disk");
        (passes(1, 0), passes(2, 0))
    };
    assert_eq!(check_renewal(60, LeaseOutcome::Alive(5)), (true, true));
    assert_eq!(check_renewal(61, LeaseOutcome::Alive(5)), (false, true));
    assert_eq!(check_renewal(61, LeaseOutcome::Unknown), (true, true));
}
