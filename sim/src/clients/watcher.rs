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
use super::link::{Link, Watching};
use super::lister::Lister;
use crate::options::{chance, dice_of, pick};
use crate::record::Watched;
use crate::timeline::TraceEvent;

/// How long a stream may be idle before the client requests progress.
const SILENCE: Duration = Duration::from_millis(300);
/// How long the client waits for the next event at the end of a run. All faults are healed by then, so every event must
/// arrive.
const END_PATIENCE: Duration = Duration::from_secs(20);
/// Limit on the total time to catch up at the end of a run.
// The full server delivers one message per millisecond to a client. With one row per chunk, a watcher that is far
// behind has tens of thousands of messages to read.
const END_MOST: Duration = Duration::from_secs(300);
/// Capacity of a stream's request channel.
const ASKS_MAX: usize = 64;
/// Client-assigned watch IDs start here. Server-assigned IDs are lower.
const OWN_FIRST: i64 = 1_000_000;

/// A simulated watch client.
pub struct Watcher {
    client: u64,
    link: Link,
    /// Set if the client lists a range before it watches it.
    lister: Option<Lister>,
    keys: Keys,
    dice: Entropy,
    context: Arc<ClientContext>,
    /// The watchers to maintain, by a local ID that is stable across streams.
    wanted: BTreeMap<i64, Want>,
    last: i64,
    /// Reset for each new stream.
    asks: Asks,
    heard: Heard,
}

/// The client's most recent observations.
struct Heard {
    /// The highest revision in any response header.
    revision: i64,
    /// When the client last received events.
    changes: Instant,
    /// When the client first noticed that the run had finished.
    end: Option<Instant>,
}

/// The request state of one stream.
#[derive(Default)]
struct Asks {
    /// Requests that have not been sent yet.
    pending: Vec<RequestUnion>,
    /// Local IDs of watchers that await a server-assigned watch ID. The member responds in request order.
    nameless: VecDeque<i64>,
    /// Number of invalid requests that await their rejection.
    unlawful: u64,
    /// Record indexes of canceled watchers, by watch ID. The oracle also checks responses that arrive after a cancel
    /// request.
    given_up: BTreeMap<i64, usize>,
}

/// A watcher that the client recreates on each new stream.
#[derive(Clone, Debug)]
struct Want {
    request: pb::WatchCreateRequest,
    /// The watch ID on the current stream. An auto-assigned ID is unknown until the member responds.
    id: Option<i64>,
    /// Index of the watcher's record for the current stream, once the member has created the watcher.
    record: Option<usize>,
}

impl Want {
    const fn new(request: pb::WatchCreateRequest) -> Self {
        Self { request, id: None, record: None }
    }

    /// Whether the member assigns the watch ID.
    const fn is_nameless(&self) -> bool {
        self.request.watch_id == 0
    }
}

/// Both directions of an open watch stream.
struct Open {
    asks: mpsc::Sender<pb::WatchRequest>,
    responses: Watching,
}

impl Watcher {
    /// Creates the watch client with ID `client`.
    #[must_use]
    pub fn new(client: u64, context: &Arc<ClientContext>) -> Self {
        // If listing is enabled, every second client lists before it watches.
        let page = context.options.watch.page.filter(|_| client.is_multiple_of(2));
        Self {
            client,
            link: context.link(),
            lister: page.map(|page| Lister::new(client, page, context)),
            keys: Keys::of(&context.options.load),
            dice: dice_of(context.seed_of(client), "watche"),
            context: Arc::clone(context),
            wanted: BTreeMap::new(),
            last: 0,
            asks: Asks::default(),
            heard: Heard { revision: 1, changes: Instant::now(), end: None },
        }
    }

    /// Watches until the run has finished and all watchers have caught up, or until that times out.
    pub async fn run(mut self) {
        loop {
            let has_seen = self.has_seen();
            if has_seen || self.is_late() {
                self.context.watches.end(self.client, has_seen);
                return;
            }
            let was_served = match self.open().await {
                Some(mut open) => self.read(&mut open).await,
                None => false,
            };
            if !was_served {
                // No member was reachable, or the member rejected the stream, as a learner does.
                tokio::time::sleep(Duration::from_millis(self.dice.draw(5, 100))).await;
            }
        }
    }

    /// Whether every watcher has reached the final revision of the run.
    fn has_seen(&self) -> bool {
        let Some(revision) = self.context.finish.revision() else { return false };
        let has_seen = |want: &Want| self.context.watches.next_of(want.record?).map(|next| revision < next);
        self.last > 0 && self.asks.unlawful == 0 && self.wanted.values().all(|want| has_seen(want).unwrap_or(false))
    }

    /// Whether the run has finished and catching up has timed out.
    fn is_late(&mut self) -> bool {
        if self.context.finish.revision().is_none() {
            return false;
        }
        let since = *self.heard.end.get_or_insert_with(Instant::now);
        END_PATIENCE < since.max(self.heard.changes).elapsed() || END_MOST < since.elapsed()
    }

    async fn open(&mut self) -> Option<Open> {
        while self.lister.is_some() && self.lacks() {
            // Back off, so that a client that lost several watchers at once does not flood the run with list requests.
            tokio::time::sleep(Duration::from_millis(self.dice.draw(100, 1_000))).await;
            self.list().await?;
        }
        let (asks, requests) = mpsc::channel(ASKS_MAX);
        let responses = self.link.watch(requests, self.context.options.watch.appetite).await.ok()?;
        let open = Open { asks, responses };
        self.asks = Asks::default();
        while self.lacks() {
            self.want();
        }
        let all: Vec<i64> = self.wanted.keys().copied().collect();
        for place in all {
            self.create(place);
        }
        Some(open)
    }

    /// Whether the client has fewer watchers than configured.
    fn lacks(&self) -> bool {
        (self.wanted.len() as u64) < self.context.options.watch.watchers
    }

    /// Lists a range and adds a watcher that starts after the list's revision.
    async fn list(&mut self) -> Option<()> {
        let (key, end) = (self.keys.draw(&mut self.dice), Bytes::from_static(b"l"));
        let key = if chance(&mut self.dice, 500) { key } else { Bytes::from_static(b"k") };
        let revision = self.lister.as_ref()?.list(&self.link, key.clone(), end.clone()).await?;
        let request = pb::WatchCreateRequest {
            key,
            range_end: end,
            start_revision: revision + 1,
            progress_notify: true,
            prev_kv: true,
            ..pb::WatchCreateRequest::default()
        };
        self.add(request, false);
        Some(())
    }

    /// Adds a watcher with random parameters.
    fn want(&mut self) {
        let (key, other) = (self.keys.draw(&mut self.dice), self.keys.draw(&mut self.dice));
        let (key, range_end) = match self.dice.draw(0, 9) {
            0..=3 => (key, Bytes::new()),
            4 | 5 => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
            6 => (key, Bytes::from_static(b"\0")),
            _ if key < other => (key, other),
            _ => (Bytes::from_static(b"k"), Bytes::from_static(b"\0")),
        };
        let start_revision = match self.dice.draw(0, 9) {
            0..=3 => 0,
            4..=7 => self.dice.draw(1, self.heard.revision.max(1).cast_unsigned()).cast_signed(),
            _ => self.heard.revision + self.dice.draw(0, 30).cast_signed(),
        };
        let filters = match self.dice.draw(0, 7) {
            0 => vec![0],
            1 => vec![1],
            _ => Vec::new(),
        };
        let request = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            progress_notify: chance(&mut self.dice, 500) || self.context.options.watch.trusts,
            filters,
            prev_kv: chance(&mut self.dice, 500),
            watch_id: 0,
            fragment: chance(&mut self.dice, 200),
        };
        let is_nameless = chance(&mut self.dice, 250);
        self.add(request, is_nameless);
    }

    /// Adds a watcher with either the next explicit watch ID or an auto-assigned one.
    fn add(&mut self, mut request: pb::WatchCreateRequest, is_nameless: bool) {
        self.last += 1;
        request.watch_id = if is_nameless { 0 } else { OWN_FIRST + self.last };
        self.wanted.insert(self.last, Want::new(request));
    }

    /// Queues a create request that resumes the watcher where it left off.
    fn create(&mut self, place: i64) {
        let want = self.wanted.get_mut(&place).expect("it is wanted");
        if let Some(next) = want.record.take().and_then(|record| self.context.watches.next_of(record)) {
            want.request.start_revision = next;
        }
        if want.is_nameless() {
            want.id = None;
            self.asks.nameless.push_back(place);
        } else {
            want.id = Some(want.request.watch_id);
        }
        self.asks.pending.push(RequestUnion::CreateRequest(want.request.clone()));
    }

    /// Queues an invalid create request: an empty range or a negative start revision.
    fn ask_for_nothing(&mut self) {
        let key = self.keys.draw(&mut self.dice);
        let request = match chance(&mut self.dice, 500) {
            true => pb::WatchCreateRequest { range_end: key.clone(), key, ..pb::WatchCreateRequest::default() },
            false => pb::WatchCreateRequest { key, start_revision: -1, ..pb::WatchCreateRequest::default() },
        };
        self.asks.unlawful += 1;
        self.asks.pending.push(RequestUnion::CreateRequest(request));
    }

    /// Queues a progress request, unless the client relies on periodic progress notifications.
    fn ask_how_far(&mut self) {
        if !self.context.options.watch.trusts {
            self.asks.pending.push(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        }
    }

    /// Cancels a watcher. Its watch ID must be known.
    fn cancel(&mut self, place: i64) {
        let want = self.wanted.remove(&place).expect("it was wanted");
        let id = want.id.expect("who is given up has a number");
        if let Some(record) = want.record {
            self.asks.given_up.insert(id, record);
        }
        self.asks.pending.push(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: id }));
    }

    /// Reads until the stream breaks or the client decides to leave it. Returns false if the stream broke before the
    /// first read.
    async fn read(&mut self, open: &mut Open) -> bool {
        let enough = self.dice.draw(1, self.context.options.watch.responses_max);
        // Never leave in the middle of a fragmented response: a client that always did so would never get past it.
        let (mut read, mut is_piece) = (0, false);
        while read < enough || is_piece {
            if self.has_seen() || self.is_late() {
                return true;
            }
            if self.send(open).is_err() {
                return read > 0;
            }
            match tokio::time::timeout(SILENCE, open.responses.message()).await {
                Ok(Ok(Some(response))) => {
                    is_piece = response.fragment;
                    self.take(&response);
                    self.pause().await;
                    open.responses.done();
                }
                Ok(_) => return read > 0,
                Err(_) => self.ask_how_far(),
            }
            self.meddle();
            read += 1;
            if self.lister.is_some() && self.lacks() && self.context.finish.revision().is_none() {
                return true;
            }
        }
        true
    }

    /// Sends as many pending requests as the channel accepts. It must not block: a client that stops reading until it
    /// has sent everything can deadlock.
    fn send(&mut self, open: &Open) -> Result<(), TrySendError<()>> {
        while !self.asks.pending.is_empty() {
            match open.asks.try_reserve() {
                Ok(place) => place.send(pb::WatchRequest { request_union: Some(self.asks.pending.remove(0)) }),
                Err(TrySendError::Full(())) => return Ok(()),
                Err(closed) => return Err(closed),
            }
        }
        Ok(())
    }

    /// Pauses at random to simulate a slow reader.
    async fn pause(&mut self) {
        if self.context.finish.revision().is_none()
            && chance(&mut self.dice, self.context.options.watch.pauses_of(self.client))
        {
            tokio::time::sleep(Duration::from_millis(self.dice.draw(1, self.context.options.watch.pause_millis))).await;
        }
    }

    /// At random, requests progress, sends an invalid request or replaces a watcher. Once the run has finished, cancels
    /// watchers whose start revision will never be reached.
    fn meddle(&mut self) {
        if chance(&mut self.dice, 60) {
            self.ask_how_far();
        }
        if self.context.finish.revision().is_none() && chance(&mut self.dice, 10) {
            self.ask_for_nothing();
        }
        let named = self.wanted.iter().filter(|(_, want)| want.id.is_some()).map(|(place, _)| *place);
        let named: Vec<i64> = named.collect();
        if let Some(revision) = self.context.finish.revision() {
            let waits = |place: &i64| revision < self.wanted[place].request.start_revision;
            for place in named.into_iter().filter(waits).collect::<Vec<_>>() {
                self.cancel(place);
            }
        } else if !named.is_empty() && chance(&mut self.dice, 15) {
            let place = pick(&mut self.dice, &named);
            self.cancel(place);
            if self.lister.is_none() {
                self.want();
                self.create(self.last);
            }
        }
    }

    /// Adds a response to the timeline.
    fn film(&self, response: &pb::WatchResponse) {
        let pb::WatchResponse { header, created, canceled, events, .. } = response;
        let revision = header.as_ref().map_or(0, |header| header.revision);
        self.context.trace.show(|| {
            let keys = events.iter().filter_map(|event| event.kv.as_ref());
            let keys: Vec<_> = keys.map(|kv| format!("{}@{}", kv.key.escape_ascii(), kv.mod_revision)).collect();
            let what = match (created, canceled) {
                (true, _) => "is created".to_owned(),
                (_, true) => "ends".to_owned(),
                _ if keys.is_empty() => "hears that nothing is missing".to_owned(),
                _ => format!("is told {}", keys.join(" ")),
            };
            TraceEvent::Note(format!("watcher {}, {} {what}, at {revision}", self.client, response.watch_id))
        });
    }

    /// Records a response.
    fn take(&mut self, response: &pb::WatchResponse) {
        let (client, id) = (self.client, response.watch_id);
        let pb::WatchResponse { header, created, canceled, events, .. } = response;
        let last = events.last().and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
        let revision = header.as_ref().map_or(0, |header| header.revision);
        let ends = u64::from(*created) | u64::from(*canceled) << 1 | (events.len() as u64) << 2;
        let facts = [client, id.cast_unsigned(), revision.cast_unsigned(), last.cast_unsigned(), ends];
        self.context.trace.note(&facts, || {
            format!("watcher {client}, {id} got {revision} {created} {canceled}, {} changes up to {last}", events.len())
        });
        self.film(response);
        self.heard.revision = self.heard.revision.max(revision);
        if *created && *canceled {
            assert!(id == -1 && !response.cancel_reason.is_empty(), "who is turned away is told why");
            self.asks.unlawful = self.asks.unlawful.checked_sub(1).expect("nothing else is turned away");
            return;
        }
        if id == -1 && response.events.is_empty() {
            for want in self.wanted.values() {
                want.record.into_iter().for_each(|record| self.context.watches.add(record, response));
            }
            return;
        }
        let Some(place) = self.place_of(response) else {
            if let Some(record) = self.asks.given_up.get(&id) {
                self.context.watches.add(*record, response);
            }
            return;
        };
        let want = self.wanted.get_mut(&place).expect("it was just found");
        match want.record {
            None if response.created => {
                let watched = Watched::new(client, want.request.clone(), response);
                want.record = Some(self.context.watches.begin(watched));
            }
            None => {}
            Some(record) => {
                self.context.watches.add(record, response);
                self.heard.changes = if events.is_empty() { self.heard.changes } else { Instant::now() };
            }
        }
        if response.canceled && response.compact_revision > 0 {
            // The events were compacted. Start a new watcher at the compaction revision, or relist.
            let request = pb::WatchCreateRequest { start_revision: response.compact_revision, ..want.request.clone() };
            let is_nameless = want.is_nameless();
            self.cancel(place);
            if self.lister.is_none() {
                self.add(request, is_nameless);
                self.create(self.last);
            }
        }
    }

    /// Returns the local ID of the watcher that a response is for, and stores a newly assigned watch ID.
    fn place_of(&mut self, response: &pb::WatchResponse) -> Option<i64> {
        let id = response.watch_id;
        let known = self.wanted.iter().find(|(_, want)| want.id == Some(id)).map(|(place, _)| *place);
        if !response.created || OWN_FIRST <= id {
            return known;
        }
        assert_eq!(known, None, "a number is given to one watcher of a stream");
        // A watcher without a watch ID cannot be canceled, so its subscription still exists.
        let place = self.asks.nameless.pop_front().expect("so many numbers are chosen as were asked for");
        self.wanted.get_mut(&place).expect("it is wanted").id = Some(id);
        Some(place)
    }
}
