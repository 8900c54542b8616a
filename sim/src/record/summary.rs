//! One-line summaries of requests and responses, for diagrams.

use std::fmt::Write as _;

use detcd_proto::etcdserverpb as pb;
use detcd_proto::mvccpb::KeyValue;
use pb::compare::TargetUnion;
use pb::request_op::Request;
use pb::response_op::Response;

use crate::record::{KvRequest, KvResponse, Outcome};

/// Maximum number of key-value pairs shown per response. The rest are only counted.
const SHOWN_MAX: usize = 4;
/// Maximum number of bytes shown per key or value.
const VALUE_BYTES_MAX: usize = 12;

impl KvRequest {
    /// A one-line summary of the request.
    #[must_use]
    pub fn summary(&self) -> String {
        match self {
            Self::Put(request) => put(request),
            Self::Range(request) => format!("get {}", range(request)),
            Self::Stream(request) => format!("stream {}", range(request)),
            Self::Delete(request) => delete(request),
            Self::Txn(request) => txn(request),
            Self::HashKv(request) => format!("hash at {}", request.revision),
            Self::Compact(request) => {
                format!("compact {}{}", request.revision, if request.physical { " physically" } else { "" })
            }
        }
    }
}

impl Outcome {
    /// A one-line summary of the outcome.
    #[must_use]
    pub fn summary(&self) -> String {
        match self {
            Self::Success(response) => {
                let revision = response.header().map_or(0, |header| header.revision);
                format!("revision {revision}{}", response_summary(response))
            }
            Self::Rejected(_, text) => format!("rejected: {text}"),
            Self::Refused(text) => format!("refused: {text}"),
            Self::Uncertain(text) => format!("unknown: {text}"),
        }
    }
}

/// Escapes and truncates bytes for display.
fn abbreviate(bytes: &[u8], max: usize) -> String {
    // A value starts with a unique tag that ends in `;`. The rest is padding.
    let tag_len = bytes.iter().position(|byte| *byte == b';').map_or(bytes.len(), |end| end + 1);
    let shown_len = tag_len.min(max);
    let ellipsis = if shown_len < tag_len { "…" } else { "" };
    format!("{}{ellipsis}", bytes[..shown_len].escape_ascii())
}

fn key_range(key: &[u8], range_end: &[u8]) -> String {
    let first = abbreviate(key, VALUE_BYTES_MAX);
    match range_end {
        [] => first,
        [0] => format!("{first}.."),
        end => format!("{first}..{}", abbreviate(end, VALUE_BYTES_MAX)),
    }
}

fn put(request: &pb::PutRequest) -> String {
    let mut summary = format!("put {} ", abbreviate(&request.key, VALUE_BYTES_MAX));
    if request.ignore_value {
        summary.push_str("(ignore value)");
    } else {
        let _ = write!(summary, "= {}", abbreviate(&request.value, VALUE_BYTES_MAX));
    }
    if request.lease != 0 {
        let _ = write!(summary, " lease {}", request.lease);
    }
    summary
}

fn range(request: &pb::RangeRequest) -> String {
    let mut summary = key_range(&request.key, &request.range_end);
    if request.revision > 0 {
        let _ = write!(summary, " at {}", request.revision);
    }
    if request.limit > 0 {
        let _ = write!(summary, " limit {}", request.limit);
    }
    for (is_set, label) in [
        (request.serializable, " serializable"),
        (request.keys_only, " keys only"),
        (request.count_only, " count only"),
        (request.sort_order != 0, " sorted"),
    ] {
        if is_set {
            summary.push_str(label);
        }
    }
    summary
}

fn delete(request: &pb::DeleteRangeRequest) -> String {
    format!("delete {}", key_range(&request.key, &request.range_end))
}

fn txn(request: &pb::TxnRequest) -> String {
    let compares: Vec<_> = request.compare.iter().map(compare).collect();
    let branch = |ops: &[pb::RequestOp]| ops.iter().filter_map(|op| op.request.as_ref()).map(op).collect::<Vec<_>>();
    let (success, failure) = (branch(&request.success), branch(&request.failure));
    format!("txn if [{}] then [{}] else [{}]", compares.join(", "), success.join(", "), failure.join(", "))
}

fn op(request: &Request) -> String {
    match request {
        Request::RequestRange(request) => format!("get {}", range(request)),
        Request::RequestPut(request) => put(request),
        Request::RequestDeleteRange(request) => delete(request),
        Request::RequestTxn(request) => txn(request),
    }
}

fn compare(compare: &pb::Compare) -> String {
    let operator = ["=", ">", "<", "≠"].get(compare.result.unsigned_abs() as usize).copied().unwrap_or("?");
    let key = key_range(&compare.key, &compare.range_end);
    match &compare.target_union {
        Some(TargetUnion::Version(operand)) => format!("version({key}) {operator} {operand}"),
        Some(TargetUnion::CreateRevision(operand)) => format!("created({key}) {operator} {operand}"),
        Some(TargetUnion::ModRevision(operand)) => format!("modified({key}) {operator} {operand}"),
        Some(TargetUnion::Value(operand)) => {
            format!("value({key}) {operator} {}", abbreviate(operand, VALUE_BYTES_MAX))
        }
        Some(TargetUnion::Lease(operand)) => format!("lease({key}) {operator} {operand}"),
        None => format!("{key} {operator} nothing"),
    }
}

fn response_summary(kv_response: &KvResponse) -> String {
    match kv_response {
        KvResponse::Put(response) => {
            response.prev_kv.as_ref().map_or_else(String::new, |kv| format!(", was {}", key_value(kv)))
        }
        KvResponse::Range(response) => range_response(response),
        KvResponse::Delete(response) => format!(", {} deleted", response.deleted),
        KvResponse::Txn(response) => txn_response(response),
        KvResponse::HashKv(response) => format!(", hash {:08x} at {}", response.hash, response.hash_revision),
        KvResponse::Compact(_) => String::new(),
    }
}

fn range_response(response: &pb::RangeResponse) -> String {
    let pairs: Vec<_> = response.kvs.iter().take(SHOWN_MAX).map(key_value).collect();
    let more = if SHOWN_MAX < response.kvs.len() { ", …" } else { "" };
    format!(": {} of [{}{more}]", response.count, pairs.join(", "))
}

fn key_value(kv: &KeyValue) -> String {
    let (key, value) = (abbreviate(&kv.key, VALUE_BYTES_MAX), abbreviate(&kv.value, VALUE_BYTES_MAX));
    format!("{key}={value}@{}", kv.mod_revision)
}

fn txn_response(response: &pb::TxnResponse) -> String {
    let responses = response.responses.iter().filter_map(|op| op.response.as_ref());
    let summaries: Vec<_> = responses
        .map(|response| match response {
            Response::ResponseRange(response) => format!("got{}", range_response(response)),
            Response::ResponsePut(_) => "put".to_owned(),
            Response::ResponseDeleteRange(response) => format!("{} deleted", response.deleted),
            Response::ResponseTxn(response) => format!("txn{}", txn_response(response)),
        })
        .collect();
    format!(" {} [{}]", if response.succeeded { "then" } else { "else" }, summaries.join(", "))
}
