//! Progress requests. Each waits until all watchers of its stream have passed the revision at which it arrived.

use std::collections::{BTreeSet, VecDeque};

use detcd_proto::etcdserverpb as pb;

use super::{FeedId, Hub, NO_ID, State, StreamId, Watcher, empty};

/// Beyond this many waiting requests of a stream, the newest ones share a response.
const REQUESTS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct ProgressRequests {
    revisions: VecDeque<i64>,
    /// The watch ID at which the last check stopped. Starting there avoids quadratic time with many feeds.
    blocker: i64,
}

impl ProgressRequests {
    pub(super) fn newest(&self) -> i64 {
        self.revisions.iter().copied().max().unwrap_or(0)
    }
}

impl Hub {
    /// `header` comes from a probe that was sent after the request arrived.
    pub(crate) fn request_progress(&mut self, stream_id: StreamId, header: pb::ResponseHeader) {
        let Some(stream) = self.streams.get(&stream_id) else { return };
        self.header = header;
        let requests = self.progress_requests.entry(stream_id).or_default();
        requests.revisions.truncate(REQUESTS_MAX - 1);
        requests.revisions.push_back(header.revision);
        let mut behind = BTreeSet::new();
        for watcher in stream.watchers.values() {
            if let State::Attached(feed_id) = watcher.state
                && let Some(feed) = self.feeds.get_mut(&feed_id).filter(|feed| feed.awaited < header.revision)
            {
                feed.awaited = header.revision;
                behind.insert(feed_id);
            }
        }
        behind.into_iter().for_each(|feed_id| self.poll_progress(feed_id));
        self.report_progress(stream_id);
    }

    /// Requests a feed's progress if a client or a merge waits for it.
    pub(super) fn poll_progress(&mut self, feed_id: FeedId) {
        if let Some(feed) = self.feeds.get(&feed_id).filter(|feed| feed.needs_progress()) {
            self.refresh_cursors(feed.link_id);
        }
    }

    /// Responds to the stream's requests that no longer have to wait.
    pub(super) fn report_progress(&mut self, stream_id: StreamId) {
        while let Some(requests) = self.progress_requests.get_mut(&stream_id) {
            let Some(&revision) = requests.revisions.front() else {
                self.progress_requests.remove(&stream_id);
                return;
            };
            let stream = &self.streams[&stream_id];
            let is_active = |(id, watcher): &(&i64, &Watcher)| {
                watcher.state != State::Compacted && stream.creating.is_none_or(|(creating, _)| creating != **id)
            };
            let watchers = stream.watchers.range(requests.blocker..).chain(stream.watchers.range(..requests.blocker));
            let watchers = watchers.filter(is_active);
            if let Some((id, _)) = watchers.clone().find(|(_, watcher)| watcher.next <= revision) {
                requests.blocker = *id;
                return;
            }
            requests.revisions.pop_front();
            // Like a member, ignore the request while a start revision is in the future.
            if watchers.clone().all(|(_, watcher)| watcher.start < watcher.next) {
                let reached = watchers.map(|(id, watcher)| (*id, watcher.next - 1)).collect();
                self.notify(stream_id, reached);
            }
        }
    }

    /// A client resumes after the notified revision. If a watcher has been sent a later event, or starts later, a
    /// notification for the whole stream would move it back, so each watcher gets its own.
    fn notify(&mut self, stream_id: StreamId, mut reached: Vec<(i64, i64)>) {
        let Some(lowest) = reached.iter().map(|(_, revision)| *revision).min() else { return };
        let stream = self.streams.get_mut(&stream_id).expect("the stream exists");
        if stream.newest_sent <= lowest && reached.iter().all(|(id, _)| stream.watchers[id].start <= lowest) {
            reached = vec![(NO_ID, lowest)];
        }
        stream.newest_sent = reached.iter().map(|(_, revision)| *revision).fold(stream.newest_sent, i64::max);
        for (id, revision) in reached {
            self.send((stream_id, id), &empty(pb::ResponseHeader { revision, ..self.header }));
        }
    }
}
