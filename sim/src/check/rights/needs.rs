//! What a request needs, by etcd's rules: for each range that it names, whichever way it will take, the right to read or to write it.

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use pb::request_op::Request;

use crate::record::Ask;

/// What is done with a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Access {
    /// Its value, or whether it is there, shows.
    Read,
    /// It changes.
    Write,
}

/// One thing that somebody must be allowed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Need {
    /// To do this with all keys of a range, written as requests have it.
    Keys(Access, Bytes, Bytes),
    /// To do this with every key that hangs on a lease.
    KeysOf(Access, i64),
    /// To be anybody at all.
    Name,
    /// To be an administrator.
    Administrator,
}

impl Need {
    /// Whether this may be refused to somebody who may do it with the first key: etcd's search for that key in a range that ends before it begins passes over some grants, by the shape of its tree.
    #[must_use]
    pub fn may_be_missed(&self) -> bool {
        matches!(self, Self::Keys(_, key, end) if !matches!(end[..], [] | [0]) && end <= key)
    }
}

/// The needs of what a client of the load asks for.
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

/// To hang a key on a lease is to let the lease's other keys live or die with it.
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

/// What was there before shows, if that is asked for.
#[must_use]
pub fn of_delete(request: &pb::DeleteRangeRequest) -> Vec<Need> {
    let keys = |access| Need::Keys(access, request.key.clone(), request.range_end.clone());
    let mut needs = vec![keys(Access::Write)];
    needs.extend(request.prev_kv.then(|| keys(Access::Read)));
    needs
}

/// A comparison shows something of its keys. Both lists count, since which one runs shows something, too.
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
