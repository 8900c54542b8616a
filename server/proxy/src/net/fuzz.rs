//! Fuzz target for the proxy's gRPC framing and its rewriting of messages. The input is an HTTP body.
//!
//! The messages do not depend on how the body is split, and no transaction reaches a key outside the namespace.

use std::convert::Infallible;

use axum::body::Body;
use bytes::Bytes;
use detcd_proto::etcdserverpb::TxnRequest;
use detcd_proto::etcdserverpb::request_op::Request;
use futures_util::{FutureExt as _, StreamExt as _, stream};

use super::namespace::Namespace;
use super::wire::{Budget, Reader, decode};

const METHODS: [&str; 7] = ["Range", "RangeStream", "Put", "DeleteRange", "Txn", "Watch", "LeaseTimeToLive"];

fn messages(input: &[u8], chunk_bytes: usize) -> Vec<Option<Bytes>> {
    let chunks: Vec<_> = input.chunks(chunk_bytes).map(|chunk| Ok::<_, Infallible>(chunk.to_vec())).collect();
    let reader = Reader::new(Body::from_stream(stream::iter(chunks)), &Budget::new(4096, 8192), false);
    reader.messages().map(Result::ok).collect().now_or_never().expect("the body is in memory")
}

fn assert_confined(txn: &TxnRequest) {
    let check = |key: &[u8], end: &[u8]| assert!(key.starts_with(b"ns/") && end <= &b"ns0"[..] && end != [0]);
    txn.compare.iter().for_each(|compare| check(&compare.key, &compare.range_end));
    for request in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
        match request {
            Request::RequestRange(range) => check(&range.key, &range.range_end),
            Request::RequestPut(put) => check(&put.key, b""),
            Request::RequestDeleteRange(delete) => check(&delete.key, &delete.range_end),
            Request::RequestTxn(txn) => assert_confined(txn),
        }
    }
}

/// Returns whether the body had a transaction.
#[must_use]
pub fn forward(input: &[u8]) -> bool {
    let (namespace, whole) = (Namespace("ns/".into()), messages(input, usize::MAX));
    assert_eq!(messages(input, 3), whole);
    let mut has_txn = false;
    for message in whole.into_iter().flatten() {
        for method in METHODS {
            let _ = (namespace.request(method, message.clone()), namespace.response(method, message.clone()));
        }
        if let Ok(txn) = namespace.request("Txn", message).and_then(decode) {
            assert_confined(&txn);
            has_txn = true;
        }
    }
    has_txn
}

#[cfg(test)]
mod tests {
    #[test]
    fn proxy_seeds_and_their_variants_pass() {
        detcd_tests::seeds::replay("proxy", super::forward);
    }
}
