//! Requests to the driver, and their responses.
//!
//! Every service holds a cheap clone of [`DriverHandle`]. A full queue makes the caller wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use detcd_core::health::Vitals;
use detcd_core::health::monitor::Handover;
use detcd_core::ids::{Index, MemberId, Term, Ticket};
use detcd_core::raft::{EntryKind, LogPosition, Refusal};
use detcd_core::reply::{Rejected, Reply};
use detcd_core::types::Write;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::clock::Instant;
use crate::member_state::MemberState;
use crate::memory::{Consumer, MemoryBudget};
use crate::stats::driver::DriverCounters;
use crate::store::compaction::Pin;

/// A request to the driver, with its response channel.
#[derive(Debug)]
pub enum Request {
    /// Propose `payload`, and respond once it is applied locally.
    Propose {
        /// The request ID in the payload's header.
        ticket: Ticket,
        kind: EntryKind,
        /// An encoded internal request or membership change.
        payload: Bytes,
        /// If set, propose only if this member is the leader in this term, and never forward.
        only_in: Option<Term>,
        /// Accounts for a large payload while it is queued, which may outlast its caller.
        queued: Option<OwnedSemaphorePermit>,
        responder: oneshot::Sender<Result<Applied, ProposeError>>,
    },
    /// Commit all applied changes to the store now, and respond once they are durable.
    Flush {
        responder: oneshot::Sender<()>,
    },
    /// Try to transfer leadership to a member. The outcome is visible in the state.
    Transfer {
        /// The transferee.
        to: MemberId,
    },
    /// Shorten the current election timeout, unless there is a leader.
    AdvanceElection {
        ticks: u32,
    },
    /// Report a member's replication progress, as the leader sees it.
    Progress {
        member: MemberId,
        /// Receives `None` if this member is not the leader.
        responder: oneshot::Sender<Option<Progress>>,
    },
    /// Respond once everything that is committed now has been applied locally (ReadIndex, Raft thesis section 6.4).
    Read {
        responder: oneshot::Sender<Result<ReadTimes, ProposeError>>,
    },
    /// Respond once a quorum has confirmed that this member leads in `term`, in a ReadIndex round that starts later
    /// than this request. It waits neither for apply nor for a disk.
    ConfirmLeadership {
        term: Term,
        responder: oneshot::Sender<Result<ReadTimes, ProposeError>>,
    },
    Restore(Restore),
    Vitals {
        responder: oneshot::Sender<Vitals>,
    },
    /// A peer has applied this entry. See [`Raft::learn_commit`](detcd_core::raft::Raft::learn_commit).
    LearnCommit(LogPosition),
    /// Give up leadership without a transfer.
    StepDown,
}

/// Replaces the corrupt value of a row in table `key`, and resumes an apply that waits for it.
#[derive(Debug)]
pub struct Restore {
    pub key: Bytes,
    /// `None` if the row no longer needs one.
    pub value: Option<Bytes>,
    /// Receives whether the corrupt row is gone.
    pub responder: oneshot::Sender<bool>,
}

/// A member's replication progress.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Progress {
    /// The last index that is durable on the leader.
    pub leader_persisted: Index,
    /// The member's match index. `None` if it is not in the configuration.
    pub matched: Option<Index>,
}

/// The result of applying a command.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Applied {
    /// The reply, or a deterministic rejection that all members agree on.
    pub reply: Result<Reply, Rejected>,
    /// The store's revision after the command.
    pub revision: i64,
    /// The index of the command's entry.
    pub index: Index,
    /// The term of the command's entry.
    pub term: Term,
    /// Protects the rows that the reply refers to, if any, from compaction.
    pub pin: Option<Pin>,
    /// The timestamps of its phases, if it was proposed on this member.
    pub times: Option<ProposalTimes>,
    /// For a lease revocation, the tombstones of the lease's keys, in key order. Otherwise empty.
    pub revoked: Vec<Write>,
}

impl Applied {
    /// The keys that a lease revocation has deleted, in order.
    pub fn revoked_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.revoked.iter().flat_map(|write| {
            let (single, run) = match write {
                Write::Tombstone { key, .. } => (Some(&key[..]), None),
                Write::Tombstones(run) => (None, Some(run)),
                _ => (None, None),
            };
            single.into_iter().chain(run.into_iter().flat_map(|run| run.iter().map(|(_, key)| key)))
        })
    }
}

/// When a proposal completed each phase. Concurrent phases may complete in a different order.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ProposalTimes {
    /// The driver dequeued it.
    pub dequeued: Instant,
    /// It was appended to this member's log. On a follower, that is after the round trip to the leader.
    pub appended: Instant,
    /// It was durable in this member's WAL.
    pub synced: Instant,
    /// A quorum had it.
    pub committed: Instant,
    /// The store's overlay had capacity for its rows.
    pub admitted: Instant,
    pub applied: Instant,
}

/// When a linearizable read completed each phase.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReadTimes {
    /// The driver dequeued it.
    pub dequeued: Instant,
    /// The leader confirmed the read index.
    pub confirmed: Instant,
}

/// Why a proposal or linearizable read failed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ProposeError {
    /// The request was shed, or too many committed entries are unapplied.
    TooManyRequests,
    /// The disk has no space for the WAL or the store to grow.
    NoSpace,
    /// Raft rejected the request.
    Refused(Refusal),
    /// The leader changed during a read.
    LeaderChanged,
    /// The member is stopping.
    Stopped,
}

/// Smaller payloads are bounded by the length of the driver's queue alone.
const QUEUED_UNIT_BYTES: usize = 2 << 10;

/// Queued payloads may take half of the requests' share.
fn queued_units_max(memory: &MemoryBudget) -> u32 {
    u32::try_from(memory.limit(Consumer::Requests) / 2 / QUEUED_UNIT_BYTES).unwrap_or(u32::MAX).max(1)
}

/// Submits proposals, ReadIndex requests and other requests to the driver.
#[derive(Clone, Debug)]
pub struct DriverHandle {
    requests: mpsc::Sender<Request>,
    reads: mpsc::Sender<Request>,
    urgent: mpsc::Sender<Request>,
    state: Arc<MemberState>,
    counters: Arc<DriverCounters>,
    request_ids: Arc<RequestIds>,
    memory: MemoryBudget,
    /// One permit for each [`QUEUED_UNIT_BYTES`] of payloads that may wait in `requests`.
    queued: Arc<Semaphore>,
    /// Has no permits, and is closed on shutdown. A `watch` channel would wake its waiters in random order.
    shutdown: Arc<Semaphore>,
}

impl DriverHandle {
    pub(crate) fn new(
        requests: mpsc::Sender<Request>,
        reads: mpsc::Sender<Request>,
        urgent: mpsc::Sender<Request>,
        state: Arc<MemberState>,
        request_ids: RequestIds,
        memory: MemoryBudget,
    ) -> Self {
        let queued = Arc::new(Semaphore::new(queued_units_max(&memory) as usize));
        Self {
            requests,
            reads,
            urgent,
            state,
            counters: Arc::default(),
            request_ids: Arc::new(request_ids),
            memory,
            queued,
            shutdown: Arc::new(Semaphore::new(0)),
        }
    }

    /// The member's memory budget.
    #[must_use]
    pub const fn memory(&self) -> &MemoryBudget {
        &self.memory
    }

    /// Returns a new request ID.
    #[must_use]
    pub fn ticket(&self) -> Ticket {
        self.request_ids.next()
    }

    /// The member's current state and counters.
    #[must_use]
    pub fn state(&self) -> &MemberState {
        &self.state
    }

    #[must_use]
    pub fn counters(&self) -> &DriverCounters {
        &self.counters
    }

    /// A shared reference to the state that can outlive this handle.
    #[must_use]
    pub fn shared_state(&self) -> Arc<MemberState> {
        Arc::clone(&self.state)
    }

    /// Proposes `payload`, whose header carries `ticket`, and waits until it is applied locally.
    ///
    /// # Errors
    /// [`ProposeError`]. The request may still be applied later, except after `TooManyRequests` and `NoSpace`.
    pub async fn propose(&self, ticket: Ticket, payload: Bytes) -> Result<Applied, ProposeError> {
        let (responder, response) = oneshot::channel();
        let queued = match u32::try_from(payload.len() / QUEUED_UNIT_BYTES).unwrap_or(u32::MAX) {
            0 => None,
            units => {
                let units = units.min(queued_units_max(&self.memory));
                Box::pin(Arc::clone(&self.queued).acquire_many_owned(units)).await.ok()
            }
        };
        send(
            &self.requests,
            Request::Propose { ticket, kind: EntryKind::Normal, payload, only_in: None, queued, responder },
        )
        .await?;
        response.await.unwrap_or(Err(ProposeError::Stopped))
    }

    /// Proposes a membership change with the ID `ticket`, and waits until it is applied locally.
    ///
    /// # Errors
    /// [`ProposeError`]. The change may still be applied later.
    pub async fn propose_change(&self, ticket: Ticket, payload: Bytes) -> Result<Applied, ProposeError> {
        self.propose_change_in(None, ticket, payload).await
    }

    /// Like [`Self::propose_change`]. With a term, the change is refused unless this member leads in that term.
    pub async fn propose_change_in(
        &self,
        only_in: Option<Term>,
        ticket: Ticket,
        payload: Bytes,
    ) -> Result<Applied, ProposeError> {
        let (responder, response) = oneshot::channel();
        let change =
            Request::Propose { ticket, kind: EntryKind::ConfChange, payload, only_in, queued: None, responder };
        send(&self.requests, change).await?;
        self.receive(response).await?
    }

    /// A member's replication progress. `None` if this member is not the leader.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn progress(&self, member: MemberId) -> Result<Option<Progress>, ProposeError> {
        let (responder, response) = oneshot::channel();
        send(&self.requests, Request::Progress { member, responder }).await?;
        self.receive(response).await
    }

    /// Requests a leadership transfer.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn transfer(&self, to: MemberId) -> Result<(), ProposeError> {
        send(&self.requests, Request::Transfer { to }).await
    }

    /// Reports that a peer has applied the entry at `position`. Best effort: it is dropped if the urgent queue is full.
    pub fn learn_commit(&self, position: LogPosition) {
        self.try_send_urgent(Request::LearnCommit(position));
    }

    /// Shortens the current election timeout by `ticks`, unless there is a leader.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn advance_election(&self, ticks: u32) -> Result<(), ProposeError> {
        send(&self.requests, Request::AdvanceElection { ticks }).await
    }

    /// Waits until the local store has applied everything that was committed at the time of the call.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn read_barrier(&self) -> Result<ReadTimes, ProposeError> {
        let (responder, response) = oneshot::channel();
        send(&self.reads, Request::Read { responder }).await?;
        response.await.unwrap_or(Err(ProposeError::Stopped))
    }

    /// Waits until everything that is applied is durable in the store.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn flush(&self) -> Result<(), ProposeError> {
        let (responder, response) = oneshot::channel();
        send(&self.reads, Request::Flush { responder }).await?;
        self.receive(response).await
    }

    /// See [`Restore`]. Only one call may be in flight. It is urgent, because other requests may be waiting for apply.
    pub async fn restore_value(&self, key: Bytes, value: Option<Bytes>) -> bool {
        let (responder, response) = oneshot::channel();
        self.try_send_urgent(Request::Restore(Restore { key, value, responder }))
            && self.receive(response).await == Ok(true)
    }

    /// Signals long-lived requests to end. The driver still serves other requests.
    pub fn begin_shutdown(&self) {
        self.shutdown.close();
    }

    /// Whether [`Self::begin_shutdown`] was called.
    #[must_use]
    pub fn is_shutting_down(&self) -> bool {
        self.shutdown.is_closed()
    }

    /// Waits until [`Self::begin_shutdown`] is called or the driver exits.
    pub async fn shutting_down(&self) {
        tokio::select! {
            biased;
            _ = self.shutdown.acquire() => {}
            () = self.stopped() => {}
        }
    }

    /// Waits until the driver exits.
    pub async fn stopped(&self) {
        self.requests.closed().await;
    }

    /// Like [`Self::propose`], but uses the urgent queue and waits if that is full. Only for leases.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn propose_urgently(
        &self,
        ticket: Ticket,
        payload: Bytes,
        only_in: Option<Term>,
    ) -> Result<Applied, ProposeError> {
        let (responder, response) = oneshot::channel();
        let request = Request::Propose { ticket, kind: EntryKind::Normal, payload, only_in, queued: None, responder };
        self.urgent.send(request).await.map_err(|_| ProposeError::Stopped)?;
        self.receive(response).await?
    }

    /// Like [`Self::read_barrier`], but uses the urgent queue and waits if that is full. Not for clients.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn read_barrier_urgently(&self) -> Result<ReadTimes, ProposeError> {
        let (responder, response) = oneshot::channel();
        self.urgent.send(Request::Read { responder }).await.map_err(|_| ProposeError::Stopped)?;
        self.receive(response).await?
    }

    /// Sends [`Request::ConfirmLeadership`] to the urgent queue, and waits if that is full.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn confirm_leadership(&self, term: Term) -> Result<ReadTimes, ProposeError> {
        let (responder, response) = oneshot::channel();
        self.urgent.send(Request::ConfirmLeadership { term, responder }).await.map_err(|_| ProposeError::Stopped)?;
        self.receive(response).await?
    }

    /// Samples the driver's state. `None` once it has exited.
    pub async fn vitals(&self) -> Option<Vitals> {
        let (responder, response) = oneshot::channel();
        self.urgent.send(Request::Vitals { responder }).await.ok()?;
        self.receive(response).await.ok()
    }

    /// Uses the urgent queue, because other requests may wait for the disk. If it is full, the monitor tries again.
    pub fn give_up_leadership(&self, handover: Handover) {
        self.try_send_urgent(match handover {
            Handover::Transfer(to) => Request::Transfer { to },
            Handover::StepDown => Request::StepDown,
        });
    }

    /// Sends a request to the urgent queue without waiting. Returns whether it was queued. The caller polls for the
    /// response.
    pub(crate) fn try_send_urgent(&self, request: Request) -> bool {
        self.urgent.try_send(request).is_ok()
    }

    /// Whether the driver has exited.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.requests.is_closed()
    }

    /// Waits until the driver exits.
    pub(crate) async fn closed(&self) {
        self.requests.closed().await;
    }

    /// A request that is queued while the driver exits stays there with its responder, for as long as a handle exists.
    /// Client reads and writes save this check, because they have a timeout.
    async fn receive<T>(&self, response: oneshot::Receiver<T>) -> Result<T, ProposeError> {
        tokio::select! {
            biased;
            result = response => result.map_err(|_| ProposeError::Stopped),
            () = self.stopped() => Err(ProposeError::Stopped),
        }
    }
}

async fn send(queue: &mpsc::Sender<Request>, request: Request) -> Result<(), ProposeError> {
    match queue.try_send(request) {
        Ok(()) => Ok(()),
        Err(TrySendError::Closed(_)) => Err(ProposeError::Stopped),
        // Boxed, so that this rare case does not enlarge every request's future.
        Err(TrySendError::Full(request)) => Box::pin(queue.send(request)).await.map_err(|_| ProposeError::Stopped),
    }
}

/// Generates request IDs in etcd's layout: two bytes of the member ID, then a counter.
///
/// A proposal from before a restart can still commit. If its ID repeated, a new request would get its response.
#[derive(Debug)]
pub struct RequestIds {
    prefix: u64,
    counter: AtomicU64,
}

const COUNTER_BITS: u32 = 48;
const COUNTER_MASK: u64 = (1 << COUNTER_BITS) - 1;

impl RequestIds {
    /// Creates a generator for `member`, whose counter starts at 256 times the low 40 bits of `seed`.
    #[must_use]
    pub fn new(member: MemberId, seed: u64) -> Self {
        let seed = (seed & ((1 << 40) - 1)) << 8;
        Self { prefix: (member.0 & 0xffff) << COUNTER_BITS, counter: AtomicU64::new(seed) }
    }

    /// Whether the ID has this member's prefix.
    #[cfg(mutants)]
    pub(crate) const fn is_own(&self, ticket: Ticket) -> bool {
        ticket.0 & !COUNTER_MASK == self.prefix
    }

    pub fn next(&self) -> Ticket {
        let count = self.counter.fetch_add(1, Ordering::Relaxed) + 1;
        Ticket(self.prefix | (count & COUNTER_MASK))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;
    use crate::memory::Shares;

    #[test]
    fn payloads_of_cancelled_proposals_stay_bounded_in_bytes() {
        let ((requests, mut queue), (urgent, _)) = (mpsc::channel(100), mpsc::channel(1));
        let memory = MemoryBudget::new(Shares::default().with(Consumer::Requests, 8 << 20));
        let driver = DriverHandle::new(
            requests,
            urgent.clone(),
            urgent,
            Arc::default(),
            RequestIds::new(MemberId(1), 0),
            memory,
        );
        let propose_and_cancel = || {
            let proposing = pin!(driver.propose(driver.ticket(), vec![0; 1 << 20].into()));
            assert!(proposing.poll(&mut Context::from_waker(Waker::noop())).is_pending());
        };
        (0..10).for_each(|_| propose_and_cancel());
        assert_eq!(queue.len(), 4);
        drop(queue.try_recv());
        propose_and_cancel();
        assert_eq!(queue.len(), 4);
    }

    #[test]
    fn request_that_is_left_in_a_closed_queue_does_not_wait_forever() {
        let ((requests, mut queue), (urgent, _urgent)) = (mpsc::channel(1), mpsc::channel(1));
        let memory = MemoryBudget::new(Shares::default());
        let driver = DriverHandle::new(
            requests,
            urgent.clone(),
            urgent,
            Arc::default(),
            RequestIds::new(MemberId(1), 0),
            memory,
        );
        let mut both = pin!(async { tokio::join!(driver.progress(MemberId(1)), driver.vitals()) });
        assert!(both.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        queue.close();
        assert!(both.poll(&mut Context::from_waker(Waker::noop())).is_ready());
    }
}
