//! The permissions that a request requires under etcd's rules: read or write access to every range that it names,
//! whichever transaction branch runs.

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use pb::request_op::Request;

use crate::record::KvRequest;

/// The type of access to a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Access {
    /// Reveals the key's value or existence.
    Read,
    /// Modifies the key.
    Write,
}

/// One permission that a request requires.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Requirement {
    /// Access to every key of a range, given as the request's `key` and `range_end`.
    Keys(Access, Bytes, Bytes),
    /// Access to every key attached to a lease.
    LeaseKeys(Access, i64),
    /// Any authenticated user.
    Authenticated,
    /// The root role.
    Administrator,
}

impl Requirement {
    /// Whether this may be denied although the user has access to the start key. For an inverted range, etcd's lookup
    /// of that key skips some grants, depending on the shape of its tree.
    #[must_use]
    pub fn may_be_spuriously_denied(&self) -> bool {
        matches!(self, Self::Keys(_, key, end) if !matches!(end[..], [] | [0]) && end <= key)
    }
}

/// The requirements of a workload client's request.
#[must_use]
pub fn for_request(request: &KvRequest) -> Vec<Requirement> {
    match request {
        KvRequest::Put(request) => for_put(request),
        KvRequest::Range(request) | KvRequest::Stream(request) => vec![for_range(request)],
        KvRequest::Delete(request) => for_delete(request),
        KvRequest::Txn(request) => for_txn(request),
        KvRequest::HashKv(_) | KvRequest::Compact(_) => vec![Requirement::Administrator],
    }
}

/// Attaching a key to a lease requires write access to the lease's other keys, because they all share its lifetime.
#[must_use]
pub fn for_put(request: &pb::PutRequest) -> Vec<Requirement> {
    let key = |access| Requirement::Keys(access, request.key.clone(), Bytes::new());
    let mut requirements = vec![key(Access::Write)];
    requirements.extend((request.lease != 0).then_some(Requirement::LeaseKeys(Access::Write, request.lease)));
    requirements.extend(request.prev_kv.then(|| key(Access::Read)));
    requirements
}

fn for_range(request: &pb::RangeRequest) -> Requirement {
    Requirement::Keys(Access::Read, request.key.clone(), request.range_end.clone())
}

/// `prev_kv` reveals the deleted values, so it also requires read access.
#[must_use]
pub fn for_delete(request: &pb::DeleteRangeRequest) -> Vec<Requirement> {
    let keys = |access| Requirement::Keys(access, request.key.clone(), request.range_end.clone());
    let mut requirements = vec![keys(Access::Write)];
    requirements.extend(request.prev_kv.then(|| keys(Access::Read)));
    requirements
}

/// A compare reveals information about its keys, so it requires read access. Both branches are checked, because which
/// one runs also reveals information.
#[must_use]
pub fn for_txn(request: &pb::TxnRequest) -> Vec<Requirement> {
    let compare_reads = request
        .compare
        .iter()
        .map(|compare| Requirement::Keys(Access::Read, compare.key.clone(), compare.range_end.clone()));
    let mut requirements: Vec<Requirement> = compare_reads.collect();
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(request)) => requirements.push(for_range(request)),
            Some(Request::RequestPut(request)) => requirements.extend(for_put(request)),
            Some(Request::RequestDeleteRange(request)) => requirements.extend(for_delete(request)),
            Some(Request::RequestTxn(request)) => requirements.extend(for_txn(request)),
            None => {}
        }
    }
    requirements
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(request: Request) -> pb::RequestOp {
        pb::RequestOp { request: Some(request) }
    }

    #[test]
    fn only_empty_or_inverted_range_may_be_spuriously_denied() {
        let may_be_denied = |key: &'static str, end: &'static str| {
            Requirement::Keys(Access::Read, key.into(), end.into()).may_be_spuriously_denied()
        };
        assert!(may_be_denied("b", "a") && may_be_denied("b", "b"));
        assert!(!may_be_denied("b", "") && !may_be_denied("b", "\0") && !may_be_denied("b", "c"));
    }

    #[test]
    fn nested_txn_requires_access_to_every_range() {
        let put = pb::PutRequest { key: "p".into(), lease: 7, prev_kv: true, ..pb::PutRequest::default() };
        let delete = pb::DeleteRangeRequest { key: "d".into(), range_end: "e".into(), prev_kv: true };
        let inner = pb::TxnRequest {
            compare: vec![pb::Compare { key: "c".into(), ..pb::Compare::default() }],
            success: vec![op(Request::RequestPut(put))],
            failure: vec![op(Request::RequestDeleteRange(delete))],
        };
        let range = pb::RangeRequest { key: "r".into(), range_end: "\0".into(), ..pb::RangeRequest::default() };
        let outer = pb::TxnRequest {
            compare: Vec::new(),
            success: vec![op(Request::RequestTxn(inner))],
            failure: vec![op(Request::RequestRange(range))],
        };
        let keys = |access, key: &'static str, end: &'static str| Requirement::Keys(access, key.into(), end.into());
        let expected = [
            keys(Access::Read, "c", ""),
            keys(Access::Write, "p", ""),
            Requirement::LeaseKeys(Access::Write, 7),
            keys(Access::Read, "p", ""),
            keys(Access::Write, "d", "e"),
            keys(Access::Read, "d", "e"),
            keys(Access::Read, "r", "\0"),
        ];
        assert_eq!(for_request(&KvRequest::Txn(outer)), expected);
    }
}
