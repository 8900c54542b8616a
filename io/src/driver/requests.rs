//! Turns the services' requests into Raft inputs.

use detcd_core::ids::MemberId;
use detcd_core::raft::role::Role;
use detcd_core::raft::{EntryKind, Input, Proposal, Timer};

use super::Driver;
use crate::clock::Instant;
use crate::codec::entry::encode_noop;
use crate::handle::{Progress, ProposeError, Request};
use crate::limits;
use crate::stats::add;
use crate::store::backend::Backend;
use crate::workers::commit::Job;

impl<B: Backend> Driver<B> {
    /// Processes a bounded number of queued requests. Urgent ones and reads come first, and are accepted even while
    /// the WAL writer lags. Other proposals are dropped if their caller has left.
    pub(super) fn drain_requests(&mut self, mut urgent: Option<Request>, now: Instant) {
        for _ in 0..limits::URGENT_REQUESTS_MAX {
            let Some(request) = urgent.take().or_else(|| self.queues.next_urgent()) else { break };
            self.on_request(request, limits::UNAPPLIED_URGENT_MAX, now);
        }
        // The urgent queue holds no more requests than the loop handles.
        self.reused_leases.forget(self.applier.applied());
        for _ in 0..limits::REQUESTS_PER_STEP {
            let Some(read) = self.queues.next_read() else { break };
            self.on_request(read, limits::UNAPPLIED_MAX, now);
        }
        if self.durability.accepts_proposals(&self.raft) {
            let is_queue_open = !self.waits_for_silent_leader();
            for _ in 0..limits::REQUESTS_PER_STEP {
                let next_in_queue = || is_queue_open.then(|| self.queues.next_request())?;
                let Some(request) = self.durability.first_request.take().or_else(next_in_queue) else { break };
                if !matches!(&request, Request::Propose { responder, .. } if responder.is_closed()) {
                    self.on_request(request, limits::UNAPPLIED_MAX, now);
                }
            }
        }
        self.pending.retry_expired_reads(now);
        self.request_read_index();
        if self.pending.proposals() > limits::QUEUED_REQUESTS_MAX * 2 {
            self.pending.remove_cancelled();
        }
    }

    /// Sends a ReadIndex request for the batched reads, unless one is already in flight.
    pub(super) fn request_read_index(&mut self) {
        if self.pending.needs_read_index() {
            let ticket = self.handle.ticket();
            self.pending.start_read_index(ticket, Instant::now());
            self.step(Input::read_index(ticket));
        }
    }

    fn on_request(&mut self, request: Request, unapplied_max: u64, now: Instant) {
        let Some(request) = self.reject_if_halted(request) else { return };
        match request {
            Request::Propose { ticket, kind, payload, only_in, responder, queued: _ } => {
                let no_space = (!self.has_space_for(kind, &payload)).then_some(ProposeError::NoSpace);
                if let Some(error) = no_space.or_else(|| self.check_apply_backlog(unapplied_max)) {
                    let _ = responder.send(Err(error));
                    return;
                }
                // The lessor fences its entries by term. It retries if the lease still exists later.
                let is_fenced = only_in.is_some() && kind == EntryKind::Normal;
                if is_fenced && self.reused_leases.would_hit_new_lease(&self.raft, &payload) {
                    let _ = responder.send(Err(ProposeError::TooManyRequests));
                    return;
                }
                self.pending.add_proposal(ticket, responder, now);
                add(&self.handle.counters().proposals, 1);
                let mut proposals = [Proposal { kind, payload }];
                self.replace_outdated_changes(&mut proposals);
                let [Proposal { kind, payload }] = proposals;
                self.propose(Input::Proposed { ticket, kind, payload, only_in });
            }
            Request::Read { responder } => self.pending.add_read(responder, None, now),
            Request::ConfirmLeadership { term, responder } => self.pending.add_read(responder, Some(term), now),
            Request::Progress { member, responder } => drop(responder.send(self.progress(member))),
            Request::Transfer { to } => self.step(Input::transfer_leader(to)),
            Request::LearnCommit(position) => {
                self.observer.on_step();
                self.raft.learn_commit(position, &mut self.effects);
            }
            Request::Vitals { responder } => drop(responder.send(self.vitals(now))),
            Request::StepDown if self.raft.is_leader() => self.yield_leadership(),
            Request::StepDown => {}
            Request::AdvanceElection { ticks } => self.advance_election(ticks),
            Request::Restore(restore) => drop(self.durability.workers.jobs.try_send(Job::Restore(restore))),
            Request::Flush { responder } => self.durability.flush(responder),
        }
    }

    /// A snapshot past the damage needs an entry in the new segment, and the cluster may be idle.
    pub(super) fn on_wal_damaged(&mut self) {
        self.durability.snapshot_in_new_segment();
        let ticket = self.handle.ticket();
        let payload = encode_noop(ticket);
        if self.has_space_for(EntryKind::Normal, &payload) {
            self.propose(Input::Proposed { ticket, kind: EntryKind::Normal, payload, only_in: None });
        }
    }

    /// Shortens the election timeout if there is no leader. A campaign in progress keeps its full timeout.
    fn advance_election(&mut self, ticks: u32) {
        if self.raft.leader().is_none() && !matches!(self.raft.role(), Role::Candidate(_)) {
            self.timers.advance(Timer::Election, ticks);
        }
    }

    fn progress(&self, member: MemberId) -> Option<Progress> {
        let Role::Leader(leader) = self.raft.role() else { return None };
        let persisted = self.raft.persisted();
        let matched = if member == self.raft.id() {
            self.raft.configuration().contains(member).then_some(persisted)
        } else {
            leader.members.get(&member).map(|progress| progress.matched)
        };
        Some(Progress { leader_persisted: persisted, matched })
    }

    /// Rejects proposals while too many committed entries are unapplied.
    pub(super) fn check_apply_backlog(&self, unapplied_max: u64) -> Option<ProposeError> {
        let unapplied = self.raft.commit().distance_from(self.applier.applied());
        (unapplied > unapplied_max).then_some(ProposeError::TooManyRequests)
    }
}
