//! The permissions that a request requires under etcd's rules: read or write access to every range that it names,
//! whichever transaction branch runs.

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use pb::request_op::Request;

use crate::record::Ask;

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
pub enum Need {
    /// Access to every key of a range, given as the request's `key` and `range_end`.
    Keys(Access, Bytes, Bytes),
    /// Access to every key attached to a lease.
    KeysOf(Access, i64),
    /// Any authenticated user.
    Name,
    /// The root role.
    Administrator,
}

impl Need {
    /// Whether this may be denied although the user has access to the start key. For an inverted range, etcd's lookup
    /// of that key skips some grants, depending on the shape of its tree.
    #[must_use]
    pub fn may_be_missed(&self) -> bool {
        matches!(self, Self::Keys(_, key, end) if !matches!(end[..], [] | [0]) && end <= key)
    }
}

/// The requirements of a workload client's request.
#[must_use]
pub fn of(ask: &Ask) -> Vec<Need> {
    match ask {
        Ask::Put(request) => of_put(request),
        Ask::Range(request) | Ask::Stream(request) => vec![of_range(request)],
        Ask::Delete(request) => of_delete(request),
        Ask::Txn(request) => of_txn(request),
        Ask::HashKv(_) | Ask::Compact(_) => vec![Need::Administrator],
    }
}

/// Attaching a key to a lease requires write access to the lease's other keys, because they all share its lifetime.
#[must_use]
pub fn of_put(request: &pb::PutRequest) -> Vec<Need> {
    let key = |access| Need::Keys(access, request.key.clone(), Bytes::new());
    let mut needs = vec![key(Access::Write)];
    needs.extend((request.lease != 0).then_some(Need::KeysOf(Access::Write, request.lease)));
    needs.extend(request.prev_kv.then(|| key(Access::Read)));
    needs
}

fn of_range(request: &pb::RangeRequest) -> Need {
    Need::Keys(Access::Read, request.key.clone(), request.range_end.clone())
}

/// `prev_kv` reveals the deleted values, so it also requires read access.
#[must_use]
pub fn of_delete(request: &pb::DeleteRangeRequest) -> Vec<Need> {
    let keys = |access| Need::Keys(access, request.key.clone(), request.range_end.clone());
    let mut needs = vec![keys(Access::Write)];
    needs.extend(request.prev_kv.then(|| keys(Access::Read)));
    needs
}

/// A compare reveals information about its keys, so it requires read access. Both branches are checked, because which
/// one runs also reveals information.
#[must_use]
pub fn of_txn(request: &pb::TxnRequest) -> Vec<Need> {
    let compared =
        request.compare.iter().map(|compare| Need::Keys(Access::Read, compare.key.clone(), compare.range_end.clone()));
    let mut needs: Vec<Need> = compared.collect();
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(request)) => needs.push(of_range(request)),
            Some(Request::RequestPut(request)) => needs.extend(of_put(request)),
            Some(Request::RequestDeleteRange(request)) => needs.extend(of_delete(request)),
            Some(Request::RequestTxn(request)) => needs.extend(of_txn(request)),
            None => {}
        }
    }
    needs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(request: Request) -> pb::RequestOp {
        pb::RequestOp { request: Some(request) }
    }

    #[test]
    fn only_a_range_that_ends_before_it_begins_may_be_missed() {
        let missed =
            |key: &'static str, end: &'static str| Need::Keys(Access::Read, key.into(), end.into()).may_be_missed();
        assert!(missed("b", "a") && missed("b", "b"));
        assert!(!missed("b", "") && !missed("b", "\0") && !missed("b", "c"));
    }

    #[test]
    fn every_range_of_a_transaction_counts_however_deep_it_lies() {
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
        let keys = |access, key: &'static str, end: &'static str| Need::Keys(access, key.into(), end.into());
        let expected = [
            keys(Access::Read, "c", ""),
            keys(Access::Write, "p", ""),
            Need::KeysOf(Access::Write, 7),
            keys(Access::Read, "p", ""),
            keys(Access::Write, "d", "e"),
            keys(Access::Read, "d", "e"),
            keys(Access::Read, "r", "\0"),
        ];
        assert_eq!(of(&Ask::Txn(outer)), expected);
    }
}
