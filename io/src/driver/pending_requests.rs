//! Tracks pending requests: proposals by ticket, and linearizable reads by the index that they need.
//!
//! Response channels live here, never in the core. A cancelled request is normally noticed only when its response is
//! sent.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use detcd_core::ids::{Index, Ticket};
use tokio::sync::oneshot;

use super::milestones::Milestones;
use crate::clock::Instant;
use crate::handle::{Applied, ProposeError, ReadTimes};
use crate::limits::{BATCHED_READS_MAX, READ_INDEX_IN_FLIGHT_MAX};

/// How long a ReadIndex request may go unanswered before it is retried, as in etcd.
const READ_INDEX_TIMEOUT: Duration = Duration::from_millis(500);

type Responder<T> = oneshot::Sender<Result<T, ProposeError>>;
/// The response channel, and when the driver dequeued the request.
type PendingProposal = (Responder<Applied>, Instant);
type PendingRead = (Responder<ReadTimes>, Instant);

#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    proposals: BTreeMap<Ticket, PendingProposal>,
    /// Reads that wait for the next ReadIndex request.
    batched_reads: Vec<PendingRead>,
    in_flight: BTreeMap<Ticket, ReadIndexBatch>,
    /// Reads that wait for their read index to be applied, with the time at which the leader confirmed it.
    confirmed_reads: VecDeque<(Index, Instant, Vec<PendingRead>)>,
    pub(super) milestones: Milestones,
}

/// The reads that share one ReadIndex request, and its retry deadline.
#[derive(Debug)]
struct ReadIndexBatch {
    deadline: Instant,
    reads: Vec<PendingRead>,
}

impl PendingRequests {
    /// The number of pending proposals.
    pub(super) fn proposals(&self) -> usize {
        self.proposals.len()
    }

    pub(super) fn add_proposal(&mut self, ticket: Ticket, responder: Responder<Applied>, now: Instant) {
        self.proposals.insert(ticket, (responder, now));
    }

    /// Adds a read to the batch for the next ReadIndex request.
    pub(super) fn add_read(&mut self, responder: Responder<ReadTimes>, now: Instant) {
        if self.batched_reads.len() < BATCHED_READS_MAX {
            self.batched_reads.push((responder, now));
        } else {
            let _ = responder.send(Err(ProposeError::TooManyRequests));
        }
    }

    /// Whether to send a ReadIndex request. While one is in flight, reads are batched for the next, so under load one
    /// request serves many reads.
    pub(super) fn needs_read_index(&self) -> bool {
        !self.batched_reads.is_empty() && self.in_flight.len() < READ_INDEX_IN_FLIGHT_MAX
    }

    /// Assigns the batched reads to the ReadIndex request `ticket`.
    pub(super) fn start_read_index(&mut self, ticket: Ticket, now: Instant) {
        let reads = std::mem::take(&mut self.batched_reads);
        self.in_flight.insert(ticket, ReadIndexBatch { deadline: now + READ_INDEX_TIMEOUT, reads });
    }

    /// When the oldest ReadIndex request times out.
    pub(super) fn read_index_deadline(&self) -> Option<Instant> {
        self.in_flight.values().map(|batch| batch.deadline).min()
    }

    /// Abandons ReadIndex requests that timed out, since the request or its response may have been lost. Their reads,
    /// unless cancelled, join the next request, which gets a new ticket.
    pub(super) fn requeue_expired_reads(&mut self, now: Instant) {
        if self.in_flight.is_empty() {
            return;
        }
        let expired = self.in_flight.extract_if(.., |_, batch| batch.deadline <= now);
        self.batched_reads
            .extend(expired.flat_map(|(_, batch)| batch.reads).filter(|(responder, _)| !responder.is_closed()));
    }

    /// Responds to the applied proposal `ticket`. Tickets of other members are ignored.
    pub(super) fn respond(&mut self, ticket: Ticket, mut respond: Applied, now: Instant) {
        if let Some((responder, dequeued)) = self.proposals.remove(&ticket) {
            respond.times = Some(self.milestones.times(respond.index, dequeued, now));
            // The request may have been cancelled.
            let _ = responder.send(Ok(respond));
        }
    }

    /// Fails the proposal or ReadIndex request `ticket`, which Raft rejected.
    pub(super) fn reject(&mut self, ticket: Ticket, error: ProposeError) {
        if let Some((responder, _)) = self.proposals.remove(&ticket) {
            let _ = responder.send(Err(error));
        }
        for (responder, _) in self.in_flight.remove(&ticket).into_iter().flat_map(|batch| batch.reads) {
            let _ = responder.send(Err(error));
        }
    }

    /// The reads of `ticket` may proceed once `index` is applied. Returns whether the request was still in flight.
    pub(super) fn on_read_index(&mut self, ticket: Ticket, index: Index, now: Instant) -> bool {
        let Some(ReadIndexBatch { reads, .. }) = self.in_flight.remove(&ticket) else { return false };
        self.confirmed_reads.push_back((index, now, reads));
        true
    }

    /// Releases the reads whose read index is at most `applied`.
    pub(super) fn release(&mut self, applied: Index) {
        self.confirmed_reads.retain_mut(|(index, confirmed, reads)| {
            let may_read = *index <= applied;
            if may_read {
                for (responder, dequeued) in reads.drain(..) {
                    let _ = responder.send(Ok(ReadTimes { dequeued, confirmed: *confirmed }));
                }
            }
            !may_read
        });
    }

    /// Drops cancelled proposals, so that the map is bounded by the number of waiting callers.
    pub(super) fn remove_cancelled(&mut self) {
        self.proposals.retain(|_, (responder, _)| !responder.is_closed());
    }
}
