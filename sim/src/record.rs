//! Records the client-visible history of a run and a hash of its full trace.
//!
//! The oracles check the history. Its events are in real-time order, because invocations and completions share one
//! counter. The trace hash proves determinism: if two runs of one seed have different hashes, something other than the
//! seed affects them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_proto::etcdserverpb as pb;
use madsim::time::TimeHandle;
use tonic::Code;

use crate::check::durability::revision_of;
use crate::check::rights::Claim;
use crate::lease_writes::LeaseWrite;
use crate::leases::now;
use crate::timeline::{Timeline, TimelineEntry, TraceEvent};

/// A client request.
#[derive(Clone, Debug, PartialEq)]
pub enum Ask {
    Put(pb::PutRequest),
    Range(pb::RangeRequest),
    /// A streamed range.
    Stream(pb::RangeRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    HashKv(pb::HashKvRequest),
    Compact(pb::CompactionRequest),
}

/// The error for a request that the store has no space for. Under a quota, the request may still have been applied.
pub const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// A successful response to an [`Ask`].
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    Put(pb::PutResponse),
    /// A range response, or the merged chunks of a streamed range.
    Range(pb::RangeResponse),
    Delete(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    HashKv(pb::HashKvResponse),
    Compact(pb::CompactionResponse),
}

impl Ask {
    /// A checksum of the request, for the trace hash.
    #[must_use]
    pub fn digest(&self) -> u64 {
        match self {
            Self::Put(request) => digest(request),
            Self::Range(request) | Self::Stream(request) => digest(request),
            Self::Delete(request) => digest(request),
            Self::Txn(request) => digest(request),
            Self::HashKv(request) => digest(request),
            Self::Compact(request) => digest(request),
        }
    }
}

impl Answer {
    /// A checksum of the response, for the trace hash.
    #[must_use]
    pub fn digest(&self) -> u64 {
        match self {
            Self::Put(response) => digest(response),
            Self::Range(response) => digest(response),
            Self::Delete(response) => digest(response),
            Self::Txn(response) => digest(response),
            Self::HashKv(response) => digest(response),
            Self::Compact(response) => digest(response),
        }
    }

    #[must_use]
    pub const fn header(&self) -> Option<&pb::ResponseHeader> {
        match self {
            Self::Put(response) => response.header.as_ref(),
            Self::Range(response) => response.header.as_ref(),
            Self::Delete(response) => response.header.as_ref(),
            Self::Txn(response) => response.header.as_ref(),
            Self::HashKv(response) => response.header.as_ref(),
            Self::Compact(response) => response.header.as_ref(),
        }
    }

    pub const fn header_mut(&mut self) -> Option<&mut pb::ResponseHeader> {
        match self {
            Self::Put(response) => response.header.as_mut(),
            Self::Range(response) => response.header.as_mut(),
            Self::Delete(response) => response.header.as_mut(),
            Self::Txn(response) => response.header.as_mut(),
            Self::HashKv(response) => response.header.as_mut(),
            Self::Compact(response) => response.header.as_mut(),
        }
    }
}

/// How an operation ended.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The request succeeded.
    Answered(Answer),
    /// Failed with an error that every member would return. Nothing was changed.
    Rejected(Code, String),
    /// Refused before it was proposed. Nothing was changed.
    Refused(String),
    /// The client cannot know whether the request took effect.
    Uncertain(String),
}

impl Outcome {
    /// A checksum of the outcome, for the trace hash.
    #[must_use]
    pub fn digest(&self) -> u64 {
        match self {
            Self::Answered(answer) => answer.digest(),
            Self::Rejected(_, text) | Self::Refused(text) | Self::Uncertain(text) => {
                1 << 32 | u64::from(crc32c::crc32c(text.as_bytes()))
            }
        }
    }
}

/// A completed client operation.
#[derive(Clone, Debug)]
pub struct Operation {
    pub client: u64,
    pub ask: Ask,
    /// Event number of the invocation.
    pub invoked: u64,
    /// Event number of the completion.
    pub completed: u64,
    /// Index of the member that the request was last sent to.
    pub place: usize,
    pub outcome: Outcome,
    /// Virtual time at which the request was sent.
    pub sent: Duration,
    pub took: Duration,
}

impl Operation {
    /// Creates an operation of client 0 with zero latency, for testing oracles.
    #[must_use]
    pub const fn told(ask: Ask, (invoked, completed): (u64, u64), outcome: Outcome) -> Self {
        Self { client: 0, ask, invoked, completed, place: 0, outcome, sent: Duration::ZERO, took: Duration::ZERO }
    }

    /// The revision of the response, or 1 if the operation did not succeed.
    #[must_use]
    pub fn revision(&self) -> i64 {
        match &self.outcome {
            Outcome::Answered(answer) => revision_of(answer),
            _ => 1,
        }
    }

    /// The compaction revision, if this is a successful compaction.
    const fn compacted(&self) -> Option<i64> {
        match (&self.ask, &self.outcome) {
            (Ask::Compact(request), Outcome::Answered(_)) => Some(request.revision),
            _ => None,
        }
    }
}

/// Everything that the clients of a run observed.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// KV operations, in completion order.
    pub operations: Vec<Operation>,
    /// Lease grants and revokes, in completion order.
    pub lease_writes: Vec<LeaseWrite>,
    /// Store size measurements, in order.
    pub sizes: Vec<Sized>,
    /// Revisions of the members' periodic auto-compactions, set once the log has been read. Their timing is not
    /// recorded.
    pub unasked: Option<Vec<i64>>,
    /// Results of requests that need a permission, from clients outside the KV workload.
    pub claims: Vec<Claim>,
    /// Each process start, as (member index, event number).
    lives: Vec<(usize, u64)>,
    /// Send time of each in-flight operation, by event number.
    sent: BTreeMap<u64, Duration>,
    events: u64,
}

impl History {
    /// The number of events so far.
    #[must_use]
    pub const fn events(&self) -> u64 {
        self.events
    }

    /// Ends the request that began at event `invoked`, and returns the new event.
    pub(crate) fn complete(&mut self, invoked: u64) -> u64 {
        self.sent.remove(&invoked);
        self.events += 1;
        self.events
    }

    /// The virtual time of an event that was started and never completed, such as the end of the fault phase.
    #[must_use]
    pub fn sent_at(&self, event: u64) -> Duration {
        self.sent[&event]
    }

    /// Records that a member's process started after `events` events.
    pub fn begin_life(&mut self, place: usize, events: u64) {
        self.lives.push((place, events));
    }

    /// The event number at which the member's process that was current at `event` started.
    #[must_use]
    pub fn life_at(&self, place: usize, event: u64) -> u64 {
        let lives = self.lives.iter().filter(|life| life.0 == place && life.1 < event);
        lives.map(|life| life.1).max().unwrap_or(0)
    }

    /// The event number at which the member's latest process started.
    #[must_use]
    pub fn begin_of_life(&self, place: usize) -> u64 {
        self.lives.iter().rfind(|life| life.0 == place).map_or(0, |life| life.1)
    }
}

/// One measurement of a store's size.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Sized {
    /// Event number of the measurement.
    pub event: u64,
    /// The store's applied index at that time.
    pub applied: u64,
    pub bytes: u64,
    pub place: usize,
    /// Event number at which the member was first seen using this size.
    pub told: Option<u64>,
}

/// A handle to the history, shared by clients and machines.
#[derive(Clone, Default)]
pub struct Recorder {
    history: Arc<Mutex<History>>,
    /// The owning member, if this is a machine's recorder.
    place: usize,
}

impl Recorder {
    /// Returns a handle to the same history for a member's machine.
    #[must_use]
    pub fn of_member(&self, place: usize) -> Self {
        Self { history: Arc::clone(&self.history), place }
    }

    /// Records an invocation and returns its event number.
    #[must_use]
    pub fn begin(&self) -> u64 {
        let mut history = self.lock();
        history.events += 1;
        let event = history.events;
        history.sent.insert(event, now());
        event
    }

    /// Records the completion of an operation, with the member that it was last sent to.
    pub fn end(&self, (client, place): (u64, usize), ask: Ask, invoked: u64, outcome: Outcome) {
        let mut history = self.lock();
        history.events += 1;
        let completed = history.events;
        let ended = now();
        let sent = history.sent.remove(&invoked).unwrap_or(ended);
        let took = ended.saturating_sub(sent);
        history.operations.push(Operation { client, ask, invoked, completed, place, outcome, sent, took });
    }

    /// Records that a request that needs a permission was allowed or denied.
    pub fn claim(&self, claim: Claim) {
        self.lock().claims.push(claim);
    }

    /// Records that this machine's member process started.
    pub fn begin_life(&self) {
        let mut history = self.lock();
        let event = history.events;
        history.begin_life(self.place, event);
    }

    /// Records a measurement of the store's size.
    pub fn size(&self, applied: u64, bytes: u64) {
        let mut history = self.lock();
        history.events += 1;
        let event = history.events;
        history.sizes.push(Sized { event, applied, bytes, place: self.place, told: None });
    }

    /// Records that the member is using this store size, if it matches the latest measurement.
    pub fn told(&self, bytes: u64) {
        let mut history = self.lock();
        let event = history.events + 1;
        let last = history.sizes.iter_mut().rfind(|sized| sized.place == self.place);
        if let Some(last) = last.filter(|last| last.told.is_none() && last.bytes == bytes) {
            last.told = Some(event);
            history.events = event;
        }
    }

    /// Takes the revisions of all compactions in the log, and records those that no client requested as
    /// auto-compactions.
    pub fn compacted(&self, logged: &[i64]) {
        let mut history = self.lock();
        let asked: BTreeSet<i64> = history.operations.iter().filter_map(Operation::compacted).collect();
        history.unasked = Some(logged.iter().copied().filter(|revision| !asked.contains(revision)).collect());
    }

    /// The number of completed operations.
    #[must_use]
    pub fn ended(&self) -> usize {
        self.lock().operations.len()
    }

    /// The highest revision that any operation returned.
    #[must_use]
    pub fn newest_revision(&self) -> i64 {
        self.lock().operations.iter().map(Operation::revision).max().unwrap_or(1)
    }

    /// Locks and returns the history recorded so far.
    pub fn history(&self) -> std::sync::MutexGuard<'_, History> {
        self.lock()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The responses that one watcher received on one stream.
#[derive(Clone, Debug)]
pub struct Watched {
    pub client: u64,
    /// The member on which the watcher was created.
    pub member: MemberId,
    pub request: pb::WatchCreateRequest,
    /// Virtual time of creation.
    pub begun: Duration,
    /// The store's revision at creation.
    pub created: i64,
    /// All later responses, in order: events, progress notifications and the cancellation.
    pub responses: Vec<pb::WatchResponse>,
    /// Virtual arrival time of each response.
    pub times: Vec<Duration>,
}

impl Watched {
    /// Starts the history of a watcher from its creation response.
    #[must_use]
    pub fn new(client: u64, request: pb::WatchCreateRequest, response: &pb::WatchResponse) -> Self {
        let (created, member) = response.header.as_ref().map_or((0, 0), |header| (header.revision, header.member_id));
        let begun = Duration::from_nanos(nanos());
        let (responses, times) = (Vec::new(), Vec::new());
        Self { client, member: MemberId(member), request, begun, created, responses, times }
    }

    /// Records a response and its arrival time.
    pub fn add(&mut self, response: &pb::WatchResponse) {
        self.responses.push(response.clone());
        self.times.push(Duration::from_nanos(nanos()));
    }

    /// The watcher's effective start revision.
    #[must_use]
    pub fn first(&self) -> i64 {
        if self.request.start_revision == 0 { self.created + 1 } else { self.request.start_revision }
    }

    /// The first revision that the watcher has not received, as far as a client can know.
    #[must_use]
    pub fn next(&self) -> i64 {
        let told = |response: &pb::WatchResponse| match response.events.last() {
            _ if response.fragment || response.canceled => 0,
            Some(event) => event.kv.as_ref().map_or(0, |kv| kv.mod_revision),
            None => response.header.as_ref().map_or(0, |header| header.revision),
        };
        self.responses.iter().map(told).max().map_or(0, |told| told + 1).max(self.first())
    }
}

/// The histories of all watchers.
#[derive(Debug, Default)]
pub struct WatchRecord {
    /// One entry per watcher and stream.
    pub all: Vec<Watched>,
    /// The clients that have finished, and whether each had received every event.
    pub ended: BTreeMap<u64, bool>,
}

/// A handle to the watch record, shared by all watch clients.
#[derive(Clone, Default)]
pub struct Watches {
    record: Arc<Mutex<WatchRecord>>,
}

impl Watches {
    /// Locks and returns the record.
    pub fn record(&self) -> std::sync::MutexGuard<'_, WatchRecord> {
        self.record.lock().expect("a panic ends the run")
    }

    /// Registers a new watcher and returns its index.
    #[must_use]
    pub fn begin(&self, watched: Watched) -> usize {
        let mut record = self.record();
        record.all.push(watched);
        record.all.len() - 1
    }

    /// Records a response for a watcher.
    pub fn add(&self, number: usize, response: &pb::WatchResponse) {
        self.record().all[number].add(response);
    }

    /// The revision from which a watcher would resume.
    #[must_use]
    pub fn next_of(&self, number: usize) -> Option<i64> {
        self.record().all.get(number).map(Watched::next)
    }

    /// Records that a client has finished.
    pub fn end(&self, client: u64, has_seen: bool) {
        self.record().ended.insert(client, has_seen);
    }
}

/// What happens to trace lines after they are hashed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Lines {
    Forget,
    /// Print them to stdout.
    Print,
}

/// The trace of a run. Clones share the same trace.
#[derive(Clone)]
pub struct Trace {
    hash: Arc<Mutex<u64>>,
    lines: Lines,
    /// The member that this handle writes about, in multi-member runs.
    member: Option<usize>,
    /// The timeline for a diagram, if one was requested.
    film: Option<Timeline>,
    /// The run's clock, once the run has started.
    clock: Arc<OnceLock<TimeHandle>>,
}

const FNV_START: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

impl Trace {
    #[must_use]
    pub fn new(lines: Lines) -> Self {
        let (hash, clock) = (Arc::new(Mutex::new(FNV_START)), Arc::default());
        Self { hash, lines, member: None, film: None, clock }
    }

    /// Creates an empty trace that also records a timeline.
    #[must_use]
    pub fn filmed(film: Timeline) -> Self {
        Self { film: Some(film), ..Self::new(Lines::Forget) }
    }

    /// Returns a handle to the same trace that attributes its lines to one member.
    #[must_use]
    pub fn of_member(&self, place: usize) -> Self {
        Self { member: Some(place), ..self.clone() }
    }

    /// Adds a line, stamped with the virtual time.
    pub fn line(&self, text: impl FnOnce() -> String) {
        let text = text();
        self.show(|| TraceEvent::Note(text.clone()));
        self.note(&[u64::from(crc32c::crc32c(text.as_bytes()))], || text);
    }

    /// Adds a high-frequency line. Only `facts` are hashed, and the text is formatted only if it is printed.
    pub fn note(&self, facts: &[u64], text: impl FnOnce() -> String) {
        let nanos = self.nanos();
        let mut hash = self.hash.lock().expect("a panic ends the run");
        let begun = self.member.map_or_else(|| mix(*hash, nanos), |place| mix(mix(*hash, nanos), place as u64));
        *hash = facts.iter().fold(begun, |hash, fact| mix(hash, *fact));
        if self.lines == Lines::Print {
            let text = text();
            match self.member {
                None => print(nanos, &text),
                Some(place) => print(nanos, &format!("m{place} {text}")),
            }
        }
    }

    /// Adds a timeline event for this handle's member. The event is not hashed, and is built only if there is a
    /// timeline.
    pub fn show(&self, scene: impl FnOnce() -> TraceEvent) {
        self.show_at(self.member, scene);
    }

    /// Adds a timeline event for the given member.
    pub fn show_at(&self, place: Option<usize>, scene: impl FnOnce() -> TraceEvent) {
        if let Some(film) = &self.film {
            film.add(TimelineEntry { nanos: self.nanos(), place, scene: scene() });
        }
    }

    /// Virtual nanoseconds since the start of the run.
    fn nanos(&self) -> u64 {
        if self.clock.get().is_none()
            && let Some(clock) = TimeHandle::try_current()
        {
            let _ = self.clock.set(clock);
        }
        nanos_by(self.clock.get())
    }

    /// The hash of all lines so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        *self.hash.lock().expect("a panic ends the run")
    }
}

/// Virtual nanoseconds since the start of the run, for callers without a trace.
fn nanos() -> u64 {
    nanos_by(TimeHandle::try_current().as_ref())
}

fn nanos_by(clock: Option<&TimeHandle>) -> u64 {
    u64::try_from(clock.map_or(0, |clock| clock.elapsed().as_nanos())).unwrap_or(u64::MAX)
}

#[expect(clippy::print_stdout, reason = "the caller asked for the trace")]
fn print(nanos: u64, text: &str) {
    println!("{:>6}.{:09} {text}", nanos / 1_000_000_000, nanos % 1_000_000_000);
}

const fn mix(hash: u64, fact: u64) -> u64 {
    // Multiplication only propagates bits upward. The rotation brings the high bits back down.
    (hash ^ fact).wrapping_mul(FNV_PRIME).rotate_left(29)
}

/// The CRC-32C of a message's encoding.
#[must_use]
pub fn digest(message: &impl prost::Message) -> u64 {
    u64::from(crc32c::crc32c(&message.encode_to_vec()))
}
