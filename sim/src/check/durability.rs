//! Durability oracle: acknowledged writes survive, and a revision never changes its meaning.
//!
//! Everything that a client wrote or read, before or after any number of crashes, must be in the store's final history
//! with the same value at the same revision.

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::mvccpb::KeyValue;
use pb::request_op::Request;
use pb::response_op::Response;

use super::rows::{Change, Rows};
use super::{Invariant, Violation};
use crate::record::{History, KvRequest, KvResponse, Operation, Outcome, revision_of};

/// Checks all operations.
///
/// # Errors
/// The first operation that observed data missing from the final history.
pub fn check(history: &History, rows: &Rows) -> Result<(), Violation> {
    history.operations.iter().try_for_each(|operation| check_operation(operation, rows))
}

fn check_operation(operation: &Operation, rows: &Rows) -> Result<(), Violation> {
    let Outcome::Success(kv_response) = &operation.outcome else { return Ok(()) };
    let violation = |message: String| {
        let Operation { client, invoked, request, .. } = operation;
        let message = format!("client {client}, operation {invoked} ({request:?}): {message}");
        Violation::new(Invariant::Durability, message).with_operation(*invoked).with_revision(revision_of(kv_response))
    };
    let revision = revision_of(kv_response);
    if rows.current() < revision {
        return Err(violation(format!("returned revision {revision}, but the store ends at {}", rows.current())));
    }
    if let KvRequest::Put(request) = &operation.request {
        let written = rows.last_put(&request.key, revision);
        if written.is_none_or(|kv| !request.ignore_value && kv.value != request.value) {
            return Err(violation(format!("revision {revision} holds {written:?} instead of this put")));
        }
    }
    if let (KvRequest::Delete(_), KvResponse::Delete(response)) = (&operation.request, kv_response)
        && response.deleted > 0
    {
        let deleted = rows.changes.get(&revision).map_or(0, |changes| changes.iter().filter(is_delete).count());
        if deleted as i64 != response.deleted {
            return Err(violation(format!("revision {revision} deletes {deleted} keys, not {}", response.deleted)));
        }
    }
    let mut observed = Vec::new();
    collect_observed(&operation.request, kv_response, &mut observed);
    for ObservedKv { kv, with_value } in observed {
        let Some(written) = rows.last_put(&kv.key, kv.mod_revision) else {
            return Err(violation(format!("observed {kv:?}, which was never written")));
        };
        let expected = ObservedKv { kv: written, with_value };
        if !expected.matches(kv) {
            return Err(violation(format!("observed {kv:?}, but {written:?} was written")));
        }
    }
    Ok(())
}

fn is_delete(change: &&Change) -> bool {
    matches!(change, Change::Delete(_))
}

/// A key-value pair that a response returned.
struct ObservedKv<'a> {
    kv: &'a KeyValue,
    with_value: bool,
}

impl ObservedKv<'_> {
    fn matches(&self, other: &KeyValue) -> bool {
        let metadata = |kv: &KeyValue| (kv.create_revision, kv.mod_revision, kv.version);
        metadata(self.kv) == metadata(other) && (!self.with_value || self.kv.value == other.value)
    }
}

fn collect_observed<'a>(kv_request: &KvRequest, kv_response: &'a KvResponse, observed: &mut Vec<ObservedKv<'a>>) {
    match (kv_request, kv_response) {
        (_, KvResponse::Put(response)) => push_observed(response.prev_kv.as_slice(), true, observed),
        (_, KvResponse::Delete(response)) => push_observed(&response.prev_kvs, true, observed),
        (KvRequest::Range(request) | KvRequest::Stream(request), KvResponse::Range(response)) => {
            push_observed(&response.kvs, !request.keys_only, observed);
        }
        (KvRequest::Txn(request), KvResponse::Txn(response)) => collect_txn(request, response, observed),
        _ => {}
    }
}

fn push_observed<'a>(
    kvs: impl IntoIterator<Item = &'a KeyValue>,
    with_value: bool,
    observed: &mut Vec<ObservedKv<'a>>,
) {
    observed.extend(kvs.into_iter().map(|kv| ObservedKv { kv, with_value }));
}

fn collect_txn<'a>(request: &pb::TxnRequest, response: &'a pb::TxnResponse, observed: &mut Vec<ObservedKv<'a>>) {
    let ops = if response.succeeded { &request.success } else { &request.failure };
    for (op, reply) in ops.iter().zip(&response.responses) {
        match (&op.request, &reply.response) {
            (Some(Request::RequestRange(request)), Some(Response::ResponseRange(response))) => {
                push_observed(&response.kvs, !request.keys_only, observed);
            }
            (_, Some(Response::ResponsePut(response))) => push_observed(response.prev_kv.as_slice(), true, observed),
            (_, Some(Response::ResponseDeleteRange(response))) => push_observed(&response.prev_kvs, true, observed),
            (Some(Request::RequestTxn(request)), Some(Response::ResponseTxn(response))) => {
                collect_txn(request, response, observed);
            }
            _ => {}
        }
    }
}

/// Whether an operation writes only its own unique values (tokens).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Tokens {
    /// Every written value is unique to the operation.
    Unique,
    /// Some puts keep the existing value (`ignore_value`).
    WithCopies,
}

/// Collects the values that an operation would write. Each value is unique to that operation.
pub fn collect_tokens(kv_request: &KvRequest, values: &mut Vec<Bytes>) -> Tokens {
    match kv_request {
        KvRequest::Put(request) => collect_put_token(request, values),
        KvRequest::Txn(request) => collect_txn_tokens(request, values),
        KvRequest::Range(_)
        | KvRequest::Stream(_)
        | KvRequest::Delete(_)
        | KvRequest::HashKv(_)
        | KvRequest::Compact(_) => Tokens::Unique,
    }
}

fn collect_put_token(request: &pb::PutRequest, values: &mut Vec<Bytes>) -> Tokens {
    if request.ignore_value {
        return Tokens::WithCopies;
    }
    values.push(request.value.clone());
    Tokens::Unique
}

fn collect_txn_tokens(request: &pb::TxnRequest, values: &mut Vec<Bytes>) -> Tokens {
    let mut result = Tokens::Unique;
    for op in request.success.iter().chain(&request.failure) {
        let tokens = match &op.request {
            Some(Request::RequestPut(request)) => collect_put_token(request, values),
            Some(Request::RequestTxn(request)) => collect_txn_tokens(request, values),
            _ => Tokens::Unique,
        };
        if tokens == Tokens::WithCopies {
            result = tokens;
        }
    }
    result
}
