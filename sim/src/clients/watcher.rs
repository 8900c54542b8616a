//! A simulated watch client that runs several watchers on one stream, reads at varying speed, and resumes whenever the
//! stream ends.
//!
//! Like etcd's client, it resumes each watcher at the revision after the newest one reported by an event or a progress
//! notification. It records all responses per watcher and stream for the watch oracle.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use madsim::time::Instant;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use super::context::ClientContext;
use super::keys::Keys;
use super::link::{Link, WatchStream};
use super::lister::Lister;
use crate::random::{chance, pick, rng_for};
use crate::record::timeline::TraceEvent;
use crate::record::{WatchRecorder, WatcherHistory};

/// How long a stream may be idle before the client requests progress.
const IDLE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the client waits for the next event at the end of a run. All faults are healed by then, so every event must
/// arrive.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Limit on the total time to catch up at the end of a run.
// The full server delivers one message per millisecond to a client. With one row per chunk, a watcher that is far
// behind has tens of thousands of messages to read.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);
/// Capacity of a stream's request channel.
const REQUESTS_MAX: usize = 64;
/// Client-assigned watch IDs start here. Server-assigned IDs are lower.
const EXPLICIT_ID_BASE: i64 = 1_000_000;

/// A simulated watch client.
pub struct Watcher {
    client: u64,
    link: Link,
    /// Set if the client lists a range before it watches it.
    lister: Option<Lister>,
    keys: Keys,
    rng: Entropy,
    context: Arc<ClientContext>,
    /// The watchers to maintain, by a local ID that is stable across streams.
    subscriptions: BTreeMap<i64, Subscription>,
    last_local_id: i64,
    /// Reset for each new stream.
    stream_state: StreamState,
    last_seen: LastSeen,
}

/// The client's most recent observations.
struct LastSeen {
    /// The highest revision in any response header.
    revision: i64,
    /// When the client last received events.
    events_at: Instant,
    /// When the client first noticed that the run had finished.
    finished_at: Option<Instant>,
}

/// The request state of one stream.
#[derive(Default)]
struct StreamState {
    /// Requests that have not been sent yet.
    pending: Vec<RequestUnion>,
    /// Local IDs of watchers that await a server-assigned watch ID. The member responds in request order.
    awaiting_id: VecDeque<i64>,
    /// Number of invalid requests that await their rejection.
    invalid_in_flight: u64,
    /// Canceled watchers, by watch ID. The oracles also need the responses that arrive after a cancel request, which
    /// may include the creation response.
    canceled: BTreeMap<i64, Subscription>,
}

/// A watcher that the client recreates on each new stream.
#[derive(Clone, Debug)]
struct Subscription {
    request: pb::WatchCreateRequest,
    /// The watch ID on the current stream. An auto-assigned ID is unknown until the member responds.
    id: Option<i64>,
    /// Index of the watcher's record for the current stream, once the member has created the watcher.
    record: Option<usize>,
}

impl Subscription {
    const fn new(request: pb::WatchCreateRequest) -> Self {
        Self { request, id: None, record: None }
    }

    /// Whether the member assigns the watch ID.
    const fn has_auto_id(&self) -> bool {
        self.request.watch_id == 0
    }

    /// Records a response. The creation response starts the record.
    fn record_response(&mut self, client: u64, response: &pb::WatchResponse, watches: &WatchRecorder) {
        if let Some(record) = self.record {
            watches.add(record, response);
        } else {
            assert!(response.created, "a watcher's first response confirms its creation: {response:?}");
            self.record = Some(watches.begin(WatcherHistory::new(client, self.request.clone(), response)));
        }
    }
}

/// Both directions of an open watch stream.
struct OpenStream {
    sender: mpsc::Sender<pb::WatchRequest>,
    responses: WatchStream,
}

impl Watcher {
    /// Creates the watch client with ID `client`.
    #[must_use]
    pub fn new(client: u64, context: &Arc<ClientContext>) -> Self {
        // If listing is enabled, every second client lists before it watches.
        let page = context.options.watch.page_size.filter(|_| client.is_multiple_of(2));
        Self {
            client,
            link: context.with_habits(context.link(), 3, client),
            lister: page.map(|page| Lister::new(client, page, context)),
            keys: Keys::from_load(&context.options.load),
            rng: rng_for(context.client_seed(client), "watche"),
            context: Arc::clone(context),
            subscriptions: BTreeMap::new(),
            last_local_id: 0,
            stream_state: StreamState::default(),
            last_seen: LastSeen { revision: 1, events_at: Instant::now(), finished_at: None },
        }
    }

    /// Watches until the run has finished and all watchers have caught up, or until that times out.
    pub async fn run(mut self) {
        loop {
            let is_caught_up = self.is_caught_up();
            if is_caught_up || self.has_drain_timed_out() {
                self.context.watches.end(self.client, is_caught_up);
                return;
            }
            let was_served = match self.open().await {
                Some(mut stream) => self.read(&mut stream).await,
                None => false,
            };
            if !was_served {
                // No member was reachable, or the member rejected the stream, as a learner does.
                tokio::time::sleep(Duration::from_millis(self.rng.draw(5, 100))).await;
            }
        }
    }

    /// Whether every watcher has reached the final revision of the run.
    fn is_caught_up(&self) -> bool {
        let Some(revision) = self.context.shutdown.final_revision() else { return false };
        let is_caught_up = |subscription: &Subscription| {
            self.context.watches.next_revision(subscription.record?).map(|next| revision < next)
        };
        self.last_local_id > 0
            && self.stream_state.invalid_in_flight == 0
            && self.subscriptions.values().all(|subscription| is_caught_up(subscription).unwrap_or(false))
    }

    /// Whether the run has finished and catching up has timed out.
    fn has_drain_timed_out(&mut self) -> bool {
        if self.context.shutdown.final_revision().is_none() {
            return false;
        }
        let since = *self.last_seen.finished_at.get_or_insert_with(Instant::now);
        DRAIN_IDLE_TIMEOUT < since.max(self.last_seen.events_at).elapsed() || DRAIN_TIMEOUT < since.elapsed()
    }

    async fn open(&mut self) -> Option<OpenStream> {
        while self.lister.is_some() && self.needs_watchers() {
            // Back off, so that a client that lost several watchers at once does not flood the run with list requests.
            tokio::time::sleep(Duration::from_millis(self.rng.draw(100, 1_000))).await;
            self.list_and_subscribe().await?;
        }
        let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
        let responses = self.link.watch(receiver, self.context.options.watch.window).await.ok()?;
        let stream = OpenStream { sender, responses };
        self.stream_state = StreamState::default();
        while self.needs_watchers() {
            self.add_random();
        }
        let local_ids: Vec<i64> = self.subscriptions.keys().copied().collect();
        for local_id in local_ids {
            self.create(local_id);
        }
        Some(stream)
    }

    /// Whether the client has fewer watchers than configured.
    fn needs_watchers(&self) -> bool {
        (self.subscriptions.len() as u64) < self.context.options.watch.watchers
    }

    /// Lists a range and adds a watcher that starts after the list's revision.
    async fn list_and_subscribe(&mut self) -> Option<()> {
        let key = self.keys.draw(&mut self.rng);
        let range_end = Bytes::from_static(b"l");
        let key = if chance(&mut self.rng, 500) { key } else { Bytes::from_static(b"k") };
        let revision = self.lister.as_ref()?.list(&self.link, key.clone(), range_end.clone()).await?;
        let request = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: revision + 1,
            progress_notify: true,
            prev_kv: true,
            ..pb::WatchCreateRequest::default()
        };
        self.add(request, false);
        Some(())
    }

    /// Adds a watcher with random parameters.
    fn add_random(&mut self) {
        let (key, other) = (self.keys.draw(&mut self.rng), self.keys.draw(&mut self.rng));
        let (key, range_end) = match self.rng.draw(0, 9) {
            0..=3 => (key, Bytes::new()),
            4 | 5 => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
            6 => (key, Bytes::from_static(b"\0")),
            _ if key < other => (key, other),
            _ => (Bytes::from_static(b"k"), Bytes::from_static(b"\0")),
        };
        let start_revision = match self.rng.draw(0, 9) {
            0..=3 => 0,
            4..=7 => self.rng.draw(1, self.last_seen.revision.max(1).cast_unsigned()).cast_signed(),
            _ => self.last_seen.revision + self.rng.draw(0, 30).cast_signed(),
        };
        let filters = match self.rng.draw(0, 7) {
            0 => vec![0],
            1 => vec![1],
            _ => Vec::new(),
        };
        let request = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            progress_notify: chance(&mut self.rng, 500) || self.context.options.watch.relies_on_progress_notify,
            filters,
            prev_kv: chance(&mut self.rng, 500),
            watch_id: 0,
            fragment: chance(&mut self.rng, 200),
        };
        let has_auto_id = chance(&mut self.rng, 250);
        self.add(request, has_auto_id);
    }

    /// Adds a watcher with either the next explicit watch ID or an auto-assigned one.
    fn add(&mut self, mut request: pb::WatchCreateRequest, has_auto_id: bool) {
        self.last_local_id += 1;
        request.watch_id = if has_auto_id { 0 } else { EXPLICIT_ID_BASE + self.last_local_id };
        self.subscriptions.insert(self.last_local_id, Subscription::new(request));
    }

    /// Queues a create request that resumes the watcher where it left off.
    fn create(&mut self, local_id: i64) {
        let subscription = self.subscriptions.get_mut(&local_id).expect("the subscription exists");
        if let Some(next) = subscription.record.take().and_then(|record| self.context.watches.next_revision(record)) {
            subscription.request.start_revision = next;
        }
        if subscription.has_auto_id() {
            subscription.id = None;
            self.stream_state.awaiting_id.push_back(local_id);
        } else {
            subscription.id = Some(subscription.request.watch_id);
        }
        self.stream_state.pending.push(RequestUnion::CreateRequest(subscription.request.clone()));
    }

    /// Queues an invalid create request: an empty range or a negative start revision.
    fn create_invalid(&mut self) {
        let key = self.keys.draw(&mut self.rng);
        let request = match chance(&mut self.rng, 500) {
            true => pb::WatchCreateRequest { range_end: key.clone(), key, ..pb::WatchCreateRequest::default() },
            false => pb::WatchCreateRequest { key, start_revision: -1, ..pb::WatchCreateRequest::default() },
        };
        self.stream_state.invalid_in_flight += 1;
        self.stream_state.pending.push(RequestUnion::CreateRequest(request));
    }

    /// Queues a progress request, unless the client relies on periodic progress notifications.
    fn request_progress(&mut self) {
        if !self.context.options.watch.relies_on_progress_notify {
            self.stream_state.pending.push(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        }
    }

    /// Cancels a watcher. Its watch ID must be known.
    fn cancel(&mut self, local_id: i64) {
        let subscription = self.subscriptions.remove(&local_id).expect("the subscription exists");
        let id = subscription.id.expect("a canceled watcher has a watch ID");
        if subscription.record.is_none() {
            let client = self.client;
            self.context.trace.log_values(&[client, id.cast_unsigned()], || {
                format!("watcher {client}, {id} is canceled before its creation response")
            });
        }
        self.stream_state.canceled.insert(id, subscription);
        self.stream_state.pending.push(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: id }));
    }

    /// Reads until the stream breaks or the client decides to leave it. Returns false if the stream broke before the
    /// first read.
    async fn read(&mut self, stream: &mut OpenStream) -> bool {
        let limit = self.rng.draw(1, self.context.options.watch.responses_max);
        // Never leave in the middle of a fragmented response: a client that always did so would never get past it.
        let (mut count, mut is_fragment) = (0, false);
        while count < limit || is_fragment {
            if self.is_caught_up() || self.has_drain_timed_out() {
                return true;
            }
            if self.send(stream).is_err() {
                return count > 0;
            }
            match tokio::time::timeout(IDLE_TIMEOUT, stream.responses.message()).await {
                // A refusal does not say which watcher it is for, so all of them move to another stream.
                Ok(Ok(Some(response))) if self.is_refused_for_memory(&response) => return false,
                Ok(Ok(Some(response))) => {
                    is_fragment = response.fragment;
                    self.on_response(&response);
                    self.pause().await;
                    stream.responses.release_credit();
                }
                Ok(_) => return count > 0,
                Err(_) => self.request_progress(),
            }
            self.perturb();
            count += 1;
            if self.lister.is_some() && self.needs_watchers() && self.context.shutdown.final_revision().is_none() {
                return true;
            }
        }
        true
    }

    /// Sends as many pending requests as the channel accepts. It must not block: a client that stops reading until it
    /// has sent everything can deadlock.
    fn send(&mut self, stream: &OpenStream) -> Result<(), TrySendError<()>> {
        while !self.stream_state.pending.is_empty() {
            match stream.sender.try_reserve() {
                Ok(permit) => {
                    permit.send(pb::WatchRequest { request_union: Some(self.stream_state.pending.remove(0)) })
                }
                Err(TrySendError::Full(())) => return Ok(()),
                Err(closed) => return Err(closed),
            }
        }
        Ok(())
    }

    /// Pauses at random to simulate a slow reader.
    async fn pause(&mut self) {
        if self.context.shutdown.final_revision().is_none()
            && chance(&mut self.rng, self.context.options.watch.pause_per_mille_for(self.client))
        {
            tokio::time::sleep(Duration::from_millis(self.rng.draw(1, self.context.options.watch.pause_millis))).await;
        }
    }

    /// At random, requests progress, sends an invalid request or replaces a watcher. Once the run has finished, cancels
    /// watchers whose start revision will never be reached.
    fn perturb(&mut self) {
        if chance(&mut self.rng, 60) {
            self.request_progress();
        }
        if self.context.shutdown.final_revision().is_none() && chance(&mut self.rng, 10) {
            self.create_invalid();
        }
        let cancelable = self
            .subscriptions
            .iter()
            .filter(|(_, subscription)| subscription.id.is_some())
            .map(|(local_id, _)| *local_id);
        let cancelable: Vec<i64> = cancelable.collect();
        if let Some(revision) = self.context.shutdown.final_revision() {
            let starts_in_future = |local_id: &i64| revision < self.subscriptions[local_id].request.start_revision;
            for local_id in cancelable.into_iter().filter(starts_in_future).collect::<Vec<_>>() {
                self.cancel(local_id);
            }
        } else if !cancelable.is_empty() && chance(&mut self.rng, 15) {
            let local_id = pick(&mut self.rng, &cancelable);
            self.cancel(local_id);
            if self.lister.is_none() {
                self.add_random();
                self.create(self.last_local_id);
            }
        }
    }

    /// Adds a response to the timeline.
    fn add_to_timeline(&self, response: &pb::WatchResponse) {
        let pb::WatchResponse { header, created, canceled, events, .. } = response;
        let revision = header.as_ref().map_or(0, |header| header.revision);
        self.context.trace.record_event(|| {
            let keys = events.iter().filter_map(|event| event.kv.as_ref());
            let keys: Vec<_> = keys.map(|kv| format!("{}@{}", kv.key.escape_ascii(), kv.mod_revision)).collect();
            let description = match (created, canceled) {
                (true, _) => "is created".to_owned(),
                (_, true) => "is canceled".to_owned(),
                _ if keys.is_empty() => "receives a progress notification".to_owned(),
                _ => format!("receives {}", keys.join(" ")),
            };
            TraceEvent::Note(format!("watcher {}, {} {description}, at {revision}", self.client, response.watch_id))
        });
    }

    fn is_refused_for_memory(&self, response: &pb::WatchResponse) -> bool {
        self.context.options.features.memory_limits && response.cancel_reason.contains("memory")
    }

    /// Records a response.
    fn on_response(&mut self, response: &pb::WatchResponse) {
        let (client, id) = (self.client, response.watch_id);
        let pb::WatchResponse { header, created, canceled, events, .. } = response;
        let last_revision = events.last().and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
        let revision = header.as_ref().map_or(0, |header| header.revision);
        let flags_and_count = u64::from(*created) | u64::from(*canceled) << 1 | (events.len() as u64) << 2;
        let hash_inputs =
            [client, id.cast_unsigned(), revision.cast_unsigned(), last_revision.cast_unsigned(), flags_and_count];
        self.context.trace.log_values(&hash_inputs, || {
            format!(
                "watcher {client}, {id} got {revision} {created} {canceled}, {} changes up to {last_revision}",
                events.len()
            )
        });
        self.add_to_timeline(response);
        self.last_seen.revision = self.last_seen.revision.max(revision);
        if *created && *canceled {
            assert!(id == -1 && !response.cancel_reason.is_empty(), "a rejection has watch ID -1 and a reason");
            self.stream_state.invalid_in_flight =
                self.stream_state.invalid_in_flight.checked_sub(1).expect("only invalid requests are rejected");
            return;
        }
        if id == -1 && response.events.is_empty() {
            for subscription in self.subscriptions.values() {
                subscription.record.into_iter().for_each(|record| self.context.watches.add(record, response));
            }
            return;
        }
        let Some(local_id) = self.resolve_local_id(response) else {
            let subscription = self.stream_state.canceled.get_mut(&id).expect("every response has a known watch ID");
            subscription.record_response(client, response, &self.context.watches);
            return;
        };
        let subscription = self.subscriptions.get_mut(&local_id).expect("the subscription was just looked up");
        subscription.record_response(client, response, &self.context.watches);
        self.last_seen.events_at = if events.is_empty() { self.last_seen.events_at } else { Instant::now() };
        if response.canceled && response.compact_revision > 0 {
            // The events were compacted. Start a new watcher at the compaction revision, or relist.
            let request =
                pb::WatchCreateRequest { start_revision: response.compact_revision, ..subscription.request.clone() };
            let has_auto_id = subscription.has_auto_id();
            self.cancel(local_id);
            if self.lister.is_none() {
                self.add(request, has_auto_id);
                self.create(self.last_local_id);
            }
        }
    }

    /// Returns the local ID of the watcher that a response is for, and stores a newly assigned watch ID.
    fn resolve_local_id(&mut self, response: &pb::WatchResponse) -> Option<i64> {
        let id = response.watch_id;
        let existing = self
            .subscriptions
            .iter()
            .find(|(_, subscription)| subscription.id == Some(id))
            .map(|(local_id, _)| *local_id);
        if !response.created || EXPLICIT_ID_BASE <= id {
            return existing;
        }
        assert_eq!(existing, None, "watch IDs are unique within a stream");
        // A watcher without a watch ID cannot be canceled, so its subscription still exists.
        let local_id = self.stream_state.awaiting_id.pop_front().expect("every assigned watch ID was requested");
        self.subscriptions.get_mut(&local_id).expect("the subscription exists").id = Some(id);
        Some(local_id)
    }
}
