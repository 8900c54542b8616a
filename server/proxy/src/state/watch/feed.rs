//! Feeds: opening, merging and resuming the watchers on members, and distributing their responses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use detcd_proto::etcdserverpb as pb;
use detcd_proto::mvccpb::Event;
use prost::Message as _;
use tonic::Status;

use super::outbox::{Shared, id_field};
use super::{Class, Effect, FeedId, Hub, LinkId, NO_ID, State, Topic, WatcherId, empty};

/// A feed that starts within this many revisions catches up in one batch.
const RECENT_REVISIONS: i64 = 1_000;

pub(super) struct Feed {
    pub(super) link_id: LinkId,
    topic: Arc<Topic>,
    watchers: BTreeSet<WatcherId>,
    /// The cursor.
    next: i64,
    /// Whether the member has created the watcher.
    is_created: bool,
    /// Whether it started at, or has reached, its member's current revision.
    is_synced: bool,
    /// The revision that a progress request waits for.
    pub(super) awaited: i64,
}

impl Feed {
    pub(super) fn create_request(&self) -> pb::WatchCreateRequest {
        pb::WatchCreateRequest {
            key: self.topic.key.clone(),
            range_end: self.topic.range_end.clone(),
            // A start revision in the future would suppress the progress notifications of the whole link.
            start_revision: if self.is_synced { 0 } else { self.next },
            progress_notify: true,
            filters: self.topic.filters.clone(),
            prev_kv: self.topic.prev_kv,
            ..Default::default()
        }
    }

    pub(super) const fn needs_progress(&self) -> bool {
        self.is_created && (!self.is_synced || self.next <= self.awaited)
    }
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

impl Hub {
    /// The number of watchers that members do not have to serve.
    pub(crate) fn coalesced_watchers(&self) -> usize {
        self.feeds.values().map(|feed| feed.watchers.len() - 1).sum()
    }

    /// Attaches a watcher to a feed that neither skips its events nor makes it wait for older history.
    pub(super) fn attach(&mut self, id: WatcherId) {
        let topic = Arc::clone(&self.watcher(id).topic);
        let next = self.watcher(id).next;
        let fits = |feed: &Feed| feed.next == next || feed.next < next && feed.is_synced;
        let existing = self.topics.get(&topic).into_iter().flatten().copied().find(|id| fits(&self.feeds[id]));
        let feed_id = existing.unwrap_or_else(|| self.open_feed(topic, next, None));
        self.join(feed_id, id);
    }

    fn open_feed(&mut self, topic: Arc<Topic>, next: i64, class: Option<Class>) -> FeedId {
        self.sequence += 1;
        let feed_id = FeedId(self.sequence);
        let is_synced = self.header.revision < next;
        let by_age = if self.header.revision - next < RECENT_REVISIONS { Class::Recent } else { Class::Historical };
        let link_id = self.link(feed_id, &topic.caller, class.unwrap_or(by_age));
        self.topics.entry(Arc::clone(&topic)).or_default().insert(feed_id);
        let feed = Feed { link_id, topic, watchers: BTreeSet::new(), next, is_created: false, is_synced, awaited: 0 };
        self.feeds.insert(feed_id, feed);
        feed_id
    }

    fn close_feed(&mut self, feed_id: FeedId) -> Option<Feed> {
        let feed = self.feeds.remove(&feed_id)?;
        let siblings = self.topics.get_mut(&feed.topic).expect("every feed is indexed");
        siblings.remove(&feed_id);
        if siblings.is_empty() {
            self.topics.remove(&feed.topic);
        }
        self.unlink(feed.link_id, feed_id);
        Some(feed)
    }

    fn join(&mut self, feed_id: FeedId, id: WatcherId) {
        self.watcher(id).state = State::Attached(feed_id);
        let feed = self.feeds.get_mut(&feed_id).expect("the feed exists");
        feed.watchers.insert(id);
        let awaited = self.progress_requests.get(&id.0).map_or(0, |requests| requests.newest());
        let is_awaited_anew = feed.awaited < awaited;
        feed.awaited = feed.awaited.max(awaited);
        if feed.is_created
            && let Some(stream) = self.streams.get_mut(&id.0)
            && let Some((_, header)) = stream.creating.take_if(|(creating, _)| *creating == id.1)
        {
            self.send(id, &pb::WatchResponse { created: true, ..empty(header) });
            self.effects.push(Effect::Writable(id.0));
        }
        if is_awaited_anew {
            self.poll_progress(feed_id);
        }
    }

    pub(super) fn leave(&mut self, feed_id: FeedId, id: WatcherId) {
        if self.feeds.get_mut(&feed_id).is_some_and(|feed| feed.watchers.remove(&id) && feed.watchers.is_empty()) {
            self.close_feed(feed_id);
        }
    }

    /// Replaces a feed by one that starts at the lowest cursor of its watchers.
    pub(super) fn resume(&mut self, feed_id: FeedId, class: Option<Class>) {
        let Some(Feed { topic, watchers, .. }) = self.close_feed(feed_id) else { return };
        let next = watchers.iter().map(|id| self.watcher(*id).next).min().expect("every feed has a watcher");
        let feed_id = self.open_feed(topic, next, class);
        watchers.into_iter().for_each(|id| self.join(feed_id, id));
    }

    /// Ends the streams of a feed's watchers.
    pub(super) fn fail(&mut self, feed_id: FeedId, status: &Status) {
        for (stream_id, _) in self.close_feed(feed_id).into_iter().flat_map(|feed| feed.watchers) {
            self.end(stream_id, status.clone());
        }
    }

    /// Rejects the watchers that still wait for their create response. Their streams continue.
    pub(super) fn reject_new_watchers(&mut self, feed_id: FeedId, reason: &str) {
        for (stream_id, id) in self.feeds.get(&feed_id).map(|feed| feed.watchers.clone()).unwrap_or_default() {
            let stream = self.streams.get_mut(&stream_id).expect("an attached watcher has a stream");
            let Some((_, header)) = stream.creating.take_if(|(creating, _)| *creating == id) else { continue };
            let watcher = stream.watchers.remove(&id).expect("the watcher exists");
            self.release((stream_id, id), &watcher);
            self.reject(stream_id, reason, header);
            self.effects.push(Effect::Writable(stream_id));
        }
    }

    /// Handles a member's response.
    pub(super) fn receive(&mut self, feed_id: FeedId, response: &pb::WatchResponse) {
        self.sequence += 1;
        self.shed();
        let Some(feed) = self.feeds.get_mut(&feed_id) else { return };
        if response.compact_revision != 0 {
            return self.on_compacted(feed_id, response);
        }
        if response.canceled {
            // Only authorization errors have this form. The probe passed, so usually the token has expired since.
            if !response.cancel_reason.starts_with("rpc error:") {
                self.reject_new_watchers(feed_id, &response.cancel_reason);
            }
            // Clients retry this code on a new stream, which gets a new token.
            let message = format!("grpc-proxy: a member rejected a watcher ({}); resume it", response.cancel_reason);
            return self.fail(feed_id, &Status::unavailable(message));
        }
        let header = response.header.unwrap_or_default();
        self.header = header;
        if response.created {
            if feed.is_synced != (header.revision < feed.next) {
                // A write overtook the request, or the member has not reached the start revision.
                feed.is_synced = !feed.is_synced;
                return self.recreate(feed_id);
            }
            if feed.is_synced {
                feed.next = header.revision + 1;
            }
            feed.is_created = true;
            feed.watchers.clone().into_iter().for_each(|id| self.join(feed_id, id));
            self.poll_progress(feed_id);
        } else {
            // While a member sends history, the header is ahead of the events.
            let reached = response.events.last().map_or(header.revision, revision);
            feed.next = feed.next.max(reached + 1);
            feed.is_synced |= header.revision <= reached;
            let queued_before = self.queued_bytes;
            self.distribute(feed_id, response, reached);
            let added = self.queued_bytes.saturating_sub(queued_before);
            if self.limits.queued_bytes / 2 < added {
                self.overdraft_bytes = self.overdraft_bytes.max(added);
            }
        }
        self.merge(feed_id);
    }

    fn on_compacted(&mut self, feed_id: FeedId, response: &pb::WatchResponse) {
        let response = pb::WatchResponse { watch_id: 0, ..response.clone() };
        for id in self.feeds[&feed_id].watchers.clone() {
            if self.watcher(id).next < response.compact_revision {
                self.watcher(id).state = State::Compacted;
                self.send(id, &response);
                self.leave(feed_id, id);
                self.report_progress(id.0);
            }
        }
        self.resume(feed_id, None);
    }

    /// Queues events or a progress notification, and advances the cursors beyond `reached`.
    fn distribute(&mut self, feed_id: FeedId, response: &pb::WatchResponse, reached: i64) {
        let watchers: Vec<WatcherId> = self.feeds[&feed_id].watchers.iter().copied().collect();
        let is_periodic = response.events.is_empty() && response.watch_id != NO_ID;
        let mut encodings = BTreeMap::new();
        let mut detached = Vec::new();
        let mut receivers = 0_u64;
        for ids in watchers.chunk_by(|a, b| a.0 == b.0) {
            let stream_id = ids[0].0;
            let total = &mut self.queued_bytes;
            let stream = self.streams.get_mut(&stream_id).expect("an attached watcher has a stream");
            let was_empty = stream.outbox.is_empty();
            let is_full = self.limits.stream_bytes <= stream.outbox.bytes;
            for &(_, id) in ids {
                let watcher = stream.watchers.get_mut(&id).expect("the watcher exists");
                let events =
                    &response.events[response.events.partition_point(|event| revision(event) < watcher.next)..];
                if is_full && !events.is_empty() {
                    (watcher.state, stream.has_detached) = (State::Detached, true);
                    detached.push((stream_id, id));
                    continue;
                }
                let notifies = is_periodic && watcher.progress_notify && watcher.start.max(watcher.next - 1) <= reached;
                watcher.next = watcher.next.max(reached + 1);
                if is_full || events.is_empty() && !notifies {
                    continue;
                }
                let limit = match watcher.fragment {
                    true => self.limits.fragment_bytes.saturating_sub(id_field(id).encoded_len()),
                    false => usize::MAX,
                };
                let encode = || Shared::events(self.header, events, limit, total);
                for part in encodings.entry((events.len(), limit)).or_insert_with(encode) {
                    stream.outbox.push(id, part, total);
                }
                stream.newest_sent = stream.newest_sent.max(reached);
                receivers += 1;
            }
            if was_empty && !stream.outbox.is_empty() {
                stream.last_read = self.sequence;
                self.effects.push(Effect::Readable(stream_id));
            }
            self.report_progress(stream_id);
        }
        self.coalesced_responses += receivers.saturating_sub(1);
        encodings.into_values().flatten().for_each(|part| part.release(&mut self.queued_bytes));
        detached.into_iter().for_each(|id| self.leave(feed_id, id));
    }

    /// Merges two synced feeds of a topic. The one with the lower cursor remains, because it skips nothing.
    fn merge(&mut self, feed_id: FeedId) {
        let is_live = |feed: &&Feed| feed.is_created && feed.is_synced;
        let Some(feed) = self.feeds.get(&feed_id).filter(is_live) else { return };
        let is_other = |id: &&FeedId| **id != feed_id && is_live(&&self.feeds[*id]);
        let Some(&other) = self.topics[&feed.topic].iter().find(is_other) else { return };
        let (from, to) = if self.feeds[&other].next <= feed.next { (feed_id, other) } else { (other, feed_id) };
        for id in self.close_feed(from).into_iter().flat_map(|feed| feed.watchers) {
            self.join(to, id);
        }
    }
}
