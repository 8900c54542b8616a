//! Records a run's lease history: the operations on each lease, their timing, and the faults that affected the member
//! meanwhile.
//!
//! Unlike in the KV history, time matters here. Every timestamp is virtual time since the start of the run.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;

/// A client's action on a lease.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LeaseAction {
    /// Grants the lease with this TTL, in seconds.
    Grant(i64),
    /// Sends a keep-alive.
    Renew,
    /// Queries the remaining TTL.
    TimeToLive,
    /// Searches for the lease in the list of all leases.
    List,
    Revoke,
    /// Attaches a key to the lease.
    Attach,
}

/// The result that the client observed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LeaseOutcome {
    /// The lease exists, with this TTL in seconds.
    Alive(i64),
    /// The request succeeded.
    Done,
    /// The lease does not exist.
    NotFound,
    /// The result is indeterminate.
    Unknown,
}

/// One operation on one lease.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LeaseOperation {
    /// The lease ID.
    pub id: i64,
    pub action: LeaseAction,
    /// When the request was sent.
    pub sent: Duration,
    /// When the request completed.
    pub completed: Duration,
    pub outcome: LeaseOutcome,
    /// Index of the member that the request was last sent to.
    pub member_index: usize,
}

/// The contents of a `LeaseTimeToLive` response, apart from the remaining TTL.
#[derive(Clone, Debug)]
pub struct LeaseDetails {
    /// The lease ID.
    pub id: i64,
    /// The granted TTL, in seconds.
    pub granted_ttl: i64,
    /// The attached keys.
    pub keys: BTreeSet<Bytes>,
    /// A revision that the client knew when it sent the request, and the revision in the response.
    pub revisions: (i64, i64),
}

/// A time interval: start and end.
pub type Span = (Duration, Duration);

/// The lease history of a run.
#[derive(Clone, Debug, Default)]
pub struct LeaseHistory {
    /// Client operations, in order of completion.
    pub operations: Vec<LeaseOperation>,
    /// Details from `LeaseTimeToLive` responses.
    pub details: Vec<LeaseDetails>,
    /// Intervals in which the member was serving or, in a cluster, in which there was a leader.
    pub serving_spans: Vec<Span>,
    pub is_multi_member: bool,
    /// Intervals in which a member was paused or its disk was slow or full.
    pub fault_spans: Vec<Span>,
    pub(crate) serving_since: Option<Duration>,
    /// The start of the current fault interval, and the members that it affects.
    pub(crate) faulty_since: Option<Duration>,
    pub(crate) faulty_members: BTreeSet<usize>,
}

/// A lease history shared by the clients and the world.
#[derive(Clone, Default)]
pub struct LeaseRecorder {
    history: Arc<Mutex<LeaseHistory>>,
    /// Index of the member whose faults this handle records.
    member_index: usize,
}

/// Virtual time since the start of the run.
#[must_use]
pub fn now() -> Duration {
    madsim::time::TimeHandle::current().elapsed()
}

impl LeaseRecorder {
    /// Records an operation that was sent at `sent` and has just completed on the given member.
    pub fn record_operation(
        &self,
        id: i64,
        action: LeaseAction,
        sent: Duration,
        outcome: LeaseOutcome,
        member_index: usize,
    ) {
        self.lock().operations.push(LeaseOperation { id, action, sent, completed: now(), outcome, member_index });
    }

    /// Records a `LeaseTimeToLive` response.
    pub fn record_details(&self, details: LeaseDetails) {
        self.lock().details.push(details);
    }

    /// Records that the member started serving.
    pub fn start_serving(&self) {
        self.lock().serving_since = Some(now());
    }

    /// Records that the member stopped serving.
    pub fn stop_serving(&self) {
        let mut history = self.lock();
        if let Some(since) = history.serving_since.take() {
            history.serving_spans.push((since, now()));
        }
    }

    /// A handle to the same history that records the faults of the given member, or those between members.
    #[must_use]
    pub fn for_member(&self, member_index: usize) -> Self {
        Self { member_index, ..self.clone() }
    }

    /// Records the start of a fault on this member's machine.
    pub fn begin_fault(&self) {
        let mut history = self.lock();
        history.faulty_members.insert(self.member_index);
        history.faulty_since.get_or_insert_with(now);
    }

    /// Records the end of this member's faults. The interval closes once no member is affected.
    pub fn end_fault(&self) {
        let mut history = self.lock();
        history.faulty_members.remove(&self.member_index);
        if !history.faulty_members.is_empty() {
            return;
        }
        if let Some(since) = history.faulty_since.take() {
            history.fault_spans.push((since, now()));
        }
    }

    /// A copy of the history, including the current serving interval.
    #[must_use]
    pub fn history(&self) -> LeaseHistory {
        let mut history = self.lock().clone();
        if let Some(since) = history.serving_since {
            history.serving_spans.push((since, now()));
        }
        history
    }

    fn lock(&self) -> MutexGuard<'_, LeaseHistory> {
        self.history.lock().expect("a panic ends the run")
    }
}
