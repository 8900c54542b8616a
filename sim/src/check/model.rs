//! A simple reference model of etcd's KV semantics: it computes the response and changes of a request from the state
//! before it.
//!
//! It uses plain maps and is written only from the documented semantics. If it disagrees with the member, one of the
//! two has a bug.

use std::collections::BTreeMap;

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::mvccpb::KeyValue;
use pb::compare::TargetUnion;
use pb::request_op::Request;
use pb::response_op::Response;

use super::rows::{Change, Rows};

/// The store at one revision, plus the changes of the request being executed.
pub struct Model<'a> {
    /// The whole history.
    pub rows: &'a Rows,
    /// The keys that the request has changed so far, with `None` for a delete. Other keys are read from the history.
    changed: BTreeMap<Bytes, Option<KeyValue>>,
    /// The revision before the request.
    pub revision: i64,
    /// The changes that the request has made so far.
    pub changes: Vec<Change>,
}

/// The error message of a request that is rejected without changing anything.
pub type Rejection = &'static str;

/// The error for a request at a future revision.
pub const FUTURE: Rejection = "etcdserver: mvcc: required revision is a future revision";
const KEY_NOT_FOUND: Rejection = "etcdserver: key not found";

/// The branches that a transaction takes. They are chosen before any operation runs.
struct TxnPath<'a> {
    succeeded: bool,
    ops: Vec<TxnOp<'a>>,
}

enum TxnOp<'a> {
    Range(&'a pb::RangeRequest),
    Put(&'a pb::PutRequest),
    Delete(&'a pb::DeleteRangeRequest),
    Txn(TxnPath<'a>),
}

impl<'a> Model<'a> {
    /// The store as of `revision`.
    #[must_use]
    pub const fn at(rows: &'a Rows, revision: i64) -> Self {
        Self { rows, changed: BTreeMap::new(), revision, changes: Vec::new() }
    }

    /// The current value of a key.
    fn get(&self, key: &Bytes) -> Option<&KeyValue> {
        match self.changed.get(key) {
            Some(changed) => changed.as_ref(),
            None => self.rows.at(key, self.revision),
        }
    }

    /// The current key-value pairs in a range, in key order.
    fn get_range(&self, key: &Bytes, range_end: &[u8]) -> Vec<&KeyValue> {
        if range_end.is_empty() {
            return self.get(key).into_iter().collect();
        }
        let mut keys: Vec<&Bytes> = self.rows.keys().chain(self.changed.keys()).collect();
        keys.retain(|candidate| is_in_range(candidate, key, range_end));
        keys.sort_unstable();
        keys.dedup();
        keys.into_iter().filter_map(|candidate| self.get(candidate)).collect()
    }

    /// The revision that the request's changes get.
    const fn main(&self) -> i64 {
        self.revision + 1
    }

    /// The store's revision as the request currently sees it.
    fn current_revision(&self) -> i64 {
        if self.changes.is_empty() { self.revision } else { self.main() }
    }

    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Rejection> {
        if request.revision > self.revision {
            return Err(FUTURE);
        }
        let historical = Model::at(self.rows, request.revision);
        let state = if request.revision > 0 { &historical } else { self };
        let mut response = range_response(state.get_range(&request.key, &request.range_end), request);
        response.header = header(self.current_revision());
        Ok(response)
    }

    pub fn put(&mut self, request: &pb::PutRequest) -> Result<pb::PutResponse, Rejection> {
        let previous = self.get(&request.key).cloned();
        if (request.ignore_value || request.ignore_lease) && previous.is_none() {
            return Err(KEY_NOT_FOUND);
        }
        let revision = self.main();
        let value = match &previous {
            Some(previous) if request.ignore_value => previous.value.clone(),
            _ => request.value.clone(),
        };
        let kv = KeyValue {
            key: request.key.clone(),
            create_revision: previous.as_ref().map_or(revision, |previous| previous.create_revision),
            mod_revision: revision,
            version: previous.as_ref().map_or(1, |previous| previous.version + 1),
            value,
            lease: previous.as_ref().filter(|_| request.ignore_lease).map_or(request.lease, |previous| previous.lease),
        };
        self.changed.insert(request.key.clone(), Some(kv.clone()));
        self.changes.push(Change::Put(kv));
        Ok(pb::PutResponse { header: header(revision), prev_kv: previous.filter(|_| request.prev_kv) })
    }

    pub fn delete(&mut self, request: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let deleted: Vec<KeyValue> = self.get_range(&request.key, &request.range_end).into_iter().cloned().collect();
        for kv in &deleted {
            self.changed.insert(kv.key.clone(), None);
            self.changes.push(Change::Delete(kv.key.clone()));
        }
        pb::DeleteRangeResponse {
            header: header(self.current_revision()),
            deleted: deleted.len() as i64,
            prev_kvs: if request.prev_kv { deleted } else { Vec::new() },
        }
    }

    pub fn txn(&mut self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Rejection> {
        let path = self.choose_path(request);
        self.check_path(&path)?;
        let mut response = self.run(&path);
        response.header = header(self.current_revision());
        Ok(response)
    }

    fn choose_path<'r>(&self, request: &'r pb::TxnRequest) -> TxnPath<'r> {
        let succeeded = request.compare.iter().all(|compare| self.eval_compare(compare));
        let branch = if succeeded { &request.success } else { &request.failure };
        let ops = branch.iter().filter_map(|op| op.request.as_ref()).map(|request| match request {
            Request::RequestRange(request) => TxnOp::Range(request),
            Request::RequestPut(request) => TxnOp::Put(request),
            Request::RequestDeleteRange(request) => TxnOp::Delete(request),
            Request::RequestTxn(request) => TxnOp::Txn(self.choose_path(request)),
        });
        TxnPath { succeeded, ops: ops.collect() }
    }

    /// Validates the chosen branches before the first operation runs.
    fn check_path(&self, path: &TxnPath<'_>) -> Result<(), Rejection> {
        for op in &path.ops {
            match op {
                TxnOp::Range(request) if request.revision > self.revision => return Err(FUTURE),
                TxnOp::Put(request)
                    if (request.ignore_value || request.ignore_lease) && self.get(&request.key).is_none() =>
                {
                    return Err(KEY_NOT_FOUND);
                }
                TxnOp::Txn(path) => self.check_path(path)?,
                TxnOp::Range(_) | TxnOp::Put(_) | TxnOp::Delete(_) => {}
            }
        }
        Ok(())
    }

    fn run(&mut self, path: &TxnPath<'_>) -> pb::TxnResponse {
        let mut responses = Vec::new();
        for op in &path.ops {
            let expect_message = "the branch was validated";
            let response = match op {
                TxnOp::Range(request) => Response::ResponseRange(self.range(request).expect(expect_message)),
                TxnOp::Put(request) => Response::ResponsePut(self.put(request).expect(expect_message)),
                TxnOp::Delete(request) => Response::ResponseDeleteRange(self.delete(request)),
                TxnOp::Txn(path) => Response::ResponseTxn(self.run(path)),
            };
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        pb::TxnResponse { header: header(0), succeeded: path.succeeded, responses }
    }

    /// Evaluates a comparison. A missing key has zero for all numeric targets and fails every value comparison.
    fn eval_compare(&self, compare: &pb::Compare) -> bool {
        let kvs = self.get_range(&compare.key, &compare.range_end);
        if kvs.is_empty() {
            return compare.target != 3 && compare_kv(compare, &KeyValue::default());
        }
        kvs.iter().all(|kv| compare_kv(compare, kv))
    }
}

fn compare_kv(compare: &pb::Compare, kv: &KeyValue) -> bool {
    use std::cmp::Ordering::{Equal, Greater, Less};
    let operand = compare.target_union.as_ref();
    let order = match (compare.target, operand) {
        (0, Some(TargetUnion::Version(operand))) => kv.version.cmp(operand),
        (1, Some(TargetUnion::CreateRevision(operand))) => kv.create_revision.cmp(operand),
        (2, Some(TargetUnion::ModRevision(operand))) => kv.mod_revision.cmp(operand),
        (3, Some(TargetUnion::Value(operand))) => kv.value.cmp(operand),
        (4, Some(TargetUnion::Lease(operand))) => kv.lease.cmp(operand),
        // An operand that does not match the target is ignored, and the zero value is used.
        (0, _) => kv.version.cmp(&0),
        (1, _) => kv.create_revision.cmp(&0),
        (2, _) => kv.mod_revision.cmp(&0),
        (3, _) => kv.value.len().cmp(&0),
        (4, _) => kv.lease.cmp(&0),
        // An unknown target compares as equal to any operand.
        _ => Equal,
    };
    match compare.result {
        0 => order == Equal,
        1 => order == Greater,
        2 => order == Less,
        3 => order != Equal,
        _ => true,
    }
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..pb::ResponseHeader::default() })
}

/// Whether `candidate` is in the range that `key` and `range_end` encode on the wire.
pub(super) fn is_in_range(candidate: &[u8], key: &[u8], range_end: &[u8]) -> bool {
    match range_end {
        [] => candidate == key,
        [0] => key <= candidate,
        end => key <= candidate && candidate < end,
    }
}

/// Builds a range response from all key-value pairs in the range, applying each option in turn.
fn range_response(in_range: Vec<&KeyValue>, request: &pb::RangeRequest) -> pb::RangeResponse {
    let mut kvs: Vec<KeyValue> = in_range.into_iter().cloned().collect();
    let count = kvs.len() as i64;
    if request.count_only {
        return pb::RangeResponse { count, ..pb::RangeResponse::default() };
    }
    let bound = |bound: i64| Some(bound).filter(|bound| *bound != 0);
    kvs.retain(|kv| {
        bound(request.min_mod_revision).is_none_or(|min| kv.mod_revision >= min)
            && bound(request.max_mod_revision).is_none_or(|max| kv.mod_revision <= max)
            && bound(request.min_create_revision).is_none_or(|min| kv.create_revision >= min)
            && bound(request.max_create_revision).is_none_or(|max| kv.create_revision <= max)
    });
    match request.sort_target {
        0 => {}
        1 => kvs.sort_by_key(|kv| kv.version),
        2 => kvs.sort_by_key(|kv| kv.create_revision),
        3 => kvs.sort_by_key(|kv| kv.mod_revision),
        _ => kvs.sort_by(|left, right| left.value.cmp(&right.value)),
    }
    if request.sort_order == 2 {
        kvs.reverse();
    }
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let more = limit > 0 && kvs.len() > limit;
    if more {
        kvs.truncate(limit);
    }
    if request.keys_only {
        for kv in &mut kvs {
            kv.value = Bytes::new();
        }
    }
    pb::RangeResponse { header: None, kvs, more, count }
}
