//! What callers say to the driver, and what they get back.
//!
//! A [`DriverHandle`] is a cheap clone in every service. Whether a full queue is an answer or a wait depends on who asks: [`WhenFull`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term, Ticket};
use detcd_core::raft::{EntryKind, Refusal};
use detcd_core::reply::{Rejected, Reply};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::clock::Instant;
use crate::gauges::Gauges;
use crate::memory::{Consumer, MemoryBudget};
use crate::store::compaction::Pin;

/// A request to the driver, with the way back to its caller.
#[derive(Debug)]
pub enum Request {
    /// Put `payload` into the log; answer when it has been applied here.
    Propose {
        /// The id in the payload's own header.
        ticket: Ticket,
        /// Who it is for.
        kind: EntryKind,
        /// An encoded internal request, or membership change.
        payload: Bytes,
        /// Only if this member leads in this very term, and never forwarded.
        only_in: Option<Term>,
        /// Counts a large payload while it is queued, which may be longer than its caller waits.
        queued: Option<OwnedSemaphorePermit>,
        /// The way back.
        answer: oneshot::Sender<Result<Applied, ProposeError>>,
    },
    /// Commit what is applied to the store at once, and tell when it is durable there.
    Flush {
        /// The way back.
        answer: oneshot::Sender<()>,
    },
    /// Make this member the leader, if it can be done. What came of it shows in the gauges.
    Transfer {
        /// The member.
        to: MemberId,
    },
    /// Wait for a leader less long, this once, unless there is one.
    AdvanceElection {
        /// By how many ticks.
        ticks: u32,
    },
    /// Tell how much of the log a member has, as its leader sees it.
    Progress {
        /// The member.
        of: MemberId,
        /// The way back; `None` if this member does not lead.
        answer: oneshot::Sender<Option<Progress>>,
    },
    /// Tell when everything that was committed at this moment is applied here (Raft thesis, section 6.4).
    Read {
        /// The way back.
        answer: oneshot::Sender<Result<ReadTimes, ProposeError>>,
    },
}

/// How far a member's log has come.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Progress {
    /// What the leader has on its disk.
    pub own: Index,
    /// What the member is known to have; `None` if it is no member.
    pub matched: Option<Index>,
}

/// What an applied command came to.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Applied {
    /// The reply, or why every member refused it alike.
    pub reply: Result<Reply, Rejected>,
    /// The store's revision after the command.
    pub revision: i64,
    /// The place of the command's entry.
    pub index: Index,
    /// The term of the command's entry.
    pub term: Term,
    /// Keeps the rows that the reply names, if it names any.
    pub pin: Option<Pin>,
    /// How it came along, if it was proposed here.
    pub times: Option<ProposalTimes>,
}

/// When a proposal had which part of its way behind it. Parts that go on side by side may end in another order.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ProposalTimes {
    /// The driver took it from its queue.
    pub taken: Instant,
    /// It was in this member's log: at a follower, back from the leader.
    pub appended: Instant,
    /// It was on this member's disk.
    pub synced: Instant,
    /// A majority had it.
    pub committed: Instant,
    /// The store had room for its rows.
    pub admitted: Instant,
    /// It was applied.
    pub applied: Instant,
}

/// The same of a linearizable read.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReadTimes {
    /// The driver took it from its queue.
    pub taken: Instant,
    /// The leader had told where to read.
    pub confirmed: Instant,
}

/// Why there is no answer from the log.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ProposeError {
    /// The queue is full, or too much is committed and not applied.
    TooManyRequests,
    /// The disk has no room for more of the log or the store.
    NoSpace,
    /// Raft refused.
    Refused(Refusal),
    /// The leader changed under a read.
    LeaderChanged,
    /// The member is stopping.
    Stopped,
}

/// What becomes of a request that finds the driver's queue full.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WhenFull {
    /// It gets [`ProposeError::TooManyRequests`].
    Refuse,
    /// It gets the next free place, before all that would be refused.
    Wait,
}

/// Smaller payloads are bounded by the length of the driver's queue alone.
const QUEUED_UNIT_BYTES: usize = 2 << 10;

/// Queued payloads may take half of the requests' share.
fn queued_units_max(memory: &MemoryBudget) -> u32 {
    u32::try_from(memory.limit(Consumer::Requests) / 2 / QUEUED_UNIT_BYTES).unwrap_or(u32::MAX).max(1)
}

/// The services' end of the driver's queue.
#[derive(Clone, Debug)]
pub struct DriverHandle {
    asks: mpsc::Sender<Request>,
    urgent: mpsc::Sender<Request>,
    gauges: Arc<Gauges>,
    tickets: Arc<RequestIds>,
    memory: MemoryBudget,
    /// One permit for each [`QUEUED_UNIT_BYTES`] of payloads that may wait in `asks`.
    queued: Arc<Semaphore>,
    /// Has no permits, and is closed at a shutdown. A `watch` channel would wake its waiters in a random order.
    shutdown: Arc<Semaphore>,
}

impl DriverHandle {
    pub(crate) fn new(
        asks: mpsc::Sender<Request>,
        urgent: mpsc::Sender<Request>,
        gauges: Arc<Gauges>,
        tickets: RequestIds,
        memory: MemoryBudget,
    ) -> Self {
        let queued = Arc::new(Semaphore::new(queued_units_max(&memory) as usize));
        Self { asks, urgent, gauges, tickets: Arc::new(tickets), memory, queued, shutdown: Arc::new(Semaphore::new(0)) }
    }

    /// The member's memory budget.
    #[must_use]
    pub const fn memory(&self) -> &MemoryBudget {
        &self.memory
    }

    /// A fresh request id.
    #[must_use]
    pub fn ticket(&self) -> Ticket {
        self.tickets.next()
    }

    /// What is known of the member.
    #[must_use]
    pub fn gauges(&self) -> &Gauges {
        &self.gauges
    }

    /// The same, to be kept.
    #[must_use]
    pub fn shared_gauges(&self) -> Arc<Gauges> {
        Arc::clone(&self.gauges)
    }

    /// Proposes `payload`, whose header carries `ticket`, and waits until it has been applied here.
    ///
    /// # Errors
    /// [`ProposeError`]; the request may still be carried out later, except after `TooManyRequests` and `NoSpace`.
    pub async fn propose(&self, ticket: Ticket, payload: Bytes, when_full: WhenFull) -> Result<Applied, ProposeError> {
        let (answer, answered) = oneshot::channel();
        let queued = match u32::try_from(payload.len() / QUEUED_UNIT_BYTES).unwrap_or(u32::MAX) {
            0 => None,
            units => {
                let units = units.min(queued_units_max(&self.memory));
                Box::pin(Arc::clone(&self.queued).acquire_many_owned(units)).await.ok()
            }
        };
        self.ask(
            Request::Propose { ticket, kind: EntryKind::Normal, payload, only_in: None, queued, answer },
            when_full,
        )
        .await?;
        answered.await.unwrap_or(Err(ProposeError::Stopped))
    }

    /// Proposes a membership change, whose id is `ticket`, and waits until it has been applied here.
    ///
    /// # Errors
    /// [`ProposeError`]; the change may still be carried out later.
    pub async fn propose_change(&self, ticket: Ticket, payload: Bytes) -> Result<Applied, ProposeError> {
        let (answer, answered) = oneshot::channel();
        let change =
            Request::Propose { ticket, kind: EntryKind::ConfChange, payload, only_in: None, queued: None, answer };
        self.ask(change, WhenFull::Wait).await?;
        answered.await.unwrap_or(Err(ProposeError::Stopped))
    }

    /// How much of the log a member has; `None` if this member does not lead.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn progress(&self, of: MemberId) -> Result<Option<Progress>, ProposeError> {
        let (answer, answered) = oneshot::channel();
        self.ask(Request::Progress { of, answer }, WhenFull::Wait).await?;
        answered.await.map_err(|_| ProposeError::Stopped)
    }

    /// Asks for another leader.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn transfer(&self, to: MemberId) -> Result<(), ProposeError> {
        self.ask(Request::Transfer { to }, WhenFull::Wait).await
    }

    /// Takes so many ticks off the wait for a leader that is under way, if there is none.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn advance_election(&self, ticks: u32) -> Result<(), ProposeError> {
        self.ask(Request::AdvanceElection { ticks }, WhenFull::Wait).await
    }

    /// Waits until the store here has everything that was committed when this was called.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn read_barrier(&self, when_full: WhenFull) -> Result<ReadTimes, ProposeError> {
        let (answer, answered) = oneshot::channel();
        self.ask(Request::Read { answer }, when_full).await?;
        answered.await.unwrap_or(Err(ProposeError::Stopped))
    }

    /// Waits until everything that is applied is durable in the store.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn flush(&self) -> Result<(), ProposeError> {
        let (answer, answered) = oneshot::channel();
        self.ask(Request::Flush { answer }, WhenFull::Wait).await?;
        answered.await.map_err(|_| ProposeError::Stopped)
    }

    /// Tells long-lived requests to end. The driver still serves the others.
    pub fn begin_shutdown(&self) {
        self.shutdown.close();
    }

    /// Waits until [`Self::begin_shutdown`] is called or the driver is gone.
    pub async fn shutting_down(&self) {
        tokio::select! {
            biased;
            _ = self.shutdown.acquire() => {}
            () = self.stopped() => {}
        }
    }

    /// Waits until the driver is gone.
    pub async fn stopped(&self) {
        self.asks.closed().await;
    }

    /// As [`Self::propose`], past everything that waits; for leases alone. Waits for room.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn propose_urgently(
        &self,
        ticket: Ticket,
        payload: Bytes,
        only_in: Option<Term>,
    ) -> Result<Applied, ProposeError> {
        let (answer, answered) = oneshot::channel();
        let ask = Request::Propose { ticket, kind: EntryKind::Normal, payload, only_in, queued: None, answer };
        self.urgent.send(ask).await.map_err(|_| ProposeError::Stopped)?;
        answered.await.unwrap_or(Err(ProposeError::Stopped))
    }

    /// As [`Self::read_barrier`], past everything that waits; for leases alone. Waits for room.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn read_barrier_urgently(&self) -> Result<ReadTimes, ProposeError> {
        let (answer, answered) = oneshot::channel();
        self.urgent.send(Request::Read { answer }).await.map_err(|_| ProposeError::Stopped)?;
        answered.await.unwrap_or(Err(ProposeError::Stopped))
    }

    /// Hands in a request past everything that waits, for one who looks for the answer later. Says whether there was room.
    pub(crate) fn try_urgently(&self, ask: Request) -> bool {
        self.urgent.try_send(ask).is_ok()
    }

    /// Whether the driver is gone.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.asks.is_closed()
    }

    /// Waits until the driver is gone.
    pub(crate) async fn closed(&self) {
        self.asks.closed().await;
    }

    async fn ask(&self, ask: Request, when_full: WhenFull) -> Result<(), ProposeError> {
        match self.asks.try_send(ask) {
            Ok(()) => Ok(()),
            Err(TrySendError::Closed(_)) => Err(ProposeError::Stopped),
            Err(TrySendError::Full(_)) if when_full == WhenFull::Refuse => Err(ProposeError::TooManyRequests),
            // Boxed, so that what is rare does not make the future of every request larger.
            Err(TrySendError::Full(ask)) => Box::pin(self.asks.send(ask)).await.map_err(|_| ProposeError::Stopped),
        }
    }
}

/// etcd's request ids: two bytes of the member's id, then a counter that starts at the wall clock, so that ids of one member
/// do not repeat across restarts.
#[derive(Debug)]
pub struct RequestIds {
    prefix: u64,
    counter: AtomicU64,
}

const COUNTER_BITS: u32 = 48;
const COUNTER_MASK: u64 = (1 << COUNTER_BITS) - 1;

impl RequestIds {
    /// Ids for `member`, seeded by the milliseconds of the wall clock at start.
    #[must_use]
    pub fn new(member: MemberId, wall_millis: u64) -> Self {
        let seed = (wall_millis & ((1 << 40) - 1)) << 8;
        Self { prefix: (member.0 & 0xffff) << COUNTER_BITS, counter: AtomicU64::new(seed) }
    }

    /// Whether an id is one of these.
    #[cfg(mutants)]
    pub(crate) const fn is_own(&self, ticket: Ticket) -> bool {
        ticket.0 & !COUNTER_MASK == self.prefix
    }

    /// The next id.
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
        let ((asks, mut queue), (urgent, _)) = (mpsc::channel(100), mpsc::channel(1));
        let memory = MemoryBudget::new(Shares::default().with(Consumer::Requests, 8 << 20));
        let driver = DriverHandle::new(asks, urgent, Arc::default(), RequestIds::new(MemberId(1), 0), memory);
        let propose_and_cancel = || {
            let proposing = pin!(driver.propose(driver.ticket(), vec![0; 1 << 20].into(), WhenFull::Wait));
            assert!(proposing.poll(&mut Context::from_waker(Waker::noop())).is_pending());
        };
        (0..10).for_each(|_| propose_and_cancel());
        assert_eq!(queue.len(), 4);
        drop(queue.try_recv());
        propose_and_cancel();
        assert_eq!(queue.len(), 4);
    }
}
