//! The state of one peer: its URLs, its outgoing queues, and the tasks that maintain its connections.
//!
//! A message takes the first available path: the append stream, the message stream, then a POST. A peer outside the
//! known membership is reached only by POST.

mod backoff;

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use axum::http::{HeaderMap, HeaderValue};
use detcd_core::ids::MemberId;
use detcd_core::raft::Message;
use detcd_io::boot::url::Url;
use detcd_io::clock::Instant;
use detcd_io::copier::Format;
use detcd_io::peer::outbox::Outbox;
use detcd_io::peer::stream::Kind;
use detcd_io::peer::stream_writer::{StreamWriter, StreamWriters};
use detcd_io::peer::{Capabilities, Incoming, limits};
use detcd_io::stats::add;
use detcd_services::task;
use tokio::sync::{Notify, Semaphore, watch};

use self::backoff::Backoff;
use super::client::is_rejection;
use super::stream_writer::{self, StreamBody};
use super::{Shared, headers, pipeline, probe, sender_members, stream_reader};
use crate::telemetry::peer_counters::PeerTraffic;
use crate::transport::dialer::Dialer;

#[derive(Debug)]
pub(super) struct Remote {
    id: MemberId,
    pub(super) shared: Arc<Shared>,
    pub(super) dialer: Dialer,
    route: Route,
    writers: StreamWriters,
    pub(super) posts: Outbox,
    pub(super) snapshots: Snapshots,
    pub(super) members: Mutex<sender_members::Cache>,
    /// Signals a lost message that has not been reported to the engine yet.
    message_lost: Notify,
    inbound: Mutex<InboundStreams>,
    pub(super) traffic: Arc<PeerTraffic>,
    stop: watch::Sender<bool>,
}

/// Snapshot sending state of one peer.
#[derive(Debug)]
pub(super) struct Snapshots {
    /// Held while a snapshot is being sent.
    pub(super) in_flight: Semaphore,
    format: Mutex<Format>,
}

impl Snapshots {
    pub(super) fn format(&self) -> Format {
        *self.format.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set_format(&self, format: Format) {
        *self.format.lock().unwrap_or_else(PoisonError::into_inner) = format;
    }
}

/// Where and when to dial a member.
#[derive(Debug)]
struct Route {
    urls: Mutex<Urls>,
    backoff: Backoff,
}

/// The peer's URLs, tried round-robin.
#[derive(Debug)]
struct Urls {
    urls: Vec<Url>,
    current: usize,
}

/// The number of open streams from the peer, and since when at least one has been open.
#[derive(Clone, Copy, Debug, Default)]
struct InboundStreams {
    open: usize,
    since: Option<Instant>,
    /// As announced in the peer's last stream request.
    capabilities: Capabilities,
    /// As announced in the peer's last POST or stream response.
    knows_local_as_started: bool,
}

/// Counts a stream from the peer as open until dropped.
pub(super) struct InboundStream<'a>(&'a Remote);

impl Drop for InboundStream<'_> {
    fn drop(&mut self) {
        let mut inbound = self.0.inbound.lock().unwrap_or_else(PoisonError::into_inner);
        inbound.open -= 1;
        if inbound.open == 0 {
            inbound.since = None;
            self.0.traffic.on_active(false);
        }
    }
}

impl Remote {
    /// Starts the tasks for a peer. An unknown peer gets only the POST pipeline.
    pub(super) fn start(id: MemberId, urls: &[String], shared: &Arc<Shared>, is_unknown: bool) -> Arc<Self> {
        let memory = shared.inbox.memory();
        let remote = Arc::new(Self {
            id,
            shared: Arc::clone(shared),
            dialer: if is_unknown { &shared.unknown_peer_dialer } else { &shared.dialer }.clone(),
            route: Route { urls: Mutex::new(Urls { urls: parse_urls(urls), current: 0 }), backoff: Backoff::default() },
            writers: StreamWriters::new(memory),
            posts: Outbox::new(limits::PIPELINE_MESSAGES_MAX, limits::ByteLimits::of(memory).outbox, memory),
            snapshots: Snapshots { in_flight: Semaphore::new(1), format: Mutex::new(Format::Bbolt) },
            members: Mutex::default(),
            message_lost: Notify::new(),
            inbound: Mutex::default(),
            traffic: if is_unknown { Arc::default() } else { shared.counts.for_peer(id) },
            stop: watch::Sender::new(false),
        });
        if !is_unknown {
            for kind in Kind::ALL {
                shared.streams.spawn(stream_reader::run(Arc::clone(&remote), kind, remote.stop.subscribe()));
            }
            task::spawn(probe::probe(Arc::clone(&remote), remote.stop.subscribe()));
        }
        for _ in 0..limits::PIPELINE_WORKERS {
            task::spawn(pipeline::run_worker(Arc::clone(&remote), remote.stop.subscribe()));
        }
        task::spawn(report_unreachable(Arc::clone(&remote), remote.stop.subscribe()));
        remote
    }

    pub(super) const fn id(&self) -> MemberId {
        self.id
    }

    /// The local member's ID.
    pub(super) fn local(&self) -> MemberId {
        self.shared.directory.member()
    }

    pub(super) const fn writer(&self, kind: Kind) -> &StreamWriter {
        self.writers.get(kind)
    }

    /// Closes the peer's connections after a final flush.
    pub(super) fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Subscribes to the stop signal.
    pub(super) fn subscribe_stop(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }

    /// Replaces the peer's URLs.
    pub(super) fn set_urls(&self, urls: &[String]) {
        let parsed = parse_urls(urls);
        let mut current = self.route.urls.lock().unwrap_or_else(PoisonError::into_inner);
        if current.urls != parsed {
            *current = Urls { urls: parsed, current: 0 };
            self.backoff().reset();
        }
    }

    /// The URL to dial next.
    pub(super) fn url(&self) -> Option<Url> {
        let urls = self.route.urls.lock().unwrap_or_else(PoisonError::into_inner);
        urls.urls.get(urls.current).cloned()
    }

    pub(super) const fn backoff(&self) -> &Backoff {
        &self.route.backoff
    }

    /// Moves on to the member's next URL, and backs off if the failure is a rejection.
    pub(super) fn on_failure(&self, url: &Url, error: &io::Error) {
        if is_rejection(error) {
            self.backoff().on_rejected();
        }
        let mut urls = self.route.urls.lock().unwrap_or_else(PoisonError::into_inner);
        if urls.urls.get(urls.current) == Some(url) {
            urls.current = (urls.current + 1) % urls.urls.len();
        }
    }

    /// Queues a message on the first available path.
    pub(super) fn send(&self, message: Message) {
        if let Some(index) = self.writers.discard_superseded(&message) {
            self.posts.discard_appends_after(index);
        }
        let result = match self.writers.route(&message) {
            Some(kind) => self.writer(kind).push(message),
            None => self.posts.push(message),
        };
        if result.is_err() {
            self.report_lost();
        }
    }

    /// Attaches a stream that the peer has opened, and returns the response body that carries it.
    pub(super) fn attach_stream(self: &Arc<Self>, kind: Kind) -> StreamBody {
        self.backoff().reset();
        let (opened, body) = self.writer(kind).open();
        tracing::info!("remote-peer-id" = %self.id, stream = kind.path(), "established TCP streaming connection with remote peer");
        self.shared.streams.spawn(stream_writer::write(Arc::clone(self), kind, opened, self.stop.subscribe()));
        StreamBody(body)
    }

    /// Records a lost message, to be reported to the engine.
    pub(super) fn report_lost(&self) {
        add(&self.traffic.sent_failures, 1);
        // Several losses coalesce into one report.
        self.message_lost.notify_one();
    }

    /// Registers an open stream from the peer.
    pub(super) fn track_inbound_stream(&self) -> InboundStream<'_> {
        let mut inbound = self.inbound.lock().unwrap_or_else(PoisonError::into_inner);
        inbound.open += 1;
        if inbound.open == 1 {
            self.traffic.on_active(true);
        }
        inbound.since.get_or_insert_with(Instant::now);
        InboundStream(self)
    }

    pub(super) fn capabilities(&self) -> Capabilities {
        self.inbound.lock().unwrap_or_else(PoisonError::into_inner).capabilities
    }

    pub(super) fn set_capabilities(&self, capabilities: Capabilities) {
        self.inbound.lock().unwrap_or_else(PoisonError::into_inner).capabilities = capabilities;
    }

    /// Tells the peer whether this member's membership shows that it has started before.
    pub(super) fn announce_started(&self, map: &mut HeaderMap) {
        if (self.shared.membership)().get(self.id).is_some_and(|member| !member.client_urls.is_empty()) {
            map.insert(headers::RECIPIENT_STARTED, HeaderValue::from_static("1"));
        }
    }

    /// Records the peer's announcement. It must be recorded before the messages that follow these headers.
    pub(super) fn record_started(&self, map: &HeaderMap) {
        let is_started = map.contains_key(headers::RECIPIENT_STARTED);
        self.inbound.lock().unwrap_or_else(PoisonError::into_inner).knows_local_as_started = is_started;
    }

    pub(super) fn knows_local_as_started(&self) -> bool {
        self.inbound.lock().unwrap_or_else(PoisonError::into_inner).knows_local_as_started
    }

    pub(super) fn has_dialed(&self) -> bool {
        Kind::ALL.into_iter().all(|kind| self.writer(kind).is_open())
    }

    pub(super) fn active_since(&self) -> Option<Instant> {
        self.inbound.lock().unwrap_or_else(PoisonError::into_inner).since
    }
}

/// Reports the peer as unreachable after lost messages. Losses coalesce while the engine's inbox is full.
async fn report_unreachable(remote: Arc<Remote>, mut stop: watch::Receiver<bool>) {
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = remote.message_lost.notified() => {}
        }
        if remote.shared.inbox.deliver(Incoming::Unreachable { member: remote.id }).await.is_err() {
            return;
        }
    }
}

fn parse_urls(urls: &[String]) -> Vec<Url> {
    let parsed = urls.iter().filter_map(|text| {
        let url = Url::parse(text);
        url.inspect_err(|error| tracing::warn!(%error, "ignored invalid peer URL")).ok()
    });
    parsed.collect()
}
