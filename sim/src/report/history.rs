//! Writes a history as JSON lines, so that independent checkers in any language can verify it.
//! `sim/history-format.md` describes the format.
//!
//! All client requests and responses are written in full, except that long values are abbreviated with a checksum.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::Path;

use detcd_proto::etcdserverpb as pb;
use detcd_proto::mvccpb::KeyValue;
use pb::compare::TargetUnion;
use pb::request_op::Request;
use pb::response_op::Response;

use crate::record::lease_writes::{LeaseRequest, LeaseWrite};
use crate::record::{History, KvRequest, KvResponse, Operation, Outcome};
use crate::report::json::{Object, list, text};
use crate::report::run_spec::RunSpec;
use crate::scenario::options::Options;

/// Values up to this length are written in full.
const FULL_VALUE_BYTES_MAX: usize = 24;
/// Number of leading bytes written for a longer value.
const VALUE_PREFIX_BYTES: usize = 16;

/// The contents of the first line, which identifies the run.
#[derive(Clone, Copy, Debug)]
pub struct Header<'a> {
    pub run_spec: &'a RunSpec,
    pub seed: u64,
    pub options: &'a Options,
}

/// Writes a history to `path`.
///
/// # Errors
/// The file cannot be created or written.
pub fn write(path: &Path, header: &Header<'_>, history: &History) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    writeln!(file, "{}", header_line(header, history))?;
    let mut lease_writes = history.lease_writes.iter().peekable();
    for operation in &history.operations {
        while let Some(write) = lease_writes.next_if(|write| write.completed < operation.completed) {
            writeln!(file, "{}", lease_line(write))?;
        }
        writeln!(file, "{}", line(operation))?;
    }
    lease_writes.try_for_each(|write| writeln!(file, "{}", lease_line(write)))?;
    file.flush()
}

fn header_line(header: &Header<'_>, history: &History) -> String {
    let Header { run_spec, seed, options } = header;
    let auto_compactions = history.auto_compactions.iter().flatten().map(ToString::to_string);
    let auto_compactions = list(&auto_compactions.collect::<Vec<_>>());
    let are_compactions_known = history.auto_compactions.is_some() || options.kept_history_seconds() == 0;
    let mutant = run_spec.mutant.as_ref().map_or("", |(_, name)| name.as_str());
    let object = Object::default()
        .with("format", &text("detcd-history"))
        .with("version", "1")
        .with("kind", &text(run_spec.kind.name()))
        .with("seed", &seed.to_string())
        .with("less", &text(&run_spec.overrides.to_string()))
        .with("mutant", &text(mutant))
        .with("commit", &text(&run_spec.commit))
        .with("members", &options.cluster.members.to_string());
    let object = if are_compactions_known { object.with("compacted", &auto_compactions) } else { object };
    object.with("operations", &(history.operations.len() + history.lease_writes.len()).to_string()).finish()
}

/// The JSON line for one operation.
#[must_use]
pub fn line(operation: &Operation) -> String {
    let Operation { client, request, invoked, completed, outcome, .. } = operation;
    Object::default()
        .with("client", &client.to_string())
        .with("invoked", &invoked.to_string())
        .with("completed", &completed.to_string())
        .with("ask", &encode_request(request))
        .with("outcome", &encode_outcome(outcome))
        .finish()
}

fn lease_line(write: &LeaseWrite) -> String {
    let (name, id) = match write.request {
        LeaseRequest::Grant(id) => ("grant", id),
        LeaseRequest::Revoke(id) => ("revoke", id),
    };
    let outcome = match &write.result {
        Ok(revision) => tagged("answered", &Object::default().number("revision", *revision).finish()),
        Err(status) if write.is_not_found() => {
            encode_outcome(&Outcome::Rejected(status.code(), status.message().to_owned()))
        }
        Err(status) => tagged("unknown", &text(status.message())),
    };
    Object::default()
        .with("client", &write.client.to_string())
        .with("invoked", &write.invoked.to_string())
        .with("completed", &write.completed.to_string())
        .with("ask", &tagged(name, &Object::default().number("id", id).finish()))
        .with("outcome", &outcome)
        .finish()
}

fn tagged(name: &str, value: &str) -> String {
    Object::default().with(name, value).finish()
}

fn encode_request(operation: &KvRequest) -> String {
    match operation {
        KvRequest::Put(request) => tagged("put", &put(request)),
        KvRequest::Range(request) => tagged("range", &range(request)),
        KvRequest::Stream(request) => tagged("stream", &range(request)),
        KvRequest::Delete(request) => tagged("delete", &delete(request)),
        KvRequest::Txn(request) => tagged("txn", &txn(request)),
        KvRequest::HashKv(request) => tagged("hash", &Object::default().number("revision", request.revision).finish()),
        KvRequest::Compact(request) => {
            let compact = Object::default().number("revision", request.revision).flag("physical", request.physical);
            tagged("compact", &compact.finish())
        }
    }
}

fn encode_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Success(response) => tagged("answered", &encode_response(response)),
        Outcome::Rejected(code, message) => {
            let rejected = Object::default().with("code", &text(&format!("{code:?}"))).with("text", &text(message));
            tagged("rejected", &rejected.finish())
        }
        Outcome::Refused(message) => tagged("refused", &text(message)),
        Outcome::Uncertain(message) => tagged("unknown", &text(message)),
    }
}

/// Encodes bytes as a string with one character per byte. A long value is cut to a prefix, followed by its length and
/// CRC-32C.
fn bytes(value: &[u8]) -> String {
    let to_chars = |bytes: &[u8]| bytes.iter().map(|byte| char::from(*byte)).collect::<String>();
    if value.len() <= FULL_VALUE_BYTES_MAX {
        return text(&to_chars(value));
    }
    text(&format!("{}~{}~{:08x}", to_chars(&value[..VALUE_PREFIX_BYTES]), value.len(), crc32c::crc32c(value)))
}

/// Adds a bytes field unless it is empty.
fn with_nonempty_bytes(object: Object, name: &str, value: &[u8]) -> Object {
    if value.is_empty() { object } else { object.with(name, &bytes(value)) }
}

fn put(request: &pb::PutRequest) -> String {
    let object = with_nonempty_bytes(Object::default().with("key", &bytes(&request.key)), "value", &request.value);
    let object = object.number("lease", request.lease).flag("prev_kv", request.prev_kv);
    object.flag("ignore_value", request.ignore_value).flag("ignore_lease", request.ignore_lease).finish()
}

fn range(request: &pb::RangeRequest) -> String {
    let object =
        with_nonempty_bytes(Object::default().with("key", &bytes(&request.key)), "range_end", &request.range_end);
    object
        .number("limit", request.limit)
        .number("revision", request.revision)
        .number("sort_order", request.sort_order.into())
        .number("sort_target", request.sort_target.into())
        .flag("serializable", request.serializable)
        .flag("keys_only", request.keys_only)
        .flag("count_only", request.count_only)
        .number("min_mod_revision", request.min_mod_revision)
        .number("max_mod_revision", request.max_mod_revision)
        .number("min_create_revision", request.min_create_revision)
        .number("max_create_revision", request.max_create_revision)
        .finish()
}

fn delete(request: &pb::DeleteRangeRequest) -> String {
    let object =
        with_nonempty_bytes(Object::default().with("key", &bytes(&request.key)), "range_end", &request.range_end);
    object.flag("prev_kv", request.prev_kv).finish()
}

fn txn(request: &pb::TxnRequest) -> String {
    let compares: Vec<_> = request.compare.iter().map(compare).collect();
    let branch = |ops: &[pb::RequestOp]| {
        let ops = ops.iter().map(|op| match &op.request {
            Some(Request::RequestPut(request)) => tagged("put", &put(request)),
            Some(Request::RequestRange(request)) => tagged("range", &range(request)),
            Some(Request::RequestDeleteRange(request)) => tagged("delete", &delete(request)),
            Some(Request::RequestTxn(request)) => tagged("txn", &txn(request)),
            None => Object::default().finish(),
        });
        list(&ops.collect::<Vec<_>>())
    };
    Object::default()
        .with("compare", &list(&compares))
        .with("success", &branch(&request.success))
        .with("failure", &branch(&request.failure))
        .finish()
}

fn compare(compare: &pb::Compare) -> String {
    let result = usize::try_from(compare.result).ok();
    let result = result.and_then(|result| ["equal", "greater", "less", "not_equal"].get(result).copied());
    let object =
        with_nonempty_bytes(Object::default().with("key", &bytes(&compare.key)), "range_end", &compare.range_end);
    let object = match result {
        Some(result) => object.with("result", &text(result)),
        None => object,
    };
    let (object, implied_target) = match &compare.target_union {
        Some(TargetUnion::Version(operand)) => (object.with("version", &operand.to_string()), Some(0)),
        Some(TargetUnion::CreateRevision(operand)) => (object.with("create_revision", &operand.to_string()), Some(1)),
        Some(TargetUnion::ModRevision(operand)) => (object.with("mod_revision", &operand.to_string()), Some(2)),
        Some(TargetUnion::Value(operand)) => (object.with("value", &bytes(operand)), Some(3)),
        Some(TargetUnion::Lease(operand)) => (object.with("lease", &operand.to_string()), Some(4)),
        None => (object, None),
    };
    if implied_target == Some(compare.target) {
        return object.finish();
    }
    object.with("target", &compare.target.to_string()).finish()
}

fn encode_response(result: &KvResponse) -> String {
    let header = |object: Object| match result.header() {
        None => object,
        Some(header) => {
            let member = text(&format!("{:016x}", header.member_id));
            object.with("member", &member).with("term", &header.raft_term.to_string())
        }
    };
    let object = header(Object::default());
    match result {
        KvResponse::Put(response) => put_response(object, response),
        KvResponse::Range(response) => range_response(object, response),
        KvResponse::Delete(response) => delete_response(object, response),
        KvResponse::Txn(response) => txn_response(object, response),
        KvResponse::HashKv(response) => revision(object, response.header.as_ref())
            .with("hash", &response.hash.to_string())
            .number("hash_revision", response.hash_revision)
            .number("compact_revision", response.compact_revision)
            .finish(),
        KvResponse::Compact(response) => revision(object, response.header.as_ref()).finish(),
    }
}

fn revision(object: Object, header: Option<&pb::ResponseHeader>) -> Object {
    object.number("revision", header.map_or(0, |header| header.revision))
}

fn put_response(object: Object, response: &pb::PutResponse) -> String {
    let object = revision(object, response.header.as_ref());
    match &response.prev_kv {
        Some(kv) => object.with("prev_kv", &key_value(kv)).finish(),
        None => object.finish(),
    }
}

fn range_response(object: Object, response: &pb::RangeResponse) -> String {
    let object = revision(object, response.header.as_ref()).with("kvs", &key_values(&response.kvs));
    object.number("count", response.count).flag("more", response.more).finish()
}

fn delete_response(object: Object, response: &pb::DeleteRangeResponse) -> String {
    let object = revision(object, response.header.as_ref()).number("deleted", response.deleted);
    object.with("prev_kvs", &key_values(&response.prev_kvs)).finish()
}

fn txn_response(object: Object, response: &pb::TxnResponse) -> String {
    let responses = response.responses.iter().filter_map(|op| op.response.as_ref());
    let responses = responses.map(|response| match response {
        Response::ResponsePut(response) => tagged("put", &put_response(Object::default(), response)),
        Response::ResponseRange(response) => tagged("range", &range_response(Object::default(), response)),
        Response::ResponseDeleteRange(response) => tagged("delete", &delete_response(Object::default(), response)),
        Response::ResponseTxn(response) => tagged("txn", &txn_response(Object::default(), response)),
    });
    let responses: Vec<_> = responses.collect();
    let object = revision(object, response.header.as_ref()).flag("succeeded", response.succeeded);
    object.with("responses", &list(&responses)).finish()
}

fn key_values(kvs: &[KeyValue]) -> String {
    list(&kvs.iter().map(key_value).collect::<Vec<_>>())
}

fn key_value(kv: &KeyValue) -> String {
    let object = with_nonempty_bytes(Object::default().with("key", &bytes(&kv.key)), "value", &kv.value);
    object
        .number("create_revision", kv.create_revision)
        .number("mod_revision", kv.mod_revision)
        .number("version", kv.version)
        .number("lease", kv.lease)
        .finish()
}
