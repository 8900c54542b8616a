//! Encodes a large response in chunks while it is being read: a range, a delete with previous key-values, or a
//! transaction that contains those or puts.
//!
//! Encoding a million keys at once would block a runtime thread and hold the data in memory twice. Protobuf fields are
//! simply concatenated, so only the key-value lists are encoded ahead, and the other fields are added around them at
//! the end.
//!
//! Invariant: the concatenated chunks equal the encoded message.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use detcd_io::memory::Charge;
use detcd_proto::etcdserverpb::response_op::Response;
use detcd_proto::etcdserverpb::{DeleteRangeResponse, PutResponse, RangeResponse, ResponseOp, TxnResponse};
use detcd_proto::mvccpb::KeyValue;
use prost::Message;
use tonic::Status;

use super::reply_budget::ReplyBudget;
use crate::task;

/// How long a client may leave a response unread under memory pressure.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Target chunk size. A chunk ends with the first key-value that reaches it.
const CHUNK_BYTES: usize = 64 * 1024;
/// Adjacent chunks below this size are merged, so that they do not become separate frames.
const SMALL_CHUNK_BYTES: usize = 4096;
/// A response with fewer key and value bytes than this is not chunked.
pub const CHUNKING_THRESHOLD_BYTES: usize = 2 * CHUNK_BYTES;

/// Request extension: the transport can send a [`ChunkedReply`].
#[derive(Clone, Copy, Debug)]
pub struct AcceptsChunks;

/// Response extension: the bytes to send instead of the response's message. Each chunk is consumed once; clones share
/// the remaining chunks.
#[derive(Clone, Debug)]
pub struct ChunkedReply(Arc<Mutex<Unsent>>);

#[derive(Debug)]
struct Unsent {
    /// `None` once the chunks were dropped because the client stalled.
    chunks: Option<VecDeque<Vec<u8>>>,
    charge: Option<Charge>,
}

impl ChunkedReply {
    /// Returns the next chunk of the length-prefixed message.
    #[must_use]
    pub fn next(&self) -> Option<Result<Bytes, Status>> {
        let Unsent { chunks, charge } = &mut *self.lock();
        let Some(chunks) = chunks else {
            let message =
                "etcdserver: the response was dropped, because its client stopped reading while memory was short";
            return Some(Err(Status::resource_exhausted(message)));
        };
        let chunk = chunks.pop_front()?;
        if let Some(charge) = charge {
            charge.shrink_to(charge.bytes().saturating_sub(chunk.len()));
        }
        Some(Ok(chunk.into()))
    }

    /// Holds `charge` for the unsent chunks. While `budget` is tight, a client that stops reading loses its response;
    /// otherwise it could block all large reads indefinitely.
    pub fn hold(&self, charge: Option<Charge>, budget: ReplyBudget) {
        self.lock().charge = charge;
        let unsent = Arc::downgrade(&self.0);
        task::spawn(async move {
            let mut last_remaining = None;
            while let Some(reply) = unsent.upgrade().map(Self) {
                let remaining = reply.lock().chunks.as_ref().map_or(0, VecDeque::len);
                if last_remaining.replace(remaining) == Some(remaining) && 0 < remaining && budget.is_tight() {
                    *reply.lock() = Unsent { chunks: None, charge: None };
                    return budget.count_refusal();
                }
                drop(reply);
                tokio::time::sleep(STALL_TIMEOUT).await;
            }
        });
    }

    fn lock(&self) -> MutexGuard<'_, Unsent> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The kind of a key-value list in a response.
#[derive(Clone, Copy, Debug)]
pub enum ListKind {
    /// The key-values of a range.
    Range,
    /// The previous key-value of a put; at most one.
    PutPrev,
    /// The previous key-values of a delete.
    DeletePrev,
}

impl ListKind {
    const fn field_number(self) -> u8 {
        match self {
            Self::Range | Self::PutPrev => 2,
            Self::DeletePrev => 3,
        }
    }
}

/// The leading key-values of a response's lists, encoded ahead of the rest.
#[derive(Debug, Default)]
pub struct EncodedLists {
    /// The encoded part of each list, with the list's index in the response.
    lists: VecDeque<(usize, Chunks)>,
    current_index: usize,
}

impl EncodedLists {
    /// Appends key-values to the current list.
    pub fn extend(&mut self, kind: ListKind, kvs: &[KeyValue]) {
        match self.lists.back_mut() {
            Some((index, chunks)) if *index == self.current_index => chunks.add_kvs(kind, kvs),
            _ => self.lists.push_back((self.current_index, Chunks::default().with_kvs(kind, kvs))),
        }
    }

    /// Advances to the next list. Every range, put and delete has one list, even if it is empty.
    pub const fn end_list(&mut self) {
        self.current_index += 1;
    }

    /// Combines the encoded lists with the rest of the response, leaving `rest` empty. Returns `None` if nothing was
    /// encoded ahead; `rest` is then the complete response.
    ///
    /// # Errors
    /// The response exceeds the maximum gRPC message size.
    pub fn finish(mut self, rest: &mut impl HasLists) -> Result<Option<ChunkedReply>, Status> {
        if self.lists.is_empty() {
            return Ok(None);
        }
        self.current_index = 0;
        let message = std::mem::take(rest).into_chunks(&mut self);
        assert!(self.lists.is_empty(), "every encoded list belongs to the response");
        let too_long = |_| Status::resource_exhausted(format!("grpc: message too large ({} bytes)", message.bytes));
        let length = u32::try_from(message.bytes).map_err(too_long)?;
        // The leading zero byte is gRPC's compression flag.
        let framed = Chunks::from([&[0][..], &length.to_be_bytes()].concat()).concat(message);
        Ok(Some(ChunkedReply(Arc::new(Mutex::new(Unsent { chunks: Some(framed.encoded), charge: None })))))
    }

    /// Returns the next list in full: its already encoded part, followed by `rest`.
    fn take_list(&mut self, kind: ListKind, rest: &[KeyValue]) -> Chunks {
        let encoded = self.lists.pop_front_if(|(index, _)| *index == self.current_index);
        self.end_list();
        encoded.map(|(_, chunks)| chunks).unwrap_or_default().with_kvs(kind, rest)
    }
}

/// A response that contains key-value lists.
pub trait HasLists: Default {
    /// Encodes the response, starting each of its lists with the corresponding part from `lists`.
    fn into_chunks(self, lists: &mut EncodedLists) -> Chunks;
}

impl HasLists for RangeResponse {
    fn into_chunks(self, lists: &mut EncodedLists) -> Chunks {
        let Self { header, kvs, more, count } = self;
        let head = Self { header, ..Self::default() };
        let tail = Self { more, count, ..Self::default() };
        Chunks::encode(&head).concat(lists.take_list(ListKind::Range, &kvs)).concat(Chunks::encode(&tail))
    }
}

impl HasLists for PutResponse {
    fn into_chunks(mut self, lists: &mut EncodedLists) -> Chunks {
        let kv = self.prev_kv.take();
        Chunks::encode(&self).concat(lists.take_list(ListKind::PutPrev, kv.as_slice()))
    }
}

impl HasLists for DeleteRangeResponse {
    fn into_chunks(mut self, lists: &mut EncodedLists) -> Chunks {
        let kvs = std::mem::take(&mut self.prev_kvs);
        Chunks::encode(&self).concat(lists.take_list(ListKind::DeletePrev, &kvs))
    }
}

impl HasLists for TxnResponse {
    fn into_chunks(mut self, lists: &mut EncodedLists) -> Chunks {
        const RESPONSES: u8 = 3;
        let responses = std::mem::take(&mut self.responses);
        responses
            .into_iter()
            .fold(Chunks::encode(&self), |all, op| all.concat(op.into_chunks(lists).into_field(RESPONSES)))
    }
}

impl HasLists for ResponseOp {
    fn into_chunks(self, lists: &mut EncodedLists) -> Chunks {
        const RANGE: u8 = 1;
        const PUT: u8 = 2;
        const DELETE_RANGE: u8 = 3;
        const TXN: u8 = 4;
        match self.response {
            Some(Response::ResponseRange(range)) => range.into_chunks(lists).into_field(RANGE),
            Some(Response::ResponseDeleteRange(delete)) => delete.into_chunks(lists).into_field(DELETE_RANGE),
            Some(Response::ResponseTxn(txn)) => txn.into_chunks(lists).into_field(TXN),
            Some(Response::ResponsePut(put)) => put.into_chunks(lists).into_field(PUT),
            None => Chunks::default(),
        }
    }
}

/// Consecutive chunks of an encoded message.
#[derive(Debug, Default)]
pub struct Chunks {
    encoded: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl From<Vec<u8>> for Chunks {
    fn from(chunk: Vec<u8>) -> Self {
        let mut chunks = Self::default();
        chunks.push(chunk);
        chunks
    }
}

impl Chunks {
    fn encode(message: &impl Message) -> Self {
        message.encode_to_vec().into()
    }

    fn concat(mut self, other: Self) -> Self {
        other.encoded.into_iter().for_each(|chunk| self.push(chunk));
        self
    }

    /// Wraps the chunks as a length-delimited field of an enclosing message.
    fn into_field(self, number: u8) -> Self {
        let mut head = vec![field_key(number)];
        prost::encode_length_delimiter(self.bytes, &mut head).expect("encoding into a Vec cannot fail");
        Self::from(head).concat(self)
    }

    fn with_kvs(mut self, kind: ListKind, kvs: &[KeyValue]) -> Self {
        self.add_kvs(kind, kvs);
        self
    }

    fn add_kvs(&mut self, kind: ListKind, mut kvs: &[KeyValue]) {
        while !kvs.is_empty() {
            let (mut count, mut bytes) = (0, 0);
            while count < kvs.len() && bytes < CHUNK_BYTES {
                let length = kvs[count].encoded_len();
                (count, bytes) = (count + 1, bytes + 1 + prost::length_delimiter_len(length) + length);
            }
            let mut chunk = Vec::with_capacity(bytes);
            for kv in &kvs[..count] {
                chunk.push(field_key(kind.field_number()));
                kv.encode_length_delimited(&mut chunk).expect("encoding into a Vec cannot fail");
            }
            self.push(chunk);
            kvs = &kvs[count..];
        }
    }

    fn push(&mut self, chunk: Vec<u8>) {
        self.bytes += chunk.len();
        match self.encoded.back_mut() {
            _ if chunk.is_empty() => {}
            Some(last) if chunk.len() < SMALL_CHUNK_BYTES && last.len() < SMALL_CHUNK_BYTES => last.extend(chunk),
            _ => self.encoded.push_back(chunk),
        }
    }
}

/// The protobuf key of a length-delimited field whose number is below 16.
const fn field_key(number: u8) -> u8 {
    (number << 3) | 2
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use detcd_io::memory::{Consumer, MemoryBudget, Shares};
    use detcd_proto::etcdserverpb::ResponseHeader;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const VALUE_BYTES_MAX: usize = 2 * CHUNK_BYTES;

    fn kvs() -> impl Strategy<Value = Vec<KeyValue>> {
        let sizes = prop_oneof![8 => 0..2_000_usize, 1 => Just(CHUNK_BYTES), 1 => 0..VALUE_BYTES_MAX];
        let kv = (sizes, any::<i64>(), 0..3_i64).prop_map(|(size, revision, lease)| KeyValue {
            key: Bytes::from(size.to_string()),
            value: Bytes::from(vec![b'v'; size]),
            create_revision: revision,
            lease,
            ..KeyValue::default()
        });
        vec(kv, 0..12)
    }

    fn header() -> impl Strategy<Value = Option<ResponseHeader>> {
        any::<i64>().prop_map(|revision| Some(ResponseHeader { revision, ..ResponseHeader::default() }))
    }

    fn range() -> impl Strategy<Value = RangeResponse> {
        let fields = (header(), kvs(), any::<bool>(), 0..9_i64);
        fields.prop_map(|(header, kvs, more, count)| RangeResponse { header, kvs, more, count })
    }

    fn delete() -> impl Strategy<Value = DeleteRangeResponse> {
        let fields = (header(), 0..9_i64, kvs());
        fields.prop_map(|(header, deleted, prev_kvs)| DeleteRangeResponse { header, deleted, prev_kvs })
    }

    fn txn_of(op: impl Strategy<Value = Option<Response>>) -> impl Strategy<Value = TxnResponse> {
        let fields = (header(), any::<bool>(), vec(op.prop_map(|response| ResponseOp { response }), 0..4));
        fields.prop_map(|(header, succeeded, responses)| TxnResponse { header, succeeded, responses })
    }

    fn txn() -> impl Strategy<Value = TxnResponse> {
        let simple = prop_oneof![
            range().prop_map(|range| Some(Response::ResponseRange(range))),
            delete().prop_map(|delete| Some(Response::ResponseDeleteRange(delete))),
            (header(), kvs())
                .prop_map(|(header, mut kvs)| Some(Response::ResponsePut(PutResponse { header, prev_kv: kvs.pop() }))),
            Just(None),
        ];
        txn_of(simple.prop_recursive(2, 8, 3, |op| txn_of(op).prop_map(|txn| Some(Response::ResponseTxn(txn)))))
    }

    /// Encodes two leading batches of `kvs` ahead. Their sizes are popped from `counts`.
    fn encode_list_ahead(kind: ListKind, kvs: &mut Vec<KeyValue>, counts: &mut Vec<usize>, lists: &mut EncodedLists) {
        for count in [counts.pop(), counts.pop()].into_iter().flatten().filter(|count| 0 < *count) {
            lists.extend(kind, &kvs.drain(..count.min(kvs.len())).collect::<Vec<_>>());
        }
        lists.end_list();
    }

    fn encode_txn_ahead(txn: &mut TxnResponse, counts: &mut Vec<usize>, lists: &mut EncodedLists) {
        for op in &mut txn.responses {
            match &mut op.response {
                Some(Response::ResponseRange(range)) => {
                    encode_list_ahead(ListKind::Range, &mut range.kvs, counts, lists)
                }
                Some(Response::ResponseDeleteRange(delete)) => {
                    encode_list_ahead(ListKind::DeletePrev, &mut delete.prev_kvs, counts, lists)
                }
                Some(Response::ResponseTxn(inner)) => encode_txn_ahead(inner, counts, lists),
                Some(Response::ResponsePut(put)) => {
                    let mut kvs = Vec::from_iter(put.prev_kv.take());
                    encode_list_ahead(ListKind::PutPrev, &mut kvs, counts, lists);
                    put.prev_kv = kvs.pop();
                }
                None => {}
            }
        }
    }

    /// Asserts that the client receives the complete response, whatever `encode_ahead` removes from it. Returns the
    /// number of chunks.
    fn check<T>(response: &T, encode_ahead: impl FnOnce(&mut T, &mut EncodedLists)) -> usize
    where
        T: HasLists + Message + Clone + Debug + PartialEq,
    {
        let (mut rest, mut lists) = (response.clone(), EncodedLists::default());
        encode_ahead(&mut rest, &mut lists);
        let Some(reply) = lists.finish(&mut rest).unwrap() else {
            assert_eq!(&rest, response);
            return 0;
        };
        let chunks: Vec<_> = std::iter::from_fn(|| reply.next()).map(Result::unwrap).collect();
        assert!(
            chunks.iter().all(|chunk| (1..CHUNK_BYTES + VALUE_BYTES_MAX + SMALL_CHUNK_BYTES).contains(&chunk.len()))
        );
        let message = response.encode_to_vec();
        assert!(chunks.concat() == [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat());
        chunks.len()
    }

    fn counts() -> impl Strategy<Value = Vec<usize>> {
        vec(prop_oneof![Just(0), 0..9_usize], 0..20)
    }

    proptest! {
        #[test]
        fn chunks_match_encoded_range_response(response in range(), mut counts in counts()) {
            check(&response, |rest, lists| encode_list_ahead(ListKind::Range, &mut rest.kvs, &mut counts, lists));
        }

        #[test]
        fn chunks_match_encoded_delete_response(response in delete(), mut counts in counts()) {
            check(&response, |rest, lists| encode_list_ahead(ListKind::DeletePrev, &mut rest.prev_kvs, &mut counts, lists));
        }

        #[test]
        fn chunks_match_encoded_txn_response(response in txn(), mut counts in counts()) {
            check(&response, |rest, lists| encode_txn_ahead(rest, &mut counts, lists));
        }
    }

    #[test]
    fn small_responses_are_merged_into_one_chunk() {
        let range_response = RangeResponse { kvs: vec![KeyValue::default()], count: 1, ..RangeResponse::default() };
        let responses = vec![ResponseOp { response: Some(Response::ResponseRange(range_response)) }; 100];
        let response = TxnResponse { responses, ..TxnResponse::default() };
        assert_eq!(check(&response, |rest, lists| encode_txn_ahead(rest, &mut vec![1; 200], lists)), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_response_is_dropped_only_under_memory_pressure() {
        for (charged, is_dropped) in [(300_000, false), (600_000, true)] {
            let memory = MemoryBudget::new(Shares::default().with(Consumer::Responses, 1_000_000));
            let mut lists = EncodedLists::default();
            lists.extend(ListKind::Range, &[KeyValue::default()]);
            let reply = lists.finish(&mut RangeResponse::default()).unwrap().unwrap();
            reply.hold(
                memory.try_charge(Consumer::Responses, charged),
                ReplyBudget::new(memory.clone(), Duration::ZERO),
            );
            tokio::time::sleep(3 * STALL_TIMEOUT).await;
            assert_eq!(memory.used(Consumer::Responses) == 0, is_dropped);
            assert_eq!(reply.next().unwrap().is_err(), is_dropped);
        }
    }

    #[test]
    fn response_over_grpc_size_limit_is_rejected() {
        // Zeroed pages that are never touched use no memory.
        let chunks = Chunks::from(vec![0; 1 << 30]);
        let chunks = (0..3).fold(chunks, |chunks, _| chunks.concat(vec![0; 1 << 30].into()));
        let lists = EncodedLists { lists: [(0, chunks)].into(), current_index: 1 };
        let status = lists.finish(&mut RangeResponse::default()).unwrap_err();
        assert_eq!(status.code(), tonic::Code::ResourceExhausted);
    }
}
