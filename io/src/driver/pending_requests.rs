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
use crate::limits::{READ_QUESTIONS_MAX, READS_GATHERED_MAX};

/// How long a ReadIndex request may go unanswered before it is retried, as in etcd.
const READ_PATIENCE: Duration = Duration::from_millis(500);

type Answer<T> = oneshot::Sender<Result<T, ProposeError>>;
/// The response channel, and when the driver dequeued the request.
type ProposalCaller = (Answer<Applied>, Instant);
type ReadCaller = (Answer<ReadTimes>, Instant);

#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    proposals: BTreeMap<Ticket, ProposalCaller>,
    /// Reads that wait for the next ReadIndex request.
    gathered: Vec<ReadCaller>,
    asked: BTreeMap<Ticket, Asked>,
    /// Reads that wait for their read index to be applied, with the time at which the leader confirmed it.
    ready: VecDeque<(Index, Instant, Vec<ReadCaller>)>,
    pub(super) milestones: Milestones,
}

/// The reads that share one ReadIndex request, and its retry deadline.
#[derive(Debug)]
struct Asked {
    due: Instant,
    callers: Vec<ReadCaller>,
}

impl PendingRequests {
    /// The number of pending proposals.
    pub(super) fn proposals(&self) -> usize {
        self.proposals.len()
    }

    pub(super) fn add_proposal(&mut self, ticket: Ticket, caller: Answer<Applied>, now: Instant) {
        self.proposals.insert(ticket, (caller, now));
    }

    /// Adds a read to the batch for the next ReadIndex request.
    pub(super) fn add_read(&mut self, caller: Answer<ReadTimes>, now: Instant) {
        if self.gathered.len() < READS_GATHERED_MAX {
            self.gathered.push((caller, now));
        } else {
            let _ = caller.send(Err(ProposeError::TooManyRequests));
        }
    }

    /// Whether to send a ReadIndex request. While one is in flight, reads are batched for the next, so under load one
    /// request serves many reads.
    pub(super) fn wants_to_ask(&self) -> bool {
        !self.gathered.is_empty() && self.asked.len() < READ_QUESTIONS_MAX
    }

    /// Assigns the batched reads to the ReadIndex request `ticket`.
    pub(super) fn ask(&mut self, ticket: Ticket, now: Instant) {
        let callers = std::mem::take(&mut self.gathered);
        self.asked.insert(ticket, Asked { due: now + READ_PATIENCE, callers });
    }

    /// When the oldest ReadIndex request times out.
    pub(super) fn reads_due(&self) -> Option<Instant> {
        self.asked.values().map(|asked| asked.due).min()
    }

    /// Abandons ReadIndex requests that timed out, since the request or its response may have been lost. Their reads,
    /// unless cancelled, join the next request, which gets a new ticket.
    pub(super) fn give_up_overdue(&mut self, now: Instant) {
        if self.asked.is_empty() {
            return;
        }
        let overdue = self.asked.extract_if(.., |_, asked| asked.due <= now);
        self.gathered.extend(overdue.flat_map(|(_, asked)| asked.callers).filter(|(caller, _)| !caller.is_closed()));
    }

    /// Responds to the applied proposal `ticket`. Tickets of other members are ignored.
    pub(super) fn answer(&mut self, ticket: Ticket, mut answer: Applied, now: Instant) {
        if let Some((caller, taken)) = self.proposals.remove(&ticket) {
            answer.times = Some(self.milestones.times(answer.index, taken, now));
            // The request may have been cancelled.
            let _ = caller.send(Ok(answer));
        }
    }

    /// Fails the proposal or ReadIndex request `ticket`, which Raft rejected.
    pub(super) fn refuse(&mut self, ticket: Ticket, why: ProposeError) {
        if let Some((caller, _)) = self.proposals.remove(&ticket) {
            let _ = caller.send(Err(why));
        }
        for (caller, _) in self.asked.remove(&ticket).into_iter().flat_map(|asked| asked.callers) {
            let _ = caller.send(Err(why));
        }
    }

    /// The reads of `ticket` may proceed once `index` is applied. Returns whether the request was still in flight.
    pub(super) fn read_at(&mut self, ticket: Ticket, index: Index, now: Instant) -> bool {
        let Some(Asked { callers, .. }) = self.asked.remove(&ticket) else { return false };
        self.ready.push_back((index, now, callers));
        true
    }

    /// Releases the reads whose read index is at most `applied`.
    pub(super) fn release(&mut self, applied: Index) {
        self.ready.retain_mut(|(index, confirmed, callers)| {
            let may_read = *index <= applied;
            if may_read {
                for (caller, taken) in callers.drain(..) {
                    let _ = caller.send(Ok(ReadTimes { taken, confirmed: *confirmed }));
                }
            }
            !may_read
        });
    }

    /// Drops cancelled proposals, so that the map is bounded by the number of waiting callers.
    pub(super) fn sweep(&mut self) {
        self.proposals.retain(|_, (caller, _)| !caller.is_closed());
    }
}
