//! Links: the watch streams to members. Feeds of one caller share them, because a stream costs a member as much as
//! eight watchers.
//!
//! A member responds to a progress request only when all watchers of the link are synced, and may drop it otherwise.
//! In etcd, a create response can also overtake the response to an earlier progress request. That notification says
//! nothing about the new feed, and would make it skip its history.
//!
//! Invariants:
//! - A notification reaches only the feeds that are known to be older than it.
//! - Every link has a feed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use detcd_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use tonic::{Code, Status};

use super::{Caller, Effect, FeedId, Hub, LinkId, NO_ID};

const FEEDS_MAX: usize = 256;
/// With this many unanswered progress requests, a link takes no new feeds, which could keep it unsynced forever.
const UNANSWERED_MAX: u64 = 8;

/// Only feeds of the same class share a link.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Class {
    Recent,
    /// Starts far in the past, and would delay the progress notifications of the others.
    Historical,
    Alone(FeedId),
}

/// A feed's watcher on the member.
struct Slot {
    feed_id: FeedId,
    /// The number of progress requests that preceded the create request.
    requested_before: u64,
    /// The revision of the create response.
    created_at: i64,
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Progress {
    Idle,
    Due,
    /// `repeats` if another request is due after the response.
    Sent {
        repeats: bool,
    },
}

#[derive(Default)]
pub(super) struct Links {
    pub(super) open: BTreeMap<LinkId, Link>,
    /// Those that accept another feed.
    pub(super) vacancies: BTreeSet<(Caller, Class, LinkId)>,
}

pub(super) struct Link {
    caller: Caller,
    class: Class,
    /// Each with its watch ID, once the member has assigned one.
    feeds: BTreeMap<FeedId, Option<i64>>,
    unsent_creates: BTreeSet<FeedId>,
    unsent_cancels: Vec<i64>,
    /// In request order, because a rejection has no watch ID.
    creating: VecDeque<Slot>,
    slots: BTreeMap<i64, Slot>,
    progress: Progress,
    /// The number of progress requests sent.
    requested: u64,
    /// At least this many of them were answered or dropped.
    settled: u64,
    /// Whether the member has rejected a feed since the last cancellation. A new link may reach another member.
    is_full: bool,
}

impl Link {
    const fn new(caller: Caller, class: Class) -> Self {
        Self {
            caller,
            class,
            feeds: BTreeMap::new(),
            unsent_creates: BTreeSet::new(),
            unsent_cancels: Vec::new(),
            creating: VecDeque::new(),
            slots: BTreeMap::new(),
            progress: Progress::Idle,
            requested: 0,
            settled: 0,
            is_full: false,
        }
    }

    fn has_vacancy(&self) -> bool {
        let used = self.unsent_creates.len() + self.creating.len() + self.slots.len() + self.unsent_cancels.len();
        used < FEEDS_MAX && self.requested < self.settled + UNANSWERED_MAX && !self.is_full
    }

    fn add(&mut self, feed_id: FeedId) {
        self.feeds.insert(feed_id, None);
        self.unsent_creates.insert(feed_id);
    }

    fn remove(&mut self, feed_id: FeedId) {
        self.unsent_creates.remove(&feed_id);
        if let Some(watch_id) = self.feeds.remove(&feed_id).flatten() {
            self.slots.remove(&watch_id);
            self.unsent_cancels.push(watch_id);
            self.is_full = false;
        }
    }

    /// Returns the feed that a create response is for, unless it was closed meanwhile.
    fn on_created(&mut self, response: &pb::WatchResponse) -> Option<FeedId> {
        let slot = Slot { created_at: response.header.unwrap_or_default().revision, ..self.creating.pop_front()? };
        let feed_id = slot.feed_id;
        if response.canceled {
            self.is_full = true;
        } else if let Some(watch_id) = self.feeds.get_mut(&feed_id) {
            *watch_id = Some(response.watch_id);
            self.slots.insert(response.watch_id, slot);
        } else {
            self.unsent_cancels.push(response.watch_id);
        }
        self.feeds.contains_key(&feed_id).then_some(feed_id)
    }

    /// Returns the feeds that a notification for the whole link applies to.
    fn on_progress(&mut self, revision: i64) -> Vec<FeedId> {
        let older = self.slots.values().filter(|slot| slot.created_at < revision);
        self.settled = older.map(|slot| slot.requested_before).fold(self.settled, u64::max) + 1;
        let covered = self.slots.values().filter(|slot| slot.requested_before < self.settled);
        let covered: Vec<_> = covered.map(|slot| slot.feed_id).collect();
        let repeats = matches!(self.progress, Progress::Due | Progress::Sent { repeats: true });
        self.progress = if repeats || covered.len() < self.slots.len() { Progress::Due } else { Progress::Idle };
        covered
    }
}

impl Hub {
    /// Adds a feed to a link with a vacancy, or to a new one.
    pub(super) fn link(&mut self, feed_id: FeedId, caller: &Caller, class: Class) -> LinkId {
        let key = |id| (caller.clone(), class, LinkId(id));
        let vacant = self.links.vacancies.range(key(0)..=key(u64::MAX)).next().map(|(.., link_id)| *link_id);
        let link_id = vacant.unwrap_or(LinkId(feed_id.0));
        if vacant.is_none() {
            self.links.open.insert(link_id, Link::new(caller.clone(), class));
            self.effects.push(Effect::Open(link_id, caller.clone()));
        }
        self.update_link(link_id, |link| link.add(feed_id));
        link_id
    }

    pub(super) fn unlink(&mut self, link_id: LinkId, feed_id: FeedId) {
        self.update_link(link_id, |link| link.remove(feed_id));
        if self.links.open.get(&link_id).is_some_and(|link| link.feeds.is_empty()) {
            self.close_link(link_id);
        }
    }

    /// Replaces a feed's watcher with a new one on the same member.
    pub(super) fn recreate(&mut self, feed_id: FeedId) {
        self.update_link(self.feeds[&feed_id].link_id, |link| {
            link.remove(feed_id);
            link.add(feed_id);
        });
    }

    /// Changes a link, if it is still open. Keeps the index of vacancies current, and wakes the link's sender.
    fn update_link<T>(&mut self, link_id: LinkId, change: impl FnOnce(&mut Link) -> T) -> Option<T> {
        let link = self.links.open.get_mut(&link_id)?;
        let result = change(link);
        let key = (link.caller.clone(), link.class, link_id);
        if link.has_vacancy() {
            self.links.vacancies.insert(key);
        } else {
            self.links.vacancies.remove(&key);
        }
        if !link.unsent_cancels.is_empty() || !link.unsent_creates.is_empty() || link.progress == Progress::Due {
            self.effects.push(Effect::Send(link_id));
        }
        Some(result)
    }

    /// Returns the link's feeds, which the caller must resume or close.
    fn close_link(&mut self, link_id: LinkId) -> Vec<FeedId> {
        let Some(link) = self.links.open.remove(&link_id) else { return Vec::new() };
        self.links.vacancies.remove(&(link.caller, link.class, link_id));
        self.effects.push(Effect::Close(link_id));
        link.feeds.into_keys().collect()
    }

    /// The next request to send. Requests are built on demand, so none accumulate behind a stalled member.
    pub(crate) fn next_request(&mut self, link_id: LinkId) -> Option<RequestUnion> {
        let create = self.links.open.get(&link_id)?.unsent_creates.first().map(|id| self.feeds[id].create_request());
        self.update_link(link_id, |link| {
            if let Some(watch_id) = link.unsent_cancels.pop() {
                return Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
            }
            if let Some(feed_id) = link.unsent_creates.pop_first() {
                link.creating.push_back(Slot { feed_id, requested_before: link.requested, created_at: 0 });
                return create.map(RequestUnion::CreateRequest);
            }
            (link.progress == Progress::Due).then(|| {
                (link.progress, link.requested) = (Progress::Sent { repeats: false }, link.requested + 1);
                RequestUnion::ProgressRequest(pb::WatchProgressRequest {})
            })
        })?
    }

    /// Passes a member's response to its feeds.
    pub(crate) fn on_response(&mut self, link_id: LinkId, response: &pb::WatchResponse) {
        let feed_id = if response.created {
            self.update_link(link_id, |link| link.on_created(response)).flatten()
        } else if response.watch_id == NO_ID {
            let covered =
                self.update_link(link_id, |link| link.on_progress(response.header.unwrap_or_default().revision));
            return covered.into_iter().flatten().for_each(|feed_id| self.receive(feed_id, response));
        } else {
            self.links.open.get(&link_id).and_then(|link| link.slots.get(&response.watch_id)).map(|slot| slot.feed_id)
        };
        if let Some(feed_id) = feed_id {
            self.receive(feed_id, response);
        }
    }

    /// Requests the progress of a link's feeds. Also called periodically, or a feed without events would resume at a
    /// compacted revision.
    pub(crate) fn refresh_cursors(&mut self, link_id: LinkId) {
        self.update_link(link_id, |link| match &mut link.progress {
            Progress::Sent { repeats } => *repeats = true,
            progress => *progress = Progress::Due,
        });
    }

    /// Must be called some time after each progress request, because the member may have dropped it, or may lag.
    pub(crate) fn retry_progress(&mut self, link_id: LinkId) {
        let Some(link) = self.links.open.get(&link_id) else { return };
        let is_unanswered = link.progress != Progress::Idle && !link.slots.is_empty();
        let is_due = is_unanswered || link.feeds.keys().any(|feed_id| self.feeds[feed_id].needs_progress());
        self.update_link(link_id, |link| link.progress = if is_due { Progress::Due } else { Progress::Idle });
    }

    /// Moves the feeds of a broken link to others. If the member had no memory for it, new watchers are rejected.
    pub(crate) fn resume_link(&mut self, link_id: LinkId, rejection: Option<&str>) {
        for feed_id in self.close_link(link_id) {
            if let Some(reason) = rejection {
                self.reject_new_watchers(feed_id, reason);
            }
            self.resume(feed_id, None);
        }
    }

    /// Ends the streams that depend on a link. An oversized message is the fault of one feed, so each retries alone.
    pub(crate) fn fail_link(&mut self, link_id: LinkId, status: &Status) {
        let is_shared = self.links.open.get(&link_id).is_some_and(|link| !matches!(link.class, Class::Alone(_)));
        for feed_id in self.close_link(link_id) {
            if is_shared && matches!(status.code(), Code::ResourceExhausted | Code::OutOfRange) {
                self.resume(feed_id, Some(Class::Alone(feed_id)));
            } else {
                self.fail(feed_id, status);
            }
        }
    }
}
