//! Tracks pending requests: proposals by ticket, and linearizable reads by the index that they need.
//!
//! Response channels live here, never in the core. A cancelled request is normally noticed only when its response is
//! sent.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use detcd_core::ids::{Index, Term, Ticket};
use tokio::sync::oneshot;

use super::milestones::Milestones;
use crate::clock::Instant;
use crate::handle::{Applied, ProposeError, ReadTimes};
use crate::limits::{BATCHED_READS_MAX, READ_INDEX_RETRIES_MAX};

/// How long a ReadIndex request may go unanswered before it is retried, as in etcd.
const READ_INDEX_TIMEOUT: Duration = Duration::from_millis(500);

type Responder<T> = oneshot::Sender<Result<T, ProposeError>>;
/// The response channel, and when the driver dequeued the request.
type PendingProposal = (Responder<Applied>, Instant);

#[derive(Debug)]
struct PendingRead {
    responder: Responder<ReadTimes>,
    dequeued: Instant,
    /// If set, the caller only needs this member's leadership in this term confirmed, and does not wait for apply.
    confirms: Option<Term>,
}

#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    proposals: BTreeMap<Ticket, PendingProposal>,
    /// Reads that wait for the next ReadIndex request.
    batched_reads: Vec<PendingRead>,
    /// Unanswered ReadIndex requests, oldest first. Each later one is also a retry of those before it.
    in_flight: VecDeque<ReadIndexBatch>,
    /// When the newest of them times out. `None` once it has, or if there is none.
    retry_at: Option<Instant>,
    /// Reads that wait for their read index to be applied, with the time at which the leader confirmed it.
    confirmed_reads: VecDeque<(Index, Instant, Vec<PendingRead>)>,
    pub(super) milestones: Milestones,
}

/// The reads that share one ReadIndex request.
#[derive(Debug)]
struct ReadIndexBatch {
    ticket: Ticket,
    reads: Vec<PendingRead>,
}

impl PendingRequests {
    /// The number of pending proposals.
    pub(super) fn proposals(&self) -> usize {
        self.proposals.len()
    }

    pub(super) fn has_confirmed_reads(&self) -> bool {
        !self.confirmed_reads.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.proposals.is_empty() && self.in_flight.is_empty() && self.confirmed_reads.is_empty()
    }

    pub(super) fn add_proposal(&mut self, ticket: Ticket, responder: Responder<Applied>, now: Instant) {
        self.proposals.insert(ticket, (responder, now));
    }

    /// Adds a read to the batch for the next ReadIndex request.
    pub(super) fn add_read(&mut self, responder: Responder<ReadTimes>, confirms: Option<Term>, now: Instant) {
        if self.batched_reads.len() < BATCHED_READS_MAX {
            self.batched_reads.push(PendingRead { responder, dequeued: now, confirms });
        } else {
            let _ = responder.send(Err(ProposeError::TooManyRequests));
        }
    }

    /// Whether to send a ReadIndex request. While one is in flight, reads are batched for the next, so under load one
    /// request serves many reads.
    pub(super) fn needs_read_index(&self) -> bool {
        self.retry_at.is_none() && !(self.batched_reads.is_empty() && self.in_flight.is_empty())
    }

    /// Assigns the batched reads to the ReadIndex request `ticket`.
    pub(super) fn start_read_index(&mut self, ticket: Ticket, now: Instant) {
        let reads = std::mem::take(&mut self.batched_reads);
        self.in_flight.push_back(ReadIndexBatch { ticket, reads });
        self.retry_at = Some(now + READ_INDEX_TIMEOUT);
        if READ_INDEX_RETRIES_MAX < self.in_flight.len()
            && let Some(oldest) = self.in_flight.pop_front()
        {
            self.in_flight[0].reads.extend(oldest.reads);
        }
    }

    /// When the newest ReadIndex request times out.
    pub(super) const fn read_index_deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Allows a retry after a timeout, since the request or its response may have been lost. A late response still
    /// counts. Otherwise no read would succeed on a link that is slower than the timeout.
    pub(super) fn retry_expired_reads(&mut self, now: Instant) {
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.in_flight.iter_mut().for_each(|batch| batch.reads.retain(|read| !read.responder.is_closed()));
            self.drop_unneeded_requests();
        }
    }

    /// Responds to the applied proposal `ticket`, and returns how long it took. Tickets of other members are ignored.
    pub(super) fn respond(&mut self, ticket: Ticket, mut respond: Applied, now: Instant) -> Option<Duration> {
        let (responder, dequeued) = self.proposals.remove(&ticket)?;
        respond.times = Some(self.milestones.times(respond.index, dequeued, now));
        // The request may have been cancelled.
        let _ = responder.send(Ok(respond));
        Some(now - dequeued)
    }

    /// Fails the proposal or ReadIndex request `ticket`, which Raft rejected.
    pub(super) fn reject(&mut self, ticket: Ticket, error: ProposeError) {
        if let Some((responder, _)) = self.proposals.remove(&ticket) {
            let _ = responder.send(Err(error));
        }
        for PendingRead { responder, .. } in self.take_reads(ticket).into_iter().flatten() {
            let _ = responder.send(Err(error));
        }
    }

    /// The reads of `ticket` may proceed once `index` is applied. Returns whether the request was still in flight.
    pub(super) fn on_read_index(
        &mut self,
        ticket: Ticket,
        index: Index,
        leader_term: Option<Term>,
        now: Instant,
    ) -> bool {
        let Some(mut reads) = self.take_reads(ticket) else { return false };
        for PendingRead { responder, dequeued, confirms } in reads.extract_if(.., |read| read.confirms.is_some()) {
            let times = (confirms == leader_term).then_some(ReadTimes { dequeued, confirmed: now });
            let _ = responder.send(times.ok_or(ProposeError::LeaderChanged));
        }
        if !reads.is_empty() {
            self.confirmed_reads.push_back((index, now, reads));
        }
        true
    }

    /// Removes the reads that arrived before the ReadIndex request `ticket` was sent.
    fn take_reads(&mut self, ticket: Ticket) -> Option<Vec<PendingRead>> {
        let position = self.in_flight.iter().position(|batch| batch.ticket == ticket)?;
        let mut reads = self.in_flight.pop_front()?.reads;
        reads.extend(self.in_flight.drain(..position).flat_map(|batch| batch.reads));
        self.drop_unneeded_requests();
        Some(reads)
    }

    fn drop_unneeded_requests(&mut self) {
        while self.in_flight.pop_front_if(|batch| batch.reads.is_empty()).is_some() {}
        if self.in_flight.is_empty() {
            self.retry_at = None;
        }
    }

    /// Releases the reads whose read index is at most `applied`.
    pub(super) fn release(&mut self, applied: Index) {
        self.confirmed_reads.retain_mut(|(index, confirmed, reads)| {
            let may_read = *index <= applied;
            if may_read {
                for PendingRead { responder, dequeued, .. } in reads.drain(..) {
                    let _ = responder.send(Ok(ReadTimes { dequeued, confirmed: *confirmed }));
                }
            }
            !may_read
        });
    }

    /// Drops cancelled requests, so that their number is bounded by the number of waiting callers.
    pub(super) fn remove_cancelled(&mut self) {
        self.proposals.retain(|_, (responder, _)| !responder.is_closed());
        self.confirmed_reads.retain(|(_, _, reads)| reads.iter().any(|read| !read.responder.is_closed()));
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    /// Sends `requests` ReadIndex requests with one new read each, which all time out. Returns how many of the reads
    /// the response to request `answered` serves.
    fn served_reads(requests: u64, answered: u64) -> usize {
        let (mut pending, mut now) = (PendingRequests::default(), Instant::now());
        let mut responses = Vec::new();
        for ticket in 1..=requests {
            let (responder, response) = oneshot::channel();
            responses.push(response);
            pending.add_read(responder, None, now);
            pending.start_read_index(Ticket(ticket), now);
            assert!(!pending.needs_read_index());
            now += READ_INDEX_TIMEOUT;
            pending.retry_expired_reads(now);
            assert!(pending.needs_read_index() && pending.in_flight.len() <= READ_INDEX_RETRIES_MAX);
        }
        pending.on_read_index(Ticket(answered), Index(1), None, now);
        pending.release(Index(1));
        responses.iter_mut().map_while(|response| response.try_recv().ok()).count()
    }

    #[test]
    fn confirmation_needs_the_same_term_but_no_apply() {
        let outcome = |confirms, leader_term| {
            let (mut pending, now) = (PendingRequests::default(), Instant::now());
            let (responder, mut response) = oneshot::channel();
            pending.add_read(responder, confirms, now);
            pending.start_read_index(Ticket(1), now);
            pending.on_read_index(Ticket(1), Index(9), leader_term, now);
            response.try_recv().ok().map(|result| result.is_ok())
        };
        assert_eq!(outcome(Some(Term(2)), Some(Term(2))), Some(true));
        assert_eq!(outcome(Some(Term(2)), Some(Term(4))), Some(false));
        assert_eq!(outcome(Some(Term(2)), None), Some(false), "another leader responded");
        assert_eq!(outcome(None, Some(Term(2))), None, "a read waits for apply");
    }

    #[test]
    fn late_read_index_serves_exactly_the_reads_that_preceded_its_request() {
        assert_eq!([1, 2, 3, 4].map(|answered| served_reads(3, answered)), [1, 2, 3, 0]);
        assert_eq!([1, 99].map(|answered| served_reads(100, answered)), [0, 99]);
    }
}
