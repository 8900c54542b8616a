//! `--namespace`: adds a prefix to the keys of requests, and strips it from responses.
//!
//! As in etcd, the Lock and Election services are not namespaced. Clients of both proxies contend for the same keys.

use bytes::{Buf as _, Bytes};
use detcd_core::mvcc::key_range::{KeyRange, KeyRangeEnd};
use detcd_proto::etcdserverpb as pb;
use detcd_proto::mvccpb::KeyValue;
use pb::request_op::Request;
use pb::response_op::Response;
use tonic::Status;

use super::wire::rewrite;

#[derive(Clone)]
pub(super) struct Namespace(pub(super) Bytes);

impl Namespace {
    /// The method's name, if there is a prefix to apply.
    fn method<'a>(&self, path: &'a str) -> Option<&'a str> {
        path.rsplit('/').next().filter(|_| !self.0.is_empty())
    }

    pub(super) fn request(&self, path: &str, message: Bytes) -> Result<Bytes, Status> {
        // Outside a transaction an empty key stays empty, so that the member rejects it.
        let add = |key: &mut Bytes, range_end: &mut Bytes| {
            if !key.is_empty() {
                self.add(key, range_end);
            }
        };
        match self.method(path) {
            Some("Range" | "RangeStream") => {
                rewrite(message, |range: &mut pb::RangeRequest| add(&mut range.key, &mut range.range_end))
            }
            Some("Put") => rewrite(message, |put: &mut pb::PutRequest| add(&mut put.key, &mut Bytes::new())),
            Some("DeleteRange") => {
                rewrite(message, |delete: &mut pb::DeleteRangeRequest| add(&mut delete.key, &mut delete.range_end))
            }
            Some("Txn") => rewrite(message, |txn| self.add_to_txn(txn)),
            Some("Watch") => rewrite(message, |watch: &mut pb::WatchRequest| {
                if let Some(pb::watch_request::RequestUnion::CreateRequest(create)) = &mut watch.request_union {
                    self.add(&mut create.key, &mut create.range_end);
                }
            }),
            _ => Ok(message),
        }
    }

    pub(super) fn response(&self, path: &str, message: Bytes) -> Result<Bytes, Status> {
        match self.method(path) {
            Some("Range") => rewrite(message, |range: &mut pb::RangeResponse| self.strip(&mut range.kvs)),
            Some("RangeStream") => rewrite(message, |chunk: &mut pb::RangeStreamResponse| {
                self.strip(chunk.range_response.iter_mut().flat_map(|range| &mut range.kvs));
            }),
            Some("Put") => rewrite(message, |put: &mut pb::PutResponse| self.strip(&mut put.prev_kv)),
            Some("DeleteRange") => {
                rewrite(message, |delete: &mut pb::DeleteRangeResponse| self.strip(&mut delete.prev_kvs))
            }
            Some("Txn") => rewrite(message, |txn| self.strip_from_txn(txn)),
            Some("Watch") => rewrite(message, |watch: &mut pb::WatchResponse| {
                self.strip(watch.events.iter_mut().flat_map(|event| event.kv.iter_mut().chain(&mut event.prev_kv)));
            }),
            Some("LeaseTimeToLive") => rewrite(message, |lease: &mut pb::LeaseTimeToLiveResponse| {
                lease.keys.retain(|key| key.starts_with(&self.0));
                lease.keys.iter_mut().for_each(|key| key.advance(self.0.len()));
            }),
            _ => Ok(message),
        }
    }

    fn add(&self, key: &mut Bytes, range_end: &mut Bytes) {
        *key = [&self.0[..], key].concat().into();
        match &range_end[..] {
            [] => {}
            [0] => {
                if let KeyRangeEnd::Before(end) = KeyRange::of_prefix(&self.0).end {
                    *range_end = end;
                }
            }
            end => *range_end = [&self.0[..], end].concat().into(),
        }
    }

    fn add_to_txn(&self, txn: &mut pb::TxnRequest) {
        txn.compare.iter_mut().for_each(|compare| self.add(&mut compare.key, &mut compare.range_end));
        for request in txn.success.iter_mut().chain(&mut txn.failure).filter_map(|op| op.request.as_mut()) {
            match request {
                Request::RequestRange(range) => self.add(&mut range.key, &mut range.range_end),
                Request::RequestPut(put) => self.add(&mut put.key, &mut Bytes::new()),
                Request::RequestDeleteRange(delete) => self.add(&mut delete.key, &mut delete.range_end),
                Request::RequestTxn(txn) => self.add_to_txn(txn),
            }
        }
    }

    fn strip<'a>(&self, kvs: impl IntoIterator<Item = &'a mut KeyValue>) {
        kvs.into_iter().filter(|kv| kv.key.starts_with(&self.0)).for_each(|kv| kv.key.advance(self.0.len()));
    }

    fn strip_from_txn(&self, txn: &mut pb::TxnResponse) {
        for response in txn.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
            match response {
                Response::ResponseRange(range) => self.strip(&mut range.kvs),
                Response::ResponsePut(put) => self.strip(&mut put.prev_kv),
                Response::ResponseDeleteRange(delete) => self.strip(&mut delete.prev_kvs),
                Response::ResponseTxn(txn) => self.strip_from_txn(txn),
            }
        }
    }
}
