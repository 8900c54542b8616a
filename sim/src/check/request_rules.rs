//! A reference implementation of etcd's request validation: which requests are rejected regardless of the store's
//! contents, and with which error.

use std::collections::BTreeSet;

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::model::Rejection;
use crate::record::KvRequest;

const NO_KEY: Rejection = "etcdserver: key is not provided";
const NO_OPERATION: Rejection = "etcdserver: key not found";
const VALUE_PROVIDED: Rejection = "etcdserver: value is provided";
const LEASE_PROVIDED: Rejection = "etcdserver: lease is provided";
const TOO_MANY_OPS: Rejection = "etcdserver: too many operations in txn request";
const DUPLICATE_KEY: Rejection = "etcdserver: duplicate key given in txn request";
const INVALID_SORT: Rejection = "etcdserver: invalid sort option";
const STREAM_SORT: Rejection = "RangeStream does not support custom sort orders";
const STREAM_FILTER: Rejection = "RangeStream does not support revision filters";
const TOO_LARGE: Rejection = "etcdserver: request is too large";
/// The default request size limit. A request with a value of this length exceeds it.
pub const REQUEST_BYTES_MAX: usize = 1_572_864;
/// The default limit on operations per transaction.
const OPERATIONS_MAX: usize = 128;

/// Validates a request.
///
/// # Errors
/// The error that etcd returns for the request.
pub fn check(kv_request: &KvRequest) -> Result<(), Rejection> {
    match kv_request {
        KvRequest::Put(request) => check_put(request),
        KvRequest::Range(request) => check_range(request),
        KvRequest::Stream(request) => check_range_stream(request),
        KvRequest::Delete(request) => check_key(&request.key),
        KvRequest::Txn(request) => {
            check_txn(request, OPERATIONS_MAX)?;
            check_duplicate_keys(&request.success)?;
            check_duplicate_keys(&request.failure)
        }
        KvRequest::HashKv(_) | KvRequest::Compact(_) => Ok(()),
    }
}

fn check_key(key: &Bytes) -> Result<(), Rejection> {
    if key.is_empty() { Err(NO_KEY) } else { Ok(()) }
}

fn check_put(request: &pb::PutRequest) -> Result<(), Rejection> {
    check_key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(VALUE_PROVIDED);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(LEASE_PROVIDED);
    }
    if REQUEST_BYTES_MAX <= request.value.len() { Err(TOO_LARGE) } else { Ok(()) }
}

fn check_range(request: &pb::RangeRequest) -> Result<(), Rejection> {
    check_key(&request.key)?;
    let is_known = (0..=2).contains(&request.sort_order) && (0..=4).contains(&request.sort_target);
    if is_known { Ok(()) } else { Err(INVALID_SORT) }
}

fn check_range_stream(request: &pb::RangeRequest) -> Result<(), Rejection> {
    check_range(request)?;
    let is_by_key = request.sort_order == 0 || request.sort_order == 1 && request.sort_target == 0;
    let pb::RangeRequest { min_mod_revision, max_mod_revision, min_create_revision, max_create_revision, .. } =
        *request;
    match (is_by_key, min_mod_revision | max_mod_revision | min_create_revision | max_create_revision) {
        (false, _) => Err(STREAM_SORT),
        (true, 0) => Ok(()),
        (true, _) => Err(STREAM_FILTER),
    }
}

fn check_txn(request: &pb::TxnRequest, max_ops: usize) -> Result<(), Rejection> {
    let longest = [request.compare.len(), request.success.len(), request.failure.len()].into_iter().max().unwrap_or(0);
    if max_ops < longest {
        return Err(TOO_MANY_OPS);
    }
    request.compare.iter().try_for_each(|compare| check_key(&compare.key))?;
    request.success.iter().chain(&request.failure).try_for_each(|op| match &op.request {
        Some(Request::RequestRange(request)) => check_range(request),
        Some(Request::RequestPut(request)) => check_put(request),
        Some(Request::RequestDeleteRange(request)) => check_key(&request.key),
        Some(Request::RequestTxn(request)) => check_txn(request, max_ops - longest),
        None => Err(NO_OPERATION),
    })
}

/// Checks that a branch writes no key twice. Nested transactions are not examined, because simulated clients only send
/// valid ones.
fn check_duplicate_keys(ops: &[pb::RequestOp]) -> Result<(), Rejection> {
    let mut written = BTreeSet::new();
    let deletes = ops.iter().filter_map(|op| match &op.request {
        Some(Request::RequestDeleteRange(request)) => Some(request),
        _ => None,
    });
    for op in ops {
        let Some(Request::RequestPut(put)) = &op.request else { continue };
        // An open-ended delete range counts as empty.
        let is_deleted = deletes.clone().any(|delete| match &*delete.range_end {
            [] => delete.key == put.key,
            [0] => false,
            end => delete.key <= put.key && *put.key < *end,
        });
        if is_deleted || !written.insert(&put.key) {
            return Err(DUPLICATE_KEY);
        }
    }
    Ok(())
}
