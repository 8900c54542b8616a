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
const LEVELS_MAX: usize = 512;

/// The deepest nesting that the generated code decodes.
const LEVELS_GENERATED: usize = 49;

/// Field numbers of `InternalRaftRequest`.
const ID: u64 = 1;
const TXN: u64 = 6;
const HEADER: u64 = 100;
/// Field numbers of `TxnRequest`.
const COMPARE: u64 = 1;
const SUCCESS: u64 = 2;
const FAILURE: u64 = 3;
/// The field number of a nested transaction in `RequestOp`.
const INNER: u64 = 4;

/// A partially decoded transaction on the stack.
struct Open {
    request: TxnRequest,
    rest: Bytes,
    /// The field of the parent transaction that contains it: success or failure.
    list: u64,
}

impl Open {
    fn add(&mut self, list: u64, op: Op) {
        if list == SUCCESS { self.request.success.push(op) } else { self.request.failure.push(op) }
    }
}

/// Decodes a transaction that is too deep for the generated code. `None` for any other payload, or if it exceeds the
/// depth limit.
pub(super) fn request(payload: &Bytes) -> Option<Request> {
    let (mut id, mut header, mut found, mut rest) = (0, None, None, &payload[..]);
    while !rest.is_empty() {
        match wire::field(&mut rest)? {
            (ID, Value::Number(number)) => id = number,
            (HEADER, Value::Bytes(body)) => header = Some(pb::RequestHeader::decode(body).ok()?),
            (TXN, Value::Bytes(body)) => found = Some(txn(payload.slice_ref(body))?),
            _ => return None,
        }
    }
    let header = header.or_else(|| (id != 0).then(|| pb::RequestHeader { id, ..pb::RequestHeader::default() }))?;
    let pb::RequestHeader { id, username, auth_revision } = header;
    Some(Request { header: Header { id: Ticket(id), username, auth_revision }, command: Command::Txn(found?) })
}

/// Iterative, so that a peer's entry cannot overflow the stack.
fn txn(message: Bytes) -> Option<TxnRequest> {
    let mut open = vec![Open { request: TxnRequest::default(), rest: message, list: 0 }];
    let mut deepest = 1;
    loop {
        let innermost = open.last_mut()?;
        if innermost.rest.is_empty() {
            let Open { request, list, .. } = open.pop()?;
            match open.last_mut() {
                Some(outer) => outer.add(list, Op::Txn(request)),
                // The generated code supports this depth and rejected the payload, so it is corrupt.
                None => return (LEVELS_GENERATED < deepest).then_some(request),
            }
            continue;
        }
        match field(&mut innermost.rest)? {
            (COMPARE, body) => innermost.request.compare.push(compare(pb::Compare::decode(body).ok()?)),
            (list @ (SUCCESS | FAILURE), mut body) if !body.is_empty() => {
                let (kind, inner) = field(&mut body)?;
                if !body.is_empty() {
                    return None;
                }
                if kind != INNER {
                    innermost.add(list, op(kind, inner)?);
                } else if open.len() < LEVELS_MAX {
                    open.push(Open { request: TxnRequest::default(), rest: inner, list });
                    deepest = deepest.max(open.len());
                } else {
                    return None;
                }
            }
            (list @ (SUCCESS | FAILURE), _) => innermost.add(list, Op::Empty),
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
    fn a_deep_transaction_is_read_as_any_other() {
        for levels in [1, 2, LEVELS_GENERATED] {
            assert!(request(&payload(levels)).is_none() && entry::decode(payload(levels)).is_ok(), "{levels}");
        }
        for levels in [LEVELS_GENERATED + 1, 129, LEVELS_MAX] {
            let Command::Txn(read) = entry::decode(payload(levels)).expect("no deeper than allowed").command else {
                panic!("a transaction");
            };
            let (mut found, mut ops) = (1, &read.success);
            while let [Op::Txn(inner)] = &ops[..] {
                (found, ops) = (found + 1, &inner.failure);
            }
            assert_eq!(found, levels);
        }
        assert!(entry::decode(payload(LEVELS_MAX + 1)).is_err());
        let whole = payload(60);
        assert!(entry::decode(whole.slice(..whole.len() - 1)).is_err());
    }
}
