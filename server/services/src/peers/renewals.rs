//! The queues in which a member's lease renewals wait to share a request to the leader.
//!
//! Invariant: a batch is taken before its attempt starts, so its confirmation starts after all its renewals arrived.
//! The keep-alive streams charge the queued renewals to the memory budget.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use detcd_core::ids::{LeaseId, MemberId, Term};
use detcd_io::clock::Instant;
use tokio::sync::{Semaphore, oneshot};

/// The most renewals in one request to the leader.
pub const BATCH_MAX: usize = 4_096;
/// Concurrent requests to a leader that takes no batches. Each needs a connection.
pub(crate) const SINGLE_REQUESTS_MAX: usize = 256;
/// A further worker waits this long for each busy one. One worker then serves a fast network with large batches, and
/// several spread over a long round trip.
const WORKER_DELAY: Duration = Duration::from_millis(20);

/// The result for each lease: its TTL in seconds, zero if it does not exist, or `None` if it needs another attempt.
pub type Ttls = Vec<Option<i64>>;

/// What an attempt may wait for. The lanes share no batch, so a slow disk delays only the renewals that need it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Lane {
    /// Only for a quorum, once the lessor is promoted. Renews the tracked leases that have no checkpoint.
    Confirm,
    /// Also for apply. Clears checkpoints, and reports missing leases.
    Apply,
}

/// One caller's renewals. Dropping the responder fails its attempt.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) ids: Vec<LeaseId>,
    pub(crate) responder: oneshot::Sender<Ttls>,
}

#[derive(Debug)]
pub(crate) struct RenewalQueues {
    confirm: Mutex<Queue>,
    apply: Mutex<Queue>,
    /// The last leader that took no batches. An upgrade restarts it, so this holds for one term.
    unbatched_leader: Mutex<Option<(MemberId, Term)>>,
    pub(crate) single_requests: Semaphore,
    /// The term that this leader last confirmed for an earlier detcd peer, and until when it may rely on that.
    confirmation_window: Mutex<Option<(Term, Instant)>>,
}

impl Default for RenewalQueues {
    fn default() -> Self {
        // On a follower each worker needs a connection, and eight are pooled.
        let queue = |workers_max| Mutex::new(Queue { workers_max, ..Queue::default() });
        Self {
            confirm: queue(6),
            apply: queue(2),
            unbatched_leader: Mutex::default(),
            single_requests: Semaphore::new(SINGLE_REQUESTS_MAX),
            confirmation_window: Mutex::default(),
        }
    }
}

impl RenewalQueues {
    pub(crate) fn lane(&self, lane: Lane) -> MutexGuard<'_, Queue> {
        let queue = match lane {
            Lane::Confirm => &self.confirm,
            Lane::Apply => &self.apply,
        };
        queue.lock().expect("a panic aborts the process")
    }

    pub(crate) fn unbatched_leader(&self) -> MutexGuard<'_, Option<(MemberId, Term)>> {
        self.unbatched_leader.lock().expect("a panic aborts the process")
    }

    pub(crate) fn confirmation_window(&self) -> MutexGuard<'_, Option<(Term, Instant)>> {
        self.confirmation_window.lock().expect("a panic aborts the process")
    }
}

/// One lane's waiters and workers. A worker takes batches until none is left.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    waiters: VecDeque<Waiter>,
    busy_workers: u32,
    workers_max: u32,
    /// Whether a further worker waits for its delay.
    has_delayed_worker: bool,
}

impl Queue {
    pub(crate) fn push(&mut self, waiter: Waiter) {
        assert!(waiter.ids.len() <= BATCH_MAX);
        self.waiters.push_back(waiter);
    }

    /// If another worker is needed, returns its delay. A delayed worker must first call [`Self::on_delay_elapsed`].
    pub(crate) fn add_worker(&mut self) -> Option<Duration> {
        if self.waiters.is_empty() {
            return None;
        }
        if self.busy_workers == 0 {
            self.busy_workers = 1;
            return Some(Duration::ZERO);
        }
        if self.has_delayed_worker || self.workers_max <= self.busy_workers {
            return None;
        }
        self.has_delayed_worker = true;
        Some(WORKER_DELAY * self.busy_workers)
    }

    pub(crate) const fn on_delay_elapsed(&mut self) {
        self.has_delayed_worker = false;
        self.busy_workers += 1;
    }

    /// Takes the oldest waiters that fit into one request. `None` ends the calling worker.
    pub(crate) fn take_batch(&mut self) -> Option<Vec<Waiter>> {
        let mut batch = Vec::new();
        let mut count = 0;
        while let Some(waiter) = self.waiters.pop_front_if(|waiter| count + waiter.ids.len() <= BATCH_MAX) {
            if !waiter.responder.is_closed() {
                count += waiter.ids.len();
                batch.push(waiter);
            }
        }
        if batch.is_empty() {
            self.busy_workers -= 1;
            return None;
        }
        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(queue: &mut Queue, count: usize) -> oneshot::Receiver<Ttls> {
        let (responder, response) = oneshot::channel();
        queue.push(Waiter { ids: vec![LeaseId(1); count], responder });
        response
    }

    #[test]
    fn batches_and_workers_are_bounded() {
        let mut queue = Queue { workers_max: 2, ..Queue::default() };
        drop(push(&mut queue, 1));
        let _responses = [BATCH_MAX - 1, 1, 1].map(|count| push(&mut queue, count));
        assert_eq!([(); 3].map(|()| queue.add_worker()), [Some(Duration::ZERO), Some(WORKER_DELAY), None]);
        queue.on_delay_elapsed();
        assert_eq!(queue.add_worker(), None);
        assert_eq!([(); 3].map(|()| queue.take_batch().map(|batch| batch.len())), [Some(2), Some(1), None]);
    }

    #[test]
    fn renewal_on_idle_queue_does_not_wait_for_a_delayed_worker() {
        let mut queue = Queue { workers_max: 2, has_delayed_worker: true, ..Queue::default() };
        let _response = push(&mut queue, 1);
        assert_eq!(queue.add_worker(), Some(Duration::ZERO));
    }
}
