//! The unsent responses of a client's watch stream.
//!
//! A response is encoded once, without its watch ID, and shared. Protobuf fields may come in any order, so each
//! watcher's ID is written in front of it.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use detcd_core::watch::fragment::fragment_counts;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::mvccpb::Event;
use prost::Message as _;

use crate::state::prefix;

/// Small responses are copied into chunks of about this size. Larger ones are sent without a copy.
const CHUNK_BYTES: usize = 16 << 10;
/// The estimated overhead of a queue entry. It also exceeds the gRPC prefix plus a watch ID.
const ENTRY_BYTES: usize = 32;
/// An empty queue keeps this capacity.
const IDLE_ENTRIES: usize = 64;

/// An encoded response without a watch ID. It counts towards the total until its last reference is released.
#[derive(Clone)]
pub(super) struct Shared(Arc<Bytes>);

impl Shared {
    pub(super) fn new(response: &pb::WatchResponse, total: &mut usize) -> Self {
        let encoded = response.encode_to_vec();
        *total += encoded.len();
        Self(Arc::new(encoded.into()))
    }

    pub(super) fn release(self, total: &mut usize) {
        *total -= Arc::into_inner(self.0).map_or(0, |encoded| encoded.len());
    }

    /// Encodes `events` as one response, or as fragments below `limit` bytes.
    pub(super) fn events(
        header: pb::ResponseHeader,
        mut events: &[Event],
        limit: usize,
        total: &mut usize,
    ) -> Vec<Self> {
        let base = |fragment| pb::WatchResponse { header: Some(header), fragment, ..Default::default() };
        let size = |event: &Event| 1 + prost::length_delimiter_len(event.encoded_len()) + event.encoded_len();
        let sizes: Vec<usize> = events.iter().map(size).collect();
        let encode = |count| {
            let part = events.split_off(..count).expect("the counts add up to the number of events");
            Self::new(&pb::WatchResponse { events: part.to_vec(), ..base(!events.is_empty()) }, total)
        };
        let counts = fragment_counts(&sizes, base(false).encoded_len(), base(true).encoded_len(), limit);
        counts.into_iter().map(encode).collect()
    }
}

/// A response that encodes as only the watch ID field.
pub(super) fn id_field(watch_id: i64) -> pb::WatchResponse {
    pb::WatchResponse { watch_id, ..Default::default() }
}

#[derive(Default)]
pub(super) struct Outbox {
    entries: VecDeque<(i64, Shared)>,
    /// Adjacent entries with the same response count it once.
    pub(super) bytes: usize,
    /// Whether the first entry's prefix and ID have been sent.
    is_started: bool,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn push(&mut self, id: i64, response: &Shared, total: &mut usize) {
        self.bytes += cost(response, self.entries.back());
        *total += ENTRY_BYTES;
        self.entries.push_back((id, response.clone()));
    }

    fn pop(&mut self, total: &mut usize) {
        let Some((_, response)) = self.entries.pop_front() else { return };
        self.bytes -= cost(&response, self.entries.front());
        *total -= ENTRY_BYTES;
        response.release(total);
        if self.is_empty() {
            self.entries.shrink_to(IDLE_ENTRIES);
        }
    }

    /// Discards everything. Returns the remainder of a partly sent response, without which the client cannot read the
    /// stream's status.
    pub(super) fn clear(&mut self, total: &mut usize) -> Option<Bytes> {
        let remainder = if self.is_started { self.next_chunk(total) } else { None };
        while !self.is_empty() {
            self.pop(total);
        }
        remainder
    }

    /// The next bytes of the gRPC response body.
    pub(super) fn next_chunk(&mut self, total: &mut usize) -> Option<Bytes> {
        let (_, Shared(first)) = self.entries.front()?;
        if std::mem::take(&mut self.is_started) {
            let encoded = Bytes::clone(first);
            self.pop(total);
            return Some(encoded);
        }
        let mut chunk = Vec::with_capacity(CHUNK_BYTES.min(self.entries.len() * (first.len() + ENTRY_BYTES)));
        while let Some((id, Shared(encoded))) = self.entries.front() {
            if !chunk.is_empty() && CHUNK_BYTES < chunk.len() + ENTRY_BYTES + encoded.len() {
                break;
            }
            let id = id_field(*id);
            chunk.put_slice(&prefix(id.encoded_len() + encoded.len()));
            id.encode_raw(&mut chunk);
            if CHUNK_BYTES < encoded.len() {
                self.is_started = true;
                break;
            }
            chunk.put_slice(encoded);
            self.pop(total);
        }
        Some(chunk.into())
    }
}

fn cost(response: &Shared, neighbor: Option<&(i64, Shared)>) -> usize {
    let is_repeated = neighbor.is_some_and(|(_, other)| Arc::ptr_eq(&other.0, &response.0));
    ENTRY_BYTES + if is_repeated { 0 } else { response.0.len() }
}
