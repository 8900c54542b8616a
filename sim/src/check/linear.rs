//! Checks strict serializability: all operations have one total order, given by their revisions and consistent with
//! real time.
//!
//! The final store holds the whole history, so no search is needed. An acknowledged write is ordered at the revision it
//! returned, and a read right after that write. The checks are:
//!
//! - Every response equals, field by field, the reference model's response at that point.
//! - Every revision belongs to exactly one operation.
//! - An operation invoked after another completed is ordered after it.
//!
//! An operation with an unknown outcome may take effect at most once, at any time after its invocation.

use std::collections::BTreeMap;

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use pb::request_op::Request;
use pb::response_op::Response;

use super::compactions::{COMPACTED, Compactions};
use super::durability::{Tokens, collect_tokens};
use super::model::{FUTURE, Model, Rejection};
use super::rows::{Change, Rows};
use super::{Invariant, Violation, locks, request_rules};
use crate::record::{History, KvRequest, KvResponse, Operation, Outcome, revision_of};

/// Checks a history against the store's final rows and the compactions of the run.
///
/// # Errors
/// The first operation or revision that does not fit the order.
pub fn check(history: &History, rows: &Rows, compactions: &Compactions, members: usize) -> Result<(), Violation> {
    let floors = revision_floors(history);
    // In a cluster, a read that bypasses the leader may return stale data.
    let may_lag =
        |request: &KvRequest| members > 1 && (is_serializable(request) || matches!(request, KvRequest::HashKv(_)));
    let mut owners: BTreeMap<i64, &Operation> = BTreeMap::new();
    for (operation, floor) in history.operations.iter().zip(&floors) {
        compactions.check(operation, rows).map_err(|error| violation(operation, error))?;
        match &operation.outcome {
            Outcome::Success(response) => {
                let floor = if may_lag(&operation.request) { 0 } else { *floor };
                check_response(operation, response, floor, rows, &mut owners)?;
            }
            Outcome::Rejected(_, text) if text == COMPACTED => {}
            // The lease oracle checks which leases exist.
            Outcome::Rejected(_, text)
                if text == LEASE_NOT_FOUND
                    && has_lease(&operation.request)
                    && request_rules::check(&operation.request).is_ok() => {}
            Outcome::Rejected(_, text) => {
                let floor = if may_lag(&operation.request) { 0 } else { *floor };
                check_rejection(operation, text, floor, rows)?;
            }
            Outcome::Refused(_) | Outcome::Uncertain(_) => {}
        }
    }
    check_terms(history, members)?;
    check_monotonic_revisions(history)?;
    check_unowned_revisions(history, &floors, rows, &owners)
}

const LEASE_NOT_FOUND: Rejection = "etcdserver: requested lease not found";

fn has_lease(kv_request: &KvRequest) -> bool {
    matches!(kv_request, KvRequest::Put(request) if request.lease != 0)
}

/// Whether a revision is a lease revocation: it deletes all of the lease's keys in key order, and nothing else.
fn is_lease_revocation(rows: &Rows, revision: i64, changes: &[Change]) -> bool {
    let Some(Change::Delete(first)) = changes.first() else { return false };
    let Some(lease) = rows.at(first, revision - 1).map(|kv| kv.lease).filter(|lease| *lease != 0) else { return false };
    let before = rows.state(revision - 1);
    let keys = before.values().filter(|kv| kv.lease == lease).map(|kv| Change::Delete(kv.key.clone()));
    keys.eq(changes.iter().cloned())
}

fn violation(operation: &Operation, message: String) -> Violation {
    let Operation { client, invoked, request, .. } = operation;
    let base =
        Violation::new(Invariant::Linear, format!("client {client}, operation {invoked} ({request:?}): {message}"))
            .with_operation(*invoked);
    match &operation.outcome {
        Outcome::Success(response) => base.with_revision(revision_of(response)),
        _ => base,
    }
}

/// For each operation, the highest revision returned by any operation that completed before it was invoked.
fn revision_floors(history: &History) -> Vec<i64> {
    enum Event {
        Begin(usize),
        End(i64),
    }
    let mut events: BTreeMap<u64, Event> = BTreeMap::new();
    for (index, operation) in history.operations.iter().enumerate() {
        events.insert(operation.invoked, Event::Begin(index));
        if let Outcome::Success(response) = &operation.outcome {
            events.insert(operation.completed, Event::End(revision_of(response)));
        }
    }
    let mut floors = vec![0; history.operations.len()];
    let mut floor = 0;
    for event in events.into_values() {
        match event {
            Event::Begin(index) => floors[index] = floor,
            Event::End(revision) => floor = floor.max(revision),
        }
    }
    floors
}

fn check_response<'a>(
    operation: &'a Operation,
    response: &KvResponse,
    floor: i64,
    rows: &Rows,
    owners: &mut BTreeMap<i64, &'a Operation>,
) -> Result<(), Violation> {
    let revision = revision_of(response);
    if let KvResponse::HashKv(_) = response {
        return Ok(());
    }
    if revision < floor {
        return Err(violation(operation, format!("returned stale revision {revision}: {floor} was already seen"))
            .with_revision(floor));
    }
    if let KvResponse::Compact(_) = response {
        return Ok(());
    }
    // A write is ordered at its own revision and sees the preceding state. An operation without changes sees the state
    // at its revision.
    let written = rows.changes.get(&revision).map_or(&[][..], Vec::as_slice);
    if may_write(&operation.request) {
        let mut model = Model::at(rows, revision - 1);
        let expected = apply(&mut model, &operation.request);
        if !model.changes.is_empty()
            && expected.as_ref().is_ok_and(|expected| responses_match(&operation.request, expected, response))
        {
            if model.changes != written {
                let message = format!("should have written {:?} at {revision}, not {written:?}", model.changes);
                return Err(violation(operation, message));
            }
            if revision <= floor {
                return Err(violation(operation, format!("wrote {revision}, which was seen before its invocation")));
            }
            if let Some(other) = owners.insert(revision, operation) {
                let message = format!("wrote {revision}, and so did operation {}", other.invoked);
                return Err(violation(operation, message).with_operation(other.invoked));
            }
            return Ok(());
        }
    }
    let mut model = Model::at(rows, revision);
    let expected = apply(&mut model, &operation.request);
    if !model.changes.is_empty() {
        return Err(violation(
            operation,
            format!("returned {response:?}, which is impossible for a write at {revision}"),
        ));
    }
    match expected {
        Ok(expected) if responses_match(&operation.request, &expected, response) => Ok(()),
        expected => Err(violation(operation, format!("returned {response:?}, but the model returns {expected:?}"))),
    }
}

/// A rejection is valid if the model rejects the request at some revision at which it may have been ordered.
fn check_rejection(operation: &Operation, text: &str, floor: i64, rows: &Rows) -> Result<(), Violation> {
    match &operation.request {
        KvRequest::HashKv(pb::HashKvRequest { revision })
        | KvRequest::Compact(pb::CompactionRequest { revision, .. }) => {
            let is_valid = *revision > floor && text == FUTURE;
            return if is_valid {
                Ok(())
            } else {
                Err(violation(operation, format!("unexpected error {text:?} at revision >= {floor}")))
            };
        }
        _ => {}
    }
    let is_valid = (floor.max(1)..=rows.current()).any(|revision| {
        let expected = apply(&mut Model::at(rows, revision), &operation.request);
        expected.is_err_and(|rejection| rejection == text)
    });
    if is_valid {
        Ok(())
    } else {
        Err(violation(operation, format!("unexpected error {text:?} at revision >= {floor}")))
    }
}

/// Runs a request on the model.
fn apply(model: &mut Model<'_>, kv_request: &KvRequest) -> Result<KvResponse, Rejection> {
    request_rules::check(kv_request)?;
    Ok(match kv_request {
        KvRequest::Put(request) => KvResponse::Put(model.put(request)?),
        KvRequest::Range(request) | KvRequest::Stream(request) => KvResponse::Range(model.range(request)?),
        KvRequest::Delete(request) => KvResponse::Delete(model.delete(request)),
        KvRequest::Txn(request) => KvResponse::Txn(model.txn(request)?),
        KvRequest::HashKv(_) | KvRequest::Compact(_) => unreachable!("HashKV and Compact are checked separately"),
    })
}

pub(super) fn may_write(kv_request: &KvRequest) -> bool {
    match kv_request {
        KvRequest::Put(_) | KvRequest::Delete(_) => true,
        KvRequest::Range(_) | KvRequest::Stream(_) | KvRequest::HashKv(_) | KvRequest::Compact(_) => false,
        KvRequest::Txn(request) => !is_read_only(request),
    }
}

fn is_read_only(request: &pb::TxnRequest) -> bool {
    ranges(request).is_some()
}

/// The ranges of a transaction, or `None` if it contains any other operation.
fn ranges(request: &pb::TxnRequest) -> Option<Vec<&pb::RangeRequest>> {
    let ops = request.success.iter().chain(&request.failure);
    ops.map(|op| match &op.request {
        Some(Request::RequestRange(range)) => Some(range),
        _ => None,
    })
    .collect()
}

pub(super) fn is_serializable(kv_request: &KvRequest) -> bool {
    match kv_request {
        KvRequest::Range(request) | KvRequest::Stream(request) => request.serializable,
        KvRequest::Txn(request) => match ranges(request) {
            // Compares are linearizable unless a range opts out.
            Some(ranges) if ranges.is_empty() => request.compare.is_empty(),
            Some(ranges) => ranges.iter().all(|range| range.serializable),
            None => false,
        },
        KvRequest::Put(_) | KvRequest::Delete(_) | KvRequest::HashKv(_) | KvRequest::Compact(_) => false,
    }
}

/// Whether two responses are equal, ignoring IDs, terms and the order of keys that sort equally.
fn responses_match(kv_request: &KvRequest, expected: &KvResponse, actual: &KvResponse) -> bool {
    let mut actual = actual.clone();
    if let Some(header) = actual.header_mut() {
        (header.cluster_id, header.member_id, header.raft_term) = (0, 0, 0);
    }
    match (kv_request, expected, &actual) {
        (
            KvRequest::Range(request) | KvRequest::Stream(request),
            KvResponse::Range(expected),
            KvResponse::Range(actual),
        ) => range_responses_match(request, expected, actual),
        (KvRequest::Txn(request), KvResponse::Txn(expected), KvResponse::Txn(actual)) => {
            txn_responses_match(request, expected, actual)
        }
        (_, expected, actual) => expected == actual,
    }
}

fn txn_responses_match(request: &pb::TxnRequest, expected: &pb::TxnResponse, actual: &pb::TxnResponse) -> bool {
    let ops = if expected.succeeded { &request.success } else { &request.failure };
    let is_same_shape = expected.succeeded == actual.succeeded
        && expected.header == actual.header
        && expected.responses.len() == actual.responses.len();
    is_same_shape
        && ops.iter().zip(&expected.responses).zip(&actual.responses).all(|((op, expected), actual)| {
            match (&op.request, &expected.response, &actual.response) {
                (
                    Some(Request::RequestRange(request)),
                    Some(Response::ResponseRange(expected)),
                    Some(Response::ResponseRange(actual)),
                ) => range_responses_match(request, expected, actual),
                (
                    Some(Request::RequestTxn(request)),
                    Some(Response::ResponseTxn(expected)),
                    Some(Response::ResponseTxn(actual)),
                ) => txn_responses_match(request, expected, actual),
                (_, expected, actual) => expected == actual,
            }
        })
}

fn range_responses_match(request: &pb::RangeRequest, expected: &pb::RangeResponse, actual: &pb::RangeResponse) -> bool {
    if expected == actual || request.sort_target == 0 {
        return expected == actual;
    }
    // Ties may come in any order, so only the order by the sort target is checked. It cannot be checked if the target
    // is the value and values are omitted.
    let is_target_omitted = request.sort_target == 4 && request.keys_only;
    let sort_key = |kv: &detcd_proto::mvccpb::KeyValue| match request.sort_target {
        1 => (kv.version, Bytes::new()),
        2 => (kv.create_revision, Bytes::new()),
        3 => (kv.mod_revision, Bytes::new()),
        _ => (0, kv.value.clone()),
    };
    let is_sorted = actual.kvs.is_sorted_by(|left, right| match request.sort_order {
        2 => sort_key(left) >= sort_key(right),
        _ => sort_key(left) <= sort_key(right),
    });
    let by_key = |response: &pb::RangeResponse| {
        let mut response = response.clone();
        response.kvs.sort_by(|left, right| left.key.cmp(&right.key));
        response
    };
    (is_sorted || is_target_omitted) && by_key(expected) == by_key(actual)
}

/// The running maximum of the values that responses reported, by completion event.
#[derive(Default)]
struct RunningMax<T>(Vec<(u64, T)>);

impl<T: Copy + Ord> RunningMax<T> {
    /// The maximum reported before event `invoked`.
    fn before(&self, invoked: u64) -> Option<T> {
        let count = self.0.partition_point(|(completed, _)| *completed < invoked);
        count.checked_sub(1).map(|last| self.0[last].1)
    }

    /// Records a value. Calls must be in completion order.
    fn add(&mut self, completed: u64, value: T) {
        let newest = self.0.last().map_or(value, |(_, newest)| value.max(*newest));
        self.0.push((completed, newest));
    }
}

/// Checks that all responses come from one cluster of at most `members` members, and that no member's term decreases.
fn check_terms(history: &History, members: usize) -> Result<(), Violation> {
    let mut cluster = None;
    let mut terms_by_member: BTreeMap<u64, RunningMax<u64>> = BTreeMap::new();
    for operation in &history.operations {
        let Outcome::Success(response) = &operation.outcome else { continue };
        let Some(header) = response.header() else { return Err(violation(operation, "has no header".to_owned())) };
        let cluster_id = header.cluster_id;
        let terms = terms_by_member.entry(header.member_id).or_default();
        if *cluster.get_or_insert(cluster_id) != cluster_id {
            return Err(violation(operation, format!("comes from cluster {cluster_id:x}, not from {cluster:x?}")));
        }
        if terms.before(operation.invoked).is_some_and(|newest| header.raft_term < newest) {
            return Err(violation(operation, format!("reports term {}, lower than an earlier one", header.raft_term)));
        }
        terms.add(operation.completed, header.raft_term);
        if members < terms_by_member.len() {
            return Err(violation(operation, format!("comes from member {:x}, one member too many", header.member_id)));
        }
    }
    Ok(())
}

/// Checks that the revisions reported by one incarnation of a member never decrease, even for serializable reads.
fn check_monotonic_revisions(history: &History) -> Result<(), Violation> {
    let mut by_incarnation: BTreeMap<(usize, u64), RunningMax<i64>> = BTreeMap::new();
    for operation in &history.operations {
        let Outcome::Success(response) = &operation.outcome else { continue };
        let &Operation { member_index, invoked, completed, .. } = operation;
        let incarnation = history.incarnation_at(member_index, completed);
        if incarnation != history.incarnation_at(member_index, invoked) {
            continue;
        }
        let revision = response.header().map_or(0, |header| header.revision);
        let revisions = by_incarnation.entry((member_index, incarnation)).or_default();
        if let Some(newest) = revisions.before(invoked).filter(|newest| revision < *newest) {
            let message = format!("got revision {revision} from a member that had already returned {newest}");
            return Err(violation(operation, message));
        }
        revisions.add(completed, revision);
    }
    Ok(())
}

/// Checks that each revision not owned by an acknowledged operation belongs to a distinct operation with an unknown
/// outcome.
fn check_unowned_revisions(
    history: &History,
    floors: &[i64],
    rows: &Rows,
    owners: &BTreeMap<i64, &Operation>,
) -> Result<(), Violation> {
    let uncertain: Vec<(&Operation, i64)> = history
        .operations
        .iter()
        .zip(floors.iter().copied())
        .filter(|(operation, _)| matches!(operation.outcome, Outcome::Uncertain(_)) && may_write(&operation.request))
        .collect();
    let mut by_token: BTreeMap<Bytes, usize> = BTreeMap::new();
    // A put with `ignore_value` repeats another operation's value.
    let mut copies: Vec<usize> = Vec::new();
    for (index, (operation, _)) in uncertain.iter().enumerate() {
        let mut written_values = Vec::new();
        if collect_tokens(&operation.request, &mut written_values) == Tokens::WithCopies {
            copies.push(index);
        }
        by_token.extend(written_values.into_iter().map(|token| (token, index)));
    }
    let mut unowned: Vec<(i64, Vec<usize>)> = Vec::new();
    for (revision, changes) in rows.changes.iter().filter(|(revision, _)| !owners.contains_key(revision)) {
        let mut values = changes.iter().filter_map(|change| match change {
            Change::Put(kv) => Some(&kv.value),
            Change::Delete(_) => None,
        });
        let candidates: Vec<usize> = match values.next() {
            Some(value) => by_token.get(value).into_iter().chain(&copies).copied().collect(),
            None => (0..uncertain.len()).collect(),
        };
        if is_lease_revocation(rows, *revision, changes) || locks::is_lock_service_write(rows, *revision) {
            continue;
        }
        let fits = |index: &usize| {
            let (operation, floor) = uncertain[*index];
            let mut model = Model::at(rows, revision - 1);
            floor < *revision && apply(&mut model, &operation.request).is_ok() && model.changes == *changes
        };
        unowned.push((*revision, candidates.into_iter().filter(fits).collect()));
    }
    assign(&unowned).map_err(|revision| {
        let changes = &rows.changes[&revision];
        Violation::new(Invariant::Linear, format!("no request explains revision {revision}: {changes:?}"))
            .with_revision(revision)
    })
}

/// Matches every revision to a distinct operation, using augmenting paths.
fn assign(unowned: &[(i64, Vec<usize>)]) -> Result<(), i64> {
    let mut matching: BTreeMap<usize, usize> = BTreeMap::new();
    for (index, (revision, _)) in unowned.iter().enumerate() {
        if !augment(index, unowned, &mut matching, &mut Vec::new()) {
            return Err(*revision);
        }
    }
    Ok(())
}

fn augment(
    place: usize,
    unowned: &[(i64, Vec<usize>)],
    matching: &mut BTreeMap<usize, usize>,
    visited: &mut Vec<usize>,
) -> bool {
    for operation in &unowned[place].1 {
        if visited.contains(operation) {
            continue;
        }
        visited.push(*operation);
        let holder = matching.get(operation).copied();
        if holder.is_none_or(|holder| augment(holder, unowned, matching, visited)) {
            matching.insert(*operation, place);
            return true;
        }
    }
    false
}
