//! Decodes transactions that are nested deeper than the 49 levels that prost's generated code accepts.
//!
//! detcd rejects such requests from its own clients, but an etcd member may propose one, and the committed entry must
//! be applied like any other.

use bytes::Bytes;
use detcd_core::command::{Command, Header, Op, Request, TxnRequest};
use detcd_core::ids::Ticket;
use detcd_proto::etcdserverpb as pb;
use prost::Message as _;

use super::request::{compare, delete_range, put, range};
use super::wire::{self, Value};

/// etcd's limit on operations per transaction (128 by default) also limits the nesting depth.
const DEPTH_MAX: usize = 512;

/// The deepest nesting that the generated code decodes.
const PROST_DEPTH_MAX: usize = 49;

/// Field numbers of `InternalRaftRequest`.
const ID: u64 = 1;
const TXN: u64 = 6;
const HEADER: u64 = 100;
/// Field numbers of `TxnRequest`.
const COMPARE: u64 = 1;
const SUCCESS: u64 = 2;
const FAILURE: u64 = 3;
/// The field number of a nested transaction in `RequestOp`.
const REQUEST_TXN: u64 = 4;

/// A partially decoded transaction on the stack.
struct PartialTxn {
    request: TxnRequest,
    rest: Bytes,
    /// The field of the parent transaction that contains it: success or failure.
    branch: u64,
}

impl PartialTxn {
    fn add(&mut self, branch: u64, op: Op) {
        if branch == SUCCESS { self.request.success.push(op) } else { self.request.failure.push(op) }
    }
}

/// Decodes a transaction that is too deep for the generated code. `None` for any other payload, or if it exceeds the
/// depth limit.
pub(super) fn request(payload: &Bytes) -> Option<Request> {
    let mut id = 0;
    let mut header = None;
    let mut txn_request = None;
    let mut rest = &payload[..];
    while !rest.is_empty() {
        match wire::field(&mut rest)? {
            (ID, Value::Varint(number)) => id = number,
            (HEADER, Value::Bytes(body)) => header = Some(pb::RequestHeader::decode(body).ok()?),
            (TXN, Value::Bytes(body)) => txn_request = Some(txn(payload.slice_ref(body))?),
            _ => return None,
        }
    }
    let header = header.or_else(|| (id != 0).then(|| pb::RequestHeader { id, ..pb::RequestHeader::default() }))?;
    let pb::RequestHeader { id, username, auth_revision } = header;
    Some(Request { header: Header { id: Ticket(id), username, auth_revision }, command: Command::Txn(txn_request?) })
}

/// Iterative, so that a peer's entry cannot overflow the stack.
fn txn(message: Bytes) -> Option<TxnRequest> {
    let mut stack = vec![PartialTxn { request: TxnRequest::default(), rest: message, branch: 0 }];
    let mut max_depth = 1;
    loop {
        let innermost = stack.last_mut()?;
        if innermost.rest.is_empty() {
            let PartialTxn { request, branch, .. } = stack.pop()?;
            match stack.last_mut() {
                Some(outer) => outer.add(branch, Op::Txn(request)),
                // The generated code supports this depth and rejected the payload, so it is corrupt.
                None => return (PROST_DEPTH_MAX < max_depth).then_some(request),
            }
            continue;
        }
        match field(&mut innermost.rest)? {
            (COMPARE, body) => innermost.request.compare.push(compare(pb::Compare::decode(body).ok()?)),
            (branch @ (SUCCESS | FAILURE), mut body) if !body.is_empty() => {
                let (kind, inner) = field(&mut body)?;
                if !body.is_empty() {
                    return None;
                }
                if kind != REQUEST_TXN {
                    innermost.add(branch, op(kind, inner)?);
                } else if stack.len() < DEPTH_MAX {
                    stack.push(PartialTxn { request: TxnRequest::default(), rest: inner, branch });
                    max_depth = max_depth.max(stack.len());
                } else {
                    return None;
                }
            }
            (branch @ (SUCCESS | FAILURE), _) => innermost.add(branch, Op::Empty),
            _ => return None,
        }
    }
}

fn op(kind: u64, body: Bytes) -> Option<Op> {
    match kind {
        1 => pb::RangeRequest::decode(body).ok().map(|request| Op::Range(range(request))),
        2 => pb::PutRequest::decode(body).ok().map(|request| Op::Put(put(request))),
        3 => pb::DeleteRangeRequest::decode(body).ok().map(|request| Op::DeleteRange(delete_range(request))),
        _ => None,
    }
}

/// Consumes the next field of a message whose fields are all length-delimited.
fn field(message: &mut Bytes) -> Option<(u64, Bytes)> {
    let mut rest = &message[..];
    let Some((number, Value::Bytes(body))) = wire::field(&mut rest) else { return None };
    let (body, rest) = (message.slice_ref(body), message.slice_ref(rest));
    *message = rest;
    Some((number, body))
}

#[cfg(test)]
mod tests {
    use super::super::entry;
    use super::*;

    /// A put nested in `levels` transactions. Each inner transaction has a compare.
    fn nested(levels: usize) -> pb::TxnRequest {
        let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        let mut op = pb::request_op::Request::RequestPut(put);
        for _ in 1..levels {
            let failure = vec![pb::RequestOp { request: Some(op) }];
            let compare = vec![pb::Compare { key: "c".into(), ..Default::default() }];
            op = pb::request_op::Request::RequestTxn(pb::TxnRequest { compare, failure, ..Default::default() });
        }
        pb::TxnRequest { success: vec![pb::RequestOp { request: Some(op) }], ..Default::default() }
    }

    fn payload(levels: usize) -> Bytes {
        let header = Some(pb::RequestHeader { id: 7, username: "u".into(), auth_revision: 3 });
        pb::InternalRaftRequest { header, txn: Some(nested(levels)), ..Default::default() }.encode_to_vec().into()
    }

    #[test]
    fn deeply_nested_txn_decodes_up_to_depth_limit() {
        for levels in [1, 2, PROST_DEPTH_MAX] {
            assert!(request(&payload(levels)).is_none() && entry::decode(payload(levels)).is_ok(), "{levels}");
        }
        for levels in [PROST_DEPTH_MAX + 1, 129, DEPTH_MAX] {
            let Command::Txn(decoded) = entry::decode(payload(levels)).expect("within the depth limit").command else {
                panic!("expected a transaction");
            };
            let (mut depth, mut ops) = (1, &decoded.success);
            while let [Op::Txn(inner)] = &ops[..] {
                (depth, ops) = (depth + 1, &inner.failure);
            }
            assert_eq!(depth, levels);
        }
        assert!(entry::decode(payload(DEPTH_MAX + 1)).is_err());
        let encoded = payload(60);
        assert!(entry::decode(encoded.slice(..encoded.len() - 1)).is_err());
    }
}
