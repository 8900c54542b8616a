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
pub enum Did {
    /// Grants the lease with this TTL, in seconds.
    Grant(i64),
    /// Sends a keep-alive.
    Renew,
    /// Queries the remaining TTL.
    Look,
    /// Searches for the lease in the list of all leases.
    List,
    Revoke,
    /// Attaches a key to the lease.
    Attach,
}

/// The result that the client observed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Saw {
    /// The lease exists, with this TTL in seconds.
    Alive(i64),
    /// The request succeeded.
    Done,
    /// The lease does not exist.
    Gone,
    /// The result is indeterminate.
    Unknown,
}

/// One operation on one lease.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LeaseOperation {
    /// The lease ID.
    pub id: i64,
    pub did: Did,
    /// When the request was sent.
    pub sent: Duration,
    /// When the request completed.
    pub ended: Duration,
    pub saw: Saw,
    /// Index of the member that the request was last sent to.
    pub place: usize,
}

/// The contents of a `LeaseTimeToLive` response, apart from the remaining TTL.
#[derive(Clone, Debug)]
pub struct Look {
    /// The lease ID.
    pub id: i64,
    /// The granted TTL, in seconds.
    pub granted: i64,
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
    pub looks: Vec<Look>,
    /// Intervals in which the member was serving or, in a cluster, in which there was a leader.
    pub lives: Vec<Span>,
    pub is_of_several: bool,
    /// Intervals in which a member was paused or its disk was slow or full.
    pub troubles: Vec<Span>,
    pub(crate) life: Option<Duration>,
    /// The start of the current fault interval, and the members that it affects.
    pub(crate) trouble: Option<Duration>,
    pub(crate) troubled: BTreeSet<usize>,
}

/// A lease history shared by the clients and the world.
#[derive(Clone, Default)]
pub struct LeaseRecorder {
    history: Arc<Mutex<LeaseHistory>>,
    /// Index of the member whose faults this handle records.
    place: usize,
}

/// Virtual time since the start of the run.
#[must_use]
pub fn now() -> Duration {
    madsim::time::TimeHandle::current().elapsed()
}

impl LeaseRecorder {
    /// Records an operation that was sent at `sent` and has just completed on the given member.
    pub fn end(&self, (id, did): (i64, Did), sent: Duration, (saw, place): (Saw, usize)) {
        self.lock().operations.push(LeaseOperation { id, did, sent, ended: now(), saw, place });
    }

    /// Records a `LeaseTimeToLive` response.
    pub fn looked(&self, look: Look) {
        self.lock().looks.push(look);
    }

    /// Records that the member started serving.
    pub fn up(&self) {
        self.lock().life = Some(now());
    }

    /// Records that the member stopped serving.
    pub fn down(&self) {
        let mut history = self.lock();
        if let Some(up) = history.life.take() {
            history.lives.push((up, now()));
        }
    }

    /// A handle to the same history that records the faults of the given member, or those between members.
    #[must_use]
    pub fn of_member(&self, place: usize) -> Self {
        Self { place, ..self.clone() }
    }

    /// Records the start of a fault on this member's machine.
    pub fn trouble(&self) {
        let mut history = self.lock();
        history.troubled.insert(self.place);
        history.trouble.get_or_insert_with(now);
    }

    /// Records the end of this member's faults. The interval closes once no member is affected.
    pub fn relief(&self) {
        let mut history = self.lock();
        history.troubled.remove(&self.place);
        if !history.troubled.is_empty() {
            return;
        }
        if let Some(since) = history.trouble.take() {
            history.troubles.push((since, now()));
        }
    }

    /// A copy of the history, including the current serving interval.
    #[must_use]
    pub fn history(&self) -> LeaseHistory {
        let mut history = self.lock().clone();
        if let Some(up) = history.life {
            history.lives.push((up, now()));
        }
        history
    }

    fn lock(&self) -> MutexGuard<'_, LeaseHistory> {
        self.history.lock().expect("a panic ends the run")
    }
}
