//! The keys and KV requests with which [`ownership`](super::ownership) implements locks and elections.

use bytes::Bytes;
use detcd_core::watch::{Create, Filter, WatchOptions};
use detcd_proto::{etcdserverpb as pb, mvccpb};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;

/// Builds the range request for the owner's key.
pub(super) fn oldest_key_request(name: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest {
        key: prefix(name),
        range_end: prefix_end(name),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..pb::RangeRequest::default()
    }
}

/// Builds a request to watch a range from revision `start`.
pub(super) fn watch_request(key: Bytes, range_end: Bytes, start: i64, filter: Filter) -> Create {
    let options = WatchOptions { filter, ..WatchOptions::default() };
    Create { id: 0, key, range_end, start, options, progress_notify: false }
}

/// The common prefix of a name's keys.
pub(super) fn prefix(name: &Bytes) -> Bytes {
    [name, &b"/"[..]].concat().into()
}

/// The exclusive range end for that prefix.
pub(super) fn prefix_end(name: &Bytes) -> Bytes {
    [name, &b"0"[..]].concat().into()
}

/// The key for a lease. The ID is formatted as Go formats it: in hexadecimal, with a sign.
pub(super) fn contender_key(name: &Bytes, lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    [name, format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

pub(super) fn compare_create_revision(key: Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key,
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

/// Deletes a contender's key, but only while an older key exists.
pub(super) fn withdrawal_while_waiting(name: &Bytes, key: Bytes, create_revision: i64) -> pb::TxnRequest {
    withdrawal(name, key, create_revision, Vec::new())
}

/// Deletes a contender's key, unless it is the oldest and has been written again since its creation.
pub(super) fn withdrawal_by_creator(name: &Bytes, key: Bytes, create_revision: i64) -> pb::TxnRequest {
    let is_unclaimed = pb::Compare {
        target: CompareTarget::Version.into(),
        target_union: Some(TargetUnion::Version(1)),
        ..compare_create_revision(key.clone(), create_revision)
    };
    let if_oldest = ops([Op::RequestTxn(when(is_unclaimed, delete(key.clone())))]);
    withdrawal(name, key, create_revision, if_oldest)
}

fn withdrawal(name: &Bytes, key: Bytes, create_revision: i64, if_oldest: Vec<pb::RequestOp>) -> pb::TxnRequest {
    // A compare over a range holds if it holds for every key in the range.
    let is_oldest = pb::Compare {
        result: CompareResult::Greater.into(),
        range_end: prefix_end(name),
        ..compare_create_revision(prefix(name), create_revision - 1)
    };
    let by_position =
        pb::TxnRequest { compare: vec![is_oldest], success: if_oldest, failure: ops([delete(key.clone())]) };
    when(compare_create_revision(key, create_revision), Op::RequestTxn(by_position))
}

/// A transaction that runs `op` if `compare` holds.
pub(super) fn when(compare: pb::Compare, op: Op) -> pb::TxnRequest {
    pb::TxnRequest { compare: vec![compare], success: ops([op]), failure: Vec::new() }
}

pub(super) fn delete(key: Bytes) -> Op {
    Op::RequestDeleteRange(pb::DeleteRangeRequest { key, ..pb::DeleteRangeRequest::default() })
}

pub(super) fn ops<const N: usize>(ops: [Op; N]) -> Vec<pb::RequestOp> {
    ops.map(|op| pb::RequestOp { request: Some(op) }).into()
}

/// The first key of the range response at `index` in a transaction response.
pub(super) fn first_kv(response: &pb::TxnResponse, index: usize) -> Option<&mvccpb::KeyValue> {
    match &response.responses.get(index)?.response {
        Some(OpResponse::ResponseRange(range)) => range.kvs.first(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_suffix_matches_go_hex_lease_id() {
        let name = Bytes::from_static(b"a\xff");
        let key = |lease| contender_key(&name, lease);
        assert_eq!(key(0x7fff_0a0b), &b"a\xff/7fff0a0b"[..]);
        assert_eq!(key(-0x2a), &b"a\xff/-2a"[..]);
        assert_eq!(key(i64::MIN), &b"a\xff/-8000000000000000"[..]);
        for lease in [1, -1, i64::MIN, i64::MAX] {
            assert!(prefix(&name) < key(lease) && key(lease) < prefix_end(&name));
        }
    }
}
