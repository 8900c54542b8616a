//! Generates requests that are invalid whatever the store contains, and unusual compares. The oracles decide which
//! responses are correct.

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use pb::compare::TargetUnion;
use pb::request_op::Request;

use crate::random::pick;
use crate::record::KvRequest;

/// An out-of-range value for every protobuf enum.
const INVALID_ENUM: i32 = 9;

/// A random request on `key` or on the empty key. Its puts write `value`.
pub(super) fn draw(rng: &mut Entropy, key: Bytes, value: Bytes) -> KvRequest {
    let put = pb::PutRequest { key: key.clone(), value, ..pb::PutRequest::default() };
    let range = pb::RangeRequest { key: key.clone(), ..pb::RangeRequest::default() };
    let delete = pb::DeleteRangeRequest { key: key.clone(), ..pb::DeleteRangeRequest::default() };
    let empty_key = Bytes::new();
    match rng.draw(0, 15) {
        0 => KvRequest::Put(pb::PutRequest { key: empty_key, ..put }),
        1 => KvRequest::Put(pb::PutRequest { ignore_value: true, ..put }),
        2 => KvRequest::Put(pb::PutRequest { ignore_lease: true, lease: 1, ..put }),
        3 => KvRequest::Range(pb::RangeRequest { key: empty_key, ..range }),
        4 => KvRequest::Range(pb::RangeRequest { sort_order: INVALID_ENUM, ..range }),
        5 => KvRequest::Range(pb::RangeRequest { sort_target: INVALID_ENUM, ..range }),
        6 => KvRequest::Stream(pb::RangeRequest { sort_order: 2, ..range }),
        7 => KvRequest::Stream(pb::RangeRequest { max_mod_revision: 5, ..range }),
        8 => KvRequest::Delete(pb::DeleteRangeRequest { key: empty_key, ..delete }),
        9 => txn(vec![Request::RequestPut(put.clone()), Request::RequestPut(put)]),
        10 => txn(vec![Request::RequestPut(put), Request::RequestDeleteRange(delete)]),
        11 => {
            let end = Bytes::from_static(b"l");
            let delete = pb::DeleteRangeRequest { range_end: end, ..delete };
            txn(vec![
                Request::RequestDeleteRange(delete.clone()),
                Request::RequestDeleteRange(delete),
                Request::RequestPut(put),
            ])
        }
        12 => txn(vec![Request::RequestRange(range); 129]),
        13 => KvRequest::Txn(pb::TxnRequest {
            success: vec![pb::RequestOp { request: None }],
            ..pb::TxnRequest::default()
        }),
        14 => {
            let compare = vec![compare(rng, empty_key)];
            KvRequest::Txn(pb::TxnRequest { compare, ..pb::TxnRequest::default() })
        }
        _ => {
            let compare = vec![compare(rng, key)];
            let success = vec![pb::RequestOp { request: Some(Request::RequestPut(put)) }];
            KvRequest::Txn(pb::TxnRequest { compare, success, failure: Vec::new() })
        }
    }
}

fn txn(requests: Vec<Request>) -> KvRequest {
    let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    KvRequest::Txn(pb::TxnRequest { success, ..pb::TxnRequest::default() })
}

/// A compare on the lease, on a target that does not match the given value, or with an invalid enum value.
fn compare(rng: &mut Entropy, key: Bytes) -> pb::Compare {
    let union_kind = pick(rng, &[TargetUnionKind::Lease, TargetUnionKind::Version]);
    let number = pick(rng, &[0, 0, 1]);
    pb::Compare {
        result: pick(rng, &[0, 0, 1, 2, 3, INVALID_ENUM]),
        target: pick(rng, &[4, 4, 4, 2, INVALID_ENUM]),
        key,
        range_end: Bytes::new(),
        target_union: Some(match union_kind {
            TargetUnionKind::Lease => TargetUnion::Lease(number),
            TargetUnionKind::Version => TargetUnion::Version(number),
        }),
    }
}

#[derive(Clone, Copy)]
enum TargetUnionKind {
    Lease,
    Version,
}
