//! Watch coalescing.
//!
//! A *feed* is one watcher on a member. A client's watcher is a cursor that is attached to a feed of its [`Topic`]. A
//! watcher that starts in the past gets its own feed, which merges with the others when it has caught up. If a stream's
//! outbox is full, its watchers detach until the client has read it, so a feed never waits for a client.
//!
//! This file handles clients, `feed` handles members' responses, `link` multiplexes feeds on streams to members, and
//! `progress` handles progress requests.
//!
//! Invariants:
//! - Every event below a watcher's cursor has been queued for it, and no other.
//! - A feed's cursor is not above that of any of its watchers.
//! - Every feed has a watcher.

mod feed;
mod link;
mod outbox;
mod progress;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use tonic::Status;

use self::feed::Feed;
use self::link::{Class, Links};
use self::outbox::{Outbox, Shared};
use self::progress::ProgressRequests;
use super::{Caller, Limits};

/// The watch ID of a rejection, and of a progress notification for the whole stream.
const NO_ID: i64 = -1;
/// The estimated overhead of a watcher.
const WATCHER_BYTES: usize = 1 << 10;

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct StreamId(u64);

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct FeedId(u64);

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct LinkId(u64);

type WatcherId = (StreamId, i64);

#[derive(Debug)]
pub(crate) enum Effect {
    /// Open a watch stream to a member.
    Open(LinkId, Caller),
    Close(LinkId),
    /// The link has requests to send.
    Send(LinkId),
    /// The stream's outbox is no longer empty.
    Readable(StreamId),
    /// The stream may accept requests again.
    Writable(StreamId),
    /// The stream is gone. Send these last bytes, then the status.
    End(StreamId, Option<Bytes>, Status),
}

/// Everything that must be equal for watchers to share a feed.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Topic {
    caller: Caller,
    key: Bytes,
    range_end: Bytes,
    filters: Vec<i32>,
    prev_kv: bool,
}

impl Topic {
    fn watcher_bytes(&self) -> usize {
        WATCHER_BYTES + self.key.len() + self.range_end.len()
    }
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum State {
    Attached(FeedId),
    Detached,
    /// As on a member, the ID stays in use until the client cancels it.
    Compacted,
}

struct Watcher {
    topic: Arc<Topic>,
    state: State,
    /// The requested start revision, or zero.
    start: i64,
    /// The cursor.
    next: i64,
    progress_notify: bool,
    fragment: bool,
}

#[derive(Default)]
struct Stream {
    caller: Caller,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    /// A watch ID and the header for its create response, which waits until a member has created the feed.
    creating: Option<(i64, pb::ResponseHeader)>,
    outbox: Outbox,
    has_detached: bool,
    /// The sequence number at which the outbox was last read or empty.
    last_read: u64,
    /// The highest revision that any watcher has been sent, or was created at without a start revision.
    newest_sent: i64,
}

/// All watch streams and feeds.
#[derive(Default)]
pub(crate) struct Hub {
    limits: Limits,
    streams: BTreeMap<StreamId, Stream>,
    feeds: BTreeMap<FeedId, Feed>,
    topics: BTreeMap<Arc<Topic>, BTreeSet<FeedId>>,
    links: Links,
    progress_requests: BTreeMap<StreamId, ProgressRequests>,
    /// A recent header from a member.
    header: pb::ResponseHeader,
    /// The source of IDs, and a logical clock.
    sequence: u64,
    watcher_bytes: usize,
    pub(crate) queued_bytes: usize,
    /// Raises the limit by the size of one very large response. Otherwise its readers would be ended at every attempt.
    overdraft_bytes: usize,
    /// The number of responses that members did not have to send.
    pub(crate) coalesced_responses: u64,
    pub(crate) effects: Vec<Effect>,
}

impl Hub {
    pub(crate) fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    pub(crate) fn open(&mut self, caller: Caller) -> StreamId {
        self.sequence += 1;
        self.streams.insert(StreamId(self.sequence), Stream { caller, ..Stream::default() });
        StreamId(self.sequence)
    }

    /// Removes a stream and discards its outbox. The client resumes from the last response that it received.
    pub(crate) fn end(&mut self, stream_id: StreamId, status: Status) {
        let Some(mut stream) = self.streams.remove(&stream_id) else { return };
        self.progress_requests.remove(&stream_id);
        for (id, watcher) in &stream.watchers {
            self.release((stream_id, *id), watcher);
        }
        self.effects.push(Effect::End(stream_id, stream.outbox.clear(&mut self.queued_bytes), status));
    }

    /// Whether the stream's next request may be handled. This orders the responses, and limits them.
    pub(crate) fn is_writable(&self, stream_id: StreamId) -> bool {
        let is_writable = |stream: &Stream| stream.creating.is_none() && stream.outbox.bytes < self.limits.stream_bytes;
        self.streams.get(&stream_id).is_some_and(is_writable)
    }

    /// Creates a watcher. `header` comes from the probe that authorized it.
    pub(crate) fn create(&mut self, stream_id: StreamId, request: &pb::WatchCreateRequest, header: pb::ResponseHeader) {
        self.header = header;
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let topic = Topic {
            caller: stream.caller.clone(),
            // Copies, because slices would keep the whole request alive.
            key: Bytes::copy_from_slice(&request.key),
            range_end: Bytes::copy_from_slice(&request.range_end),
            filters: [0, 1].into_iter().filter(|filter| request.filters.contains(filter)).collect(),
            prev_kv: request.prev_kv,
        };
        if !matches!(*topic.range_end, [] | [0]) && topic.range_end <= topic.key {
            return self.reject(stream_id, "mvcc: watcher range is empty", header);
        }
        if request.watch_id != 0 && stream.watchers.contains_key(&request.watch_id) {
            return self.reject(stream_id, "mvcc: duplicate watch ID provided on the WatchStream", header);
        }
        if self.limits.watcher_bytes < self.watcher_bytes + topic.watcher_bytes() {
            return self.reject(stream_id, "grpc-proxy: too many watchers; cancel some, or use more proxies", header);
        }
        self.watcher_bytes += topic.watcher_bytes();
        let mut id = request.watch_id;
        if id == 0 {
            id = (stream.next_id..i64::MAX).find(|id| !stream.watchers.contains_key(id)).expect("an ID is free");
            stream.next_id = id + 1;
        }
        let topic = self.topics.get_key_value(&topic).map_or_else(|| Arc::new(topic), |(topic, _)| Arc::clone(topic));
        let &pb::WatchCreateRequest { start_revision: start, progress_notify, fragment, .. } = request;
        let next = if start == 0 { header.revision + 1 } else { start };
        stream.watchers.insert(id, Watcher { topic, state: State::Detached, start, next, progress_notify, fragment });
        if start == 0 {
            // The client resumes this watcher at the revision of its create response.
            stream.newest_sent = stream.newest_sent.max(header.revision);
        }
        stream.creating = Some((id, header));
        self.attach((stream_id, id));
    }

    pub(crate) fn reject(&mut self, stream_id: StreamId, reason: &str, header: pb::ResponseHeader) {
        let response =
            pb::WatchResponse { created: true, canceled: true, cancel_reason: reason.into(), ..empty(header) };
        self.send((stream_id, NO_ID), &response);
    }

    pub(crate) fn cancel(&mut self, stream_id: StreamId, id: i64) {
        let Some(watcher) = self.streams.get_mut(&stream_id).and_then(|stream| stream.watchers.remove(&id)) else {
            return;
        };
        self.release((stream_id, id), &watcher);
        self.send((stream_id, id), &pb::WatchResponse { canceled: true, ..empty(self.header) });
        self.report_progress(stream_id);
    }

    /// The next bytes of the stream's gRPC response body.
    pub(crate) fn read(&mut self, stream_id: StreamId) -> Option<Bytes> {
        let stream = self.streams.get_mut(&stream_id)?;
        let was_full = self.limits.stream_bytes <= stream.outbox.bytes;
        let chunk = stream.outbox.next_chunk(&mut self.queued_bytes)?;
        stream.last_read = self.sequence;
        if was_full {
            self.effects.push(Effect::Writable(stream_id));
        }
        if stream.outbox.is_empty() && std::mem::take(&mut stream.has_detached) {
            let detached = stream.watchers.iter().filter(|(_, watcher)| watcher.state == State::Detached);
            let by_cursor: BTreeSet<_> = detached.map(|(id, watcher)| (watcher.next, *id)).collect();
            by_cursor.into_iter().for_each(|(_, id)| self.attach((stream_id, id)));
        }
        Some(chunk)
    }

    /// Ends stalled streams until the queued responses are within their limit. Called before each input, so that one
    /// response may exceed the limit.
    pub(crate) fn shed(&mut self) {
        if self.queued_bytes <= self.limits.queued_bytes / 2 {
            self.overdraft_bytes = 0;
        }
        let limit = self.limits.queued_bytes + self.overdraft_bytes;
        if self.queued_bytes <= limit {
            return;
        }
        let stalled = self.streams.iter().filter(|(_, stream)| !stream.outbox.is_empty());
        let mut stalled: BTreeSet<_> = stalled.map(|(id, stream)| (stream.last_read, *id)).collect();
        while limit < self.queued_bytes
            && let Some((_, id)) = stalled.pop_first()
        {
            self.end(id, Status::unavailable("grpc-proxy: the watch stream is read too slowly; resume its watchers"));
        }
    }

    fn release(&mut self, id: WatcherId, watcher: &Watcher) {
        self.watcher_bytes -= watcher.topic.watcher_bytes();
        if let State::Attached(feed_id) = watcher.state {
            self.leave(feed_id, id);
        }
    }

    fn watcher(&mut self, (stream_id, id): WatcherId) -> &mut Watcher {
        self.streams.get_mut(&stream_id).and_then(|stream| stream.watchers.get_mut(&id)).expect("the watcher exists")
    }

    fn send(&mut self, (stream_id, id): WatcherId, response: &pb::WatchResponse) {
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        if stream.outbox.is_empty() {
            stream.last_read = self.sequence;
            self.effects.push(Effect::Readable(stream_id));
        }
        stream.outbox.push(id, &Shared::new(response, &mut self.queued_bytes), &mut self.queued_bytes);
    }
}

fn empty(header: pb::ResponseHeader) -> pb::WatchResponse {
    pb::WatchResponse { header: Some(header), ..Default::default() }
}
