//! Opens many watchers on a dedicated thread and counts their events.
//!
//! Invariant: after a run, the number of events received equals the number expected.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use detcd_proto::etcdserverpb::watch_request::RequestUnion;
use detcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use detcd_proto::mvccpb::Event;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::background::{BackgroundWork, Ready};
use super::client::Caller;
use super::report::Latency;
use super::requests::{KEY_PREFIX, KEY_PREFIX_END, WrongReply, key};
use super::run::{LoadError, STALL_TIMEOUT};
use super::stream::{Call, StreamItem};
use super::timestamp;

pub(crate) const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// Interval for polling whether all events have arrived.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The keys that each watcher watches.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WatchTarget {
    AllKeys,
    /// All keys, with `prev_kv`. The keys must exist already.
    AllKeysWithPrevious,
    /// Watcher `n` watches key number `n`.
    OwnKey,
    /// Every watcher watches key number 0.
    SameKey,
}

impl WatchTarget {
    /// The request that creates watcher number `watcher`.
    fn request(self, watcher: u64) -> WatchRequest {
        let (key, range_end) = match self {
            Self::AllKeys | Self::AllKeysWithPrevious => (KEY_PREFIX.into(), KEY_PREFIX_END.into()),
            Self::OwnKey => (Bytes::copy_from_slice(&key(watcher)), Bytes::new()),
            Self::SameKey => (Bytes::copy_from_slice(&key(0)), Bytes::new()),
        };
        let prev_kv = self == Self::AllKeysWithPrevious;
        let create = WatchCreateRequest { key, range_end, prev_kv, ..WatchCreateRequest::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    }
}

/// The number and layout of the watchers.
#[derive(Clone, Copy, Debug)]
pub struct WatcherPlan {
    /// The server's client address.
    pub server: SocketAddr,
    /// TCP connections; the streams are spread over them.
    pub connections: usize,
    /// Watch streams; the watchers are spread over them.
    pub streams: usize,
    pub watchers: usize,
    pub target: WatchTarget,
}

/// A set of running watchers.
#[derive(Debug)]
pub struct WatcherPool {
    plan: WatcherPlan,
    stats: Arc<EventStats>,
    thread: BackgroundWork,
}

/// Count and latencies of the events received.
#[derive(Debug, Default)]
struct EventStats {
    events: AtomicU64,
    is_recording: AtomicBool,
    latency: Mutex<Latency>,
}

impl WatcherPool {
    /// Opens all watchers and waits until the server has confirmed each.
    pub async fn start(plan: WatcherPlan) -> Result<Self, LoadError> {
        assert!(1 <= plan.connections && plan.connections <= plan.streams && plan.streams <= plan.watchers);
        let stats = Arc::new(EventStats::default());
        let thread_stats = Arc::clone(&stats);
        let thread = BackgroundWork::start(move |ready| run_watchers(plan, thread_stats, ready)).await?;
        Ok(Self { plan, stats, thread })
    }

    /// Starts or stops recording the latency from a put's creation to its event.
    pub fn set_recording(&self, is_recording: bool) {
        self.stats.is_recording.store(is_recording, Ordering::Release);
    }

    /// Number of events received so far.
    pub fn events(&self) -> u64 {
        self.stats.events.load(Ordering::Acquire)
    }

    /// The recorded put-to-event latencies.
    pub fn latency(&self) -> Latency {
        self.stats.latency.lock().expect("lock is not poisoned").clone()
    }

    /// Waits for the events of `puts` puts, stops the watchers, and checks the event count. Returns the recorded
    /// latencies. They include the events that arrived after the last put, which are the slowest if a watcher lags.
    pub async fn finish(self, puts: u64) -> Result<Latency, LoadError> {
        let expected = puts * if self.plan.target == WatchTarget::OwnKey { 1 } else { self.plan.watchers as u64 };
        let mut received = self.events();
        let mut last_progress = Instant::now();
        while received < expected && last_progress.elapsed() < STALL_TIMEOUT {
            sleep(POLL_INTERVAL).await;
            if received != self.events() {
                (received, last_progress) = (self.events(), Instant::now());
            }
        }
        let received = self.events();
        let latency = self.latency();
        self.thread.stop()?;
        if received == expected { Ok(latency) } else { Err(LoadError::EventCount { received, expected }) }
    }
}

impl EventStats {
    fn record(&self, events: &[Event]) {
        if self.is_recording.load(Ordering::Acquire) {
            let mut latency = self.latency.lock().expect("lock is not poisoned");
            let ages = events.iter().filter_map(|event| timestamp::age(&event.kv.as_ref()?.value));
            ages.for_each(|age| latency.record(age));
        }
        self.events.fetch_add(events.len() as u64, Ordering::Release);
    }
}

/// Builds a request to watch the keys from `key` to `end`. A `start_revision` of 0 means now.
pub(super) fn create_request(key: Bytes, end: Bytes, start_revision: i64) -> WatchRequest {
    let create = WatchCreateRequest { key, range_end: end, start_revision, ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Reads the next watch response. Fails if the stream ends or a watcher is cancelled.
pub(crate) async fn next_response(call: &mut Call) -> Result<WatchResponse, LoadError> {
    let message = match call.next().await? {
        StreamItem::Message(message) => message,
        StreamItem::Ended(Some(refusal)) => return Err(LoadError::Aborted(refusal.to_string())),
        StreamItem::Ended(None) => return Err(LoadError::Aborted("watch stream ended early".to_owned())),
    };
    let response = WatchResponse::decode(message).map_err(WrongReply::from)?;
    if response.canceled {
        return Err(LoadError::Aborted(format!("a watcher was cancelled: {}", response.cancel_reason)));
    }
    Ok(response)
}

async fn run_watchers(plan: WatcherPlan, stats: Arc<EventStats>, ready: Ready) -> Result<(), LoadError> {
    let mut callers = Vec::with_capacity(plan.connections);
    for _ in 0..plan.connections {
        callers.push(Caller::connect(plan.server).await?);
    }
    let created = Arc::new(Semaphore::new(0));
    let mut streams = JoinSet::new();
    for stream in 0..plan.streams {
        let mut call = callers[stream % plan.connections].open(WATCH).await?;
        for watcher in (stream..plan.watchers).step_by(plan.streams) {
            call.send(&plan.target.request(watcher as u64))?;
        }
        streams.spawn(read_events(call, plan.target, Arc::clone(&created), Arc::clone(&stats)));
    }
    let watchers = u32::try_from(plan.watchers).expect("the watcher count fits in u32");
    tokio::select! {
        result = streams.join_next() => return result.expect("at least one stream")?,
        permits = created.acquire_many(watchers) => drop(permits.expect("the semaphore is never closed")),
    }
    ready.notify();
    while let Some(result) = streams.join_next().await {
        result??;
    }
    Ok(())
}

async fn read_events(
    mut call: Call,
    target: WatchTarget,
    created: Arc<Semaphore>,
    stats: Arc<EventStats>,
) -> Result<(), LoadError> {
    loop {
        let response = next_response(&mut call).await?;
        if response.created {
            created.add_permits(1);
        }
        if target == WatchTarget::AllKeysWithPrevious && response.events.iter().any(|event| event.prev_kv.is_none()) {
            return Err(LoadError::Aborted("an event lacks its previous value".to_owned()));
        }
        stats.record(&response.events);
    }
}
