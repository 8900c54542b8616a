//! Records the client-visible history of a run and a hash of its full trace.
//!
//! The oracles check the history. Its events are in real-time order, because invocations and completions share one
//! counter. The trace hash proves determinism: if two runs of one seed have different hashes, something other than the
//! seed affects them.

pub mod auth;
pub mod lease_writes;
pub mod leases;
pub mod needs;
pub mod snapshots;
pub(crate) mod summary;
pub mod timeline;
mod trace;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_proto::etcdserverpb as pb;
use tonic::Code;

use crate::record::auth::AuthObservation;
use crate::record::lease_writes::LeaseWrite;
use crate::record::leases::now;
use crate::record::trace::nanos;
pub use crate::record::trace::{Trace, TraceOutput};

/// A client request.
#[derive(Clone, Debug, PartialEq)]
pub enum KvRequest {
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

/// A successful response to an [`KvRequest`].
#[derive(Clone, Debug, PartialEq)]
pub enum KvResponse {
    Put(pb::PutResponse),
    /// A range response, or the merged chunks of a streamed range.
    Range(pb::RangeResponse),
    Delete(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    HashKv(pb::HashKvResponse),
    Compact(pb::CompactionResponse),
}

impl KvRequest {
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

impl KvResponse {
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
    Success(KvResponse),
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
            Self::Success(response) => response.digest(),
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
    pub request: KvRequest,
    /// Event number of the invocation.
    pub invoked: u64,
    /// Event number of the completion.
    pub completed: u64,
    /// Index of the member that the request was last sent to.
    pub member_index: usize,
    pub outcome: Outcome,
    /// Virtual time at which the request was sent.
    pub sent: Duration,
    pub latency: Duration,
}

impl Operation {
    /// Creates an operation of client 0 with zero latency, for testing oracles.
    #[must_use]
    pub const fn for_test(request: KvRequest, invoked: u64, completed: u64, outcome: Outcome) -> Self {
        Self {
            client: 0,
            request,
            invoked,
            completed,
            member_index: 0,
            outcome,
            sent: Duration::ZERO,
            latency: Duration::ZERO,
        }
    }

    /// The revision of the response, or 1 if the operation did not succeed.
    #[must_use]
    pub fn revision(&self) -> i64 {
        match &self.outcome {
            Outcome::Success(response) => revision_of(response),
            _ => 1,
        }
    }

    /// The compaction revision, if this is a successful compaction.
    const fn compaction_revision(&self) -> Option<i64> {
        match (&self.request, &self.outcome) {
            (KvRequest::Compact(request), Outcome::Success(_)) => Some(request.revision),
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
    /// The times at which clients held the lock, in the order of release.
    pub lock_holds: Vec<LockHold>,
    /// Store size measurements, in order.
    pub sizes: Vec<SizeSample>,
    /// Revisions of the members' periodic auto-compactions, set once the log has been read. Their timing is not
    /// recorded.
    pub auto_compactions: Option<Vec<i64>>,
    /// Results of requests that need a permission, from clients outside the KV workload.
    pub claims: Vec<AuthObservation>,
    /// How many restore points the backup oracle has checked.
    pub restore_points: usize,
    /// Each process start, as (member index, event number).
    incarnations: Vec<(usize, u64)>,
    /// Send time of each in-flight operation, by event number.
    sent: BTreeMap<u64, Duration>,
    events: u64,
}

/// A client held the lock from the response that granted it until the client began to release it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LockHold {
    pub client: u64,
    pub lease: i64,
    pub granted: Duration,
    pub released: Duration,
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
    pub fn begin_incarnation(&mut self, member_index: usize, events: u64) {
        self.incarnations.push((member_index, events));
    }

    /// The event number at which the member's process that was current at `event` started.
    #[must_use]
    pub fn incarnation_at(&self, member_index: usize, event: u64) -> u64 {
        let incarnations =
            self.incarnations.iter().filter(|incarnation| incarnation.0 == member_index && incarnation.1 < event);
        incarnations.map(|incarnation| incarnation.1).max().unwrap_or(0)
    }

    /// The event number at which the member's latest process started.
    #[must_use]
    pub fn latest_incarnation(&self, member_index: usize) -> u64 {
        self.incarnations
            .iter()
            .rfind(|incarnation| incarnation.0 == member_index)
            .map_or(0, |incarnation| incarnation.1)
    }
}

/// One measurement of a store's size.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SizeSample {
    /// Event number of the measurement.
    pub event: u64,
    /// The store's applied index at that time.
    pub applied: u64,
    pub bytes: u64,
    pub member_index: usize,
    /// Event number at which the member was first seen using this size.
    pub observed: Option<u64>,
}

/// A handle to the history, shared by clients and machines.
#[derive(Clone, Default)]
pub struct Recorder {
    history: Arc<Mutex<History>>,
    /// The owning member, if this is a machine's recorder.
    member_index: usize,
}

impl Recorder {
    /// Returns a handle to the same history for a member's machine.
    #[must_use]
    pub fn for_member(&self, member_index: usize) -> Self {
        Self { history: Arc::clone(&self.history), member_index }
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
    pub fn end(&self, client: u64, member_index: usize, request: KvRequest, invoked: u64, outcome: Outcome) {
        let mut history = self.lock();
        history.events += 1;
        let completed = history.events;
        let completed_at = now();
        let sent = history.sent.remove(&invoked).unwrap_or(completed_at);
        let latency = completed_at.saturating_sub(sent);
        history.operations.push(Operation {
            client,
            request,
            invoked,
            completed,
            member_index,
            outcome,
            sent,
            latency,
        });
    }

    /// Records that a request that needs a permission was allowed or denied.
    pub fn claim(&self, claim: AuthObservation) {
        self.lock().claims.push(claim);
    }

    /// Records that this machine's member process started.
    pub fn begin_incarnation(&self) {
        let mut history = self.lock();
        let event = history.events;
        history.begin_incarnation(self.member_index, event);
    }

    /// Records a measurement of the store's size.
    pub fn record_size(&self, applied: u64, bytes: u64) {
        let mut history = self.lock();
        history.events += 1;
        let event = history.events;
        history.sizes.push(SizeSample { event, applied, bytes, member_index: self.member_index, observed: None });
    }

    /// Records that the member is using this store size, if it matches the latest measurement.
    pub fn observe_size(&self, bytes: u64) {
        let mut history = self.lock();
        let event = history.events + 1;
        let last = history.sizes.iter_mut().rfind(|sample| sample.member_index == self.member_index);
        if let Some(last) = last.filter(|last| last.observed.is_none() && last.bytes == bytes) {
            last.observed = Some(event);
            history.events = event;
        }
    }

    /// Takes the revisions of all compactions in the log, and records those that no client requested as
    /// auto-compactions.
    pub fn record_compactions(&self, logged: &[i64]) {
        let mut history = self.lock();
        let requested: BTreeSet<i64> = history.operations.iter().filter_map(Operation::compaction_revision).collect();
        history.auto_compactions =
            Some(logged.iter().copied().filter(|revision| !requested.contains(revision)).collect());
    }

    /// The number of completed operations.
    #[must_use]
    pub fn completed_count(&self) -> usize {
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

    pub(crate) fn lock(&self) -> std::sync::MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The responses that one watcher received on one stream.
#[derive(Clone, Debug)]
pub struct WatcherHistory {
    pub client: u64,
    /// The member on which the watcher was created.
    pub member: MemberId,
    pub request: pb::WatchCreateRequest,
    /// Virtual time of creation.
    pub created_at: Duration,
    /// The store's revision at creation.
    pub created_revision: i64,
    /// All later responses, in order: events, progress notifications and the cancellation.
    pub responses: Vec<pb::WatchResponse>,
    /// Virtual arrival time of each response.
    pub times: Vec<Duration>,
}

impl WatcherHistory {
    /// Starts the history of a watcher from its creation response.
    #[must_use]
    pub fn new(client: u64, request: pb::WatchCreateRequest, response: &pb::WatchResponse) -> Self {
        let (created_revision, member) =
            response.header.as_ref().map_or((0, 0), |header| (header.revision, header.member_id));
        let created_at = Duration::from_nanos(nanos());
        let (responses, times) = (Vec::new(), Vec::new());
        Self { client, member: MemberId(member), request, created_at, created_revision, responses, times }
    }

    /// Records a response and its arrival time.
    pub fn add(&mut self, response: &pb::WatchResponse) {
        self.responses.push(response.clone());
        self.times.push(Duration::from_nanos(nanos()));
    }

    /// The watcher's effective start revision.
    #[must_use]
    pub fn start_revision(&self) -> i64 {
        if self.request.start_revision == 0 { self.created_revision + 1 } else { self.request.start_revision }
    }

    /// The first revision that the watcher has not received, as far as a client can know.
    #[must_use]
    pub fn next_revision(&self) -> i64 {
        let last_revision = |response: &pb::WatchResponse| match response.events.last() {
            _ if response.fragment || response.canceled => 0,
            Some(event) => event.kv.as_ref().map_or(0, |kv| kv.mod_revision),
            None => response.header.as_ref().map_or(0, |header| header.revision),
        };
        self.responses.iter().map(last_revision).max().map_or(0, |revision| revision + 1).max(self.start_revision())
    }
}

/// The histories of all watchers.
#[derive(Debug, Default)]
pub struct WatchRecord {
    /// One entry per watcher and stream.
    pub watchers: Vec<WatcherHistory>,
    /// The clients that have finished, and whether each had received every event.
    pub finished: BTreeMap<u64, bool>,
}

/// A handle to the watch record, shared by all watch clients.
#[derive(Clone, Default)]
pub struct WatchRecorder {
    record: Arc<Mutex<WatchRecord>>,
}

impl WatchRecorder {
    /// Locks and returns the record.
    pub fn record(&self) -> std::sync::MutexGuard<'_, WatchRecord> {
        self.record.lock().expect("watch record lock poisoned")
    }

    /// Registers a new watcher and returns its index.
    #[must_use]
    pub fn begin(&self, watcher: WatcherHistory) -> usize {
        let mut record = self.record();
        record.watchers.push(watcher);
        record.watchers.len() - 1
    }

    /// Records a response for a watcher.
    pub fn add(&self, index: usize, response: &pb::WatchResponse) {
        self.record().watchers[index].add(response);
    }

    /// The revision from which a watcher would resume.
    #[must_use]
    pub fn next_revision(&self, index: usize) -> Option<i64> {
        self.record().watchers.get(index).map(WatcherHistory::next_revision)
    }

    /// Records that a client has finished.
    pub fn end(&self, client: u64, is_caught_up: bool) {
        self.record().finished.insert(client, is_caught_up);
    }
}

/// The CRC-32C of a message's encoding.
#[must_use]
pub fn digest(message: &impl prost::Message) -> u64 {
    u64::from(crc32c::crc32c(&message.encode_to_vec()))
}

/// The revision that a response reports.
#[must_use]
pub fn revision_of(kv_response: &KvResponse) -> i64 {
    if let KvResponse::HashKv(response) = kv_response {
        return response.hash_revision;
    }
    kv_response.header().map_or(0, |header| header.revision)
}

/// Recorded for an operation that its client deliberately cancelled early.
pub const CANCELLED: &str = "given up";
