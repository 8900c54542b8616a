//! Proposes requests to Raft and waits for their results, with etcd's size limit and timeout errors.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use detcd_common::status::{self, Refused};
use detcd_core::admission::{self, Stage};
use detcd_core::auth::AuthInfo;
use detcd_core::ids::Ticket;
use detcd_core::raft::Refusal;
use detcd_core::reply::Reply;
use detcd_io::clock::Instant;
use detcd_io::codec::entry::{self, Field};
use detcd_io::handle::{Applied, ProposeError};
use detcd_io::member_state::MemberState;
use detcd_io::mutants::mutated;
use detcd_io::stats::ops::Op;
use detcd_io::store::backend::Backend;
use tokio::time::timeout;
use tonic::Status;

use crate::auth::Authorizer;
use crate::context::ServerContext;
use crate::permit::WritePermit;
use crate::read_index::{FIRST_LEADER_POLL, LEADER_POLL, back_off};
use crate::request::caller::{Administrator, Caller};
use crate::request::shedder::WriteTimer;
use crate::request::timeline::Phase;
use crate::stats::counters::ServiceCounters;

/// Counts a proposal as pending. On drop it counts as failed unless it was applied, which includes client cancellation.
struct PendingProposal<'a> {
    state: &'a MemberState,
    counters: &'a ServiceCounters,
    is_applied: bool,
}

impl<'a> PendingProposal<'a> {
    fn new(state: &'a MemberState, counters: &'a ServiceCounters) -> Self {
        state.proposals_pending.fetch_add(1, Ordering::Relaxed);
        Self { state, counters, is_applied: false }
    }
}

impl Drop for PendingProposal<'_> {
    fn drop(&mut self) {
        self.state.proposals_pending.fetch_sub(1, Ordering::Relaxed);
        if !self.is_applied {
            self.counters.proposals_failed.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Submits requests to Raft on behalf of a member.
pub struct Proposer<'a, B> {
    member: &'a ServerContext<B>,
}

impl<'a, B: Backend> Proposer<'a, B> {
    #[must_use]
    pub const fn new(member: &'a ServerContext<B>) -> Self {
        Self { member }
    }

    /// Proposes `message` on behalf of `caller` as the entry's `field`, and waits until this member has applied it.
    ///
    /// # Errors
    /// etcd's status for a request that is too large, unauthenticated, refused by Raft, or timed out.
    pub async fn propose(
        &self,
        caller: &Caller,
        field: Field,
        message: &impl prost::Message,
    ) -> Result<Applied, Status> {
        let permit = WritePermit::new(self.member, caller, Vec::new());
        Proposer::new(self.member).propose_admitted(permit, field, message).await
    }

    /// Like [`Self::propose`], for a write that holds reservations.
    pub(crate) async fn propose_admitted(
        &self,
        mut permit: WritePermit<'a, B>,
        field: Field,
        message: &impl prost::Message,
    ) -> Result<Applied, Status> {
        let caller = permit.caller;
        if field == Field::LeaseRevoke {
            // Boxed, so that it does not enlarge the future of every put.
            Box::pin(Authorizer::new(self.member).catch_up_for_admin_token(caller)).await?;
        }
        let info = Authorizer::new(self.member)
            .identify(caller)
            .await
            .map_err(|reason| status::status(status::rejected(reason)))?;
        let mut ambiguous_writes = None;
        if matches!(field, Field::Put | Field::Txn | Field::DeleteRange) {
            let remaining = self.member.admission().ambiguous_writes.get();
            ambiguous_writes = remaining.map(|remaining| (remaining, self.member.store().current()));
            let address = caller.address().map(|address| address.ip().to_canonical());
            self.member.counters().writers.on_write(&info.username, address, message);
        }
        let started = Instant::now();
        let result = self.propose_with_timeout(&mut permit, info, field, message).await;
        permit.finish(&result);
        let latency = started.elapsed();
        self.member.counters().requests[Op::from(field) as usize].observe(result.is_ok(), latency);
        self.member.driver().state().on_request(latency);
        if let Some((remaining, revision)) = ambiguous_writes
            && result.as_ref().is_ok_and(|applied| applied.reply.is_ok())
            && revision < self.member.store().current()
            && remaining.try_update(Ordering::Relaxed, Ordering::Relaxed, |count| count.checked_sub(1)).is_ok()
        {
            return Err(Refused::Timeout.into());
        }
        result
    }

    async fn propose_with_timeout(
        &self,
        permit: &mut WritePermit<'a, B>,
        info: AuthInfo,
        field: Field,
        message: &impl prost::Message,
    ) -> Result<Applied, Status> {
        let ticket = self.member.driver().ticket();
        let payload = entry::encode(ticket, info, field, message);
        if payload.len() > self.member.limits().request_bytes_max {
            return Err(Refused::TooLarge.into());
        }
        let caller = permit.caller;
        caller.enter(Phase::Unanswered);
        let started = Instant::now();
        let mut timer = WriteTimer { since: started, timeout: caller.timeout(self.member.limits().timeout) };
        if mutated!(TimeoutRetryable) {
            timer.timeout = self.member.limits().election_timeout() / 2;
        }
        let mut pending = PendingProposal::new(self.member.driver().state(), self.member.counters());
        let result = match self.enter_window(permit, field, &payload, &mut timer).await {
            Some(Ok(())) => {
                // Pinned here so that it is stored once, instead of in every future that it is passed to.
                let proposal = pin!(self.propose_to_leader(permit, field, ticket, &payload));
                timeout(timer.remaining(), proposal).await.ok()
            }
            Some(Err(status)) => Some(Err(status)),
            None => None,
        };
        let applied = result.unwrap_or_else(|| Err(self.timeout_status(permit.stage, started)))?;
        pending.is_applied = true;
        if let (Some(timeline), Some(times)) = (&caller.timeline, applied.times) {
            timeline.on_applied(times);
        }
        if let Err(reason) = applied.reply {
            Authorizer::new(self.member).on_rejected(caller, &payload, reason);
        }
        Ok(applied)
    }

    /// Proposes a membership change and waits until this member has applied it.
    ///
    /// `check_and_encode` runs before each attempt, because another change may have been applied since the last one.
    ///
    /// # Errors
    /// The outer error is etcd's status for a proposal that timed out or was refused by Raft. The inner one is that of
    /// `check_and_encode`.
    pub async fn propose_change<E>(
        &self,
        _: &Administrator,
        check_and_encode: impl Fn(Ticket) -> Result<Bytes, E>,
    ) -> Result<Result<Applied, E>, Status> {
        let driver = self.member.driver();
        // A change that fails its first check is not counted as a proposal.
        if let Err(refusal) = check_and_encode(driver.ticket()) {
            return Ok(Err(refusal));
        }
        let started = Instant::now();
        let mut stage = Stage::Queued;
        let mut backoff = LEADER_POLL;
        let proposal = async {
            loop {
                let ticket = driver.ticket();
                let payload = match check_and_encode(ticket) {
                    Ok(payload) => payload,
                    Err(refusal) => return Ok(Err(refusal)),
                };
                stage = Stage::Submitted;
                // Another attempt follows only if the change was not appended.
                stage = match driver.propose_change(ticket, payload).await {
                    Ok(applied) if was_change_outdated(&applied) => Stage::Queued,
                    Err(ProposeError::Refused(Refusal::ChangePending | Refusal::Transferring)) => Stage::Queued,
                    Err(ProposeError::Refused(Refusal::NoLeader)) => Stage::AwaitsLeader,
                    Err(ProposeError::TooManyRequests) => Stage::AwaitsCapacity,
                    result => return result.map(Ok).map_err(|reason| self.driver_status(reason)),
                };
                self.wait_to_retry(stage, &mut backoff).await;
            }
        };
        let mut pending = PendingProposal::new(driver.state(), self.member.counters());
        let result = timeout(self.member.limits().timeout, proposal).await;
        let result = result.unwrap_or_else(|_| Err(self.timeout_status(stage, started)));
        pending.is_applied = result.is_ok();
        result
    }

    /// The error of a proposal that started at `started`, and has timed out at `stage`.
    fn timeout_status(&self, stage: Stage, started: Instant) -> Status {
        if mutated!(TimeoutRetryable) {
            return Refused::DeadlineExceeded.into();
        }
        match stage {
            // Clients retry these two errors, so only a write that was never proposed may get them.
            Stage::AwaitsLeader => Refused::DeadlineExceeded.into(),
            Stage::AwaitsCapacity => self.member.refuse(admission::Refusal::RaftBacklog),
            Stage::Queued | Stage::Submitted => self.timeout_error(started).into(),
            Stage::Refused | Stage::Applied => unreachable!("a write at stage {stage:?} waits for nothing"),
        }
    }

    fn driver_status(&self, reason: ProposeError) -> Status {
        match reason {
            ProposeError::NoSpace => self.member.refuse(admission::Refusal::DiskFull),
            reason => status::from_propose_error(reason),
        }
    }

    /// Chooses etcd's timeout error for a proposal that started at `started`, from what this member knows.
    fn timeout_error(&self, started: Instant) -> Refused {
        let (driver, store, limits, identity) =
            (self.member.driver(), self.member.store(), self.member.limits(), self.member.identity());
        if driver.state().elected_at().is_some_and(|at| at < started + limits.failover_timeout && started < at) {
            return Refused::TimeoutLeaderFailed;
        }
        let local_id = identity.member;
        let is_connected = |id| self.member.transport().active_since(id).is_some_and(|since| since < started);
        let is_disconnected = match driver.state().leader() {
            None => false,
            Some(leader) if leader == local_id => {
                let membership = store.membership();
                let connected =
                    membership.iter().filter(|member| member.id == local_id || is_connected(member.id)).count();
                connected < membership.iter().len() / 2 + 1
            }
            Some(leader) => !is_connected(leader),
        };
        if is_disconnected { Refused::TimeoutConnectionLost } else { Refused::Timeout }
    }

    fn lacks_leader(&self) -> bool {
        self.member.driver().state().leader().is_none() && !self.member.driver().is_closed()
    }

    fn is_urgent(&self, field: Field) -> bool {
        field == Field::LeaseRevoke && self.member.limits().prioritize_revokes
    }

    /// Waits for the window of proposals, if this write is subject to it. Returns `None` after the timeout.
    async fn enter_window(
        &self,
        permit: &mut WritePermit<'a, B>,
        field: Field,
        payload: &Bytes,
        timer: &mut WriteTimer,
    ) -> Option<Result<(), Status>> {
        let shedder = self.member.shedder();
        let is_data =
            matches!(field, Field::Put | Field::Txn | Field::DeleteRange | Field::LeaseGrant | Field::LeaseRevoke);
        let may_wait = is_data && !self.is_urgent(field) && shedder.is_enabled();
        let mut window_slot = None;
        if let Some(request) = permit.caller.sheddable.filter(|_| may_wait) {
            // In the write queue, the wait for an election would pass for an overload.
            if self.lacks_leader() {
                permit.stage = Stage::AwaitsLeader;
                let mut backoff = FIRST_LEADER_POLL;
                timeout(timer.remaining(), self.wait_to_retry(permit.stage, &mut backoff)).await.ok()?;
            }
            let log_round = self.member.driver().state().log_round();
            match shedder.admit_write(request, field, payload.len(), log_round, timer).await? {
                Ok(slot) => window_slot = Some(slot),
                Err(status) => return Some(Err(status)),
            }
        }
        permit.begin(window_slot, payload);
        Some(Ok(()))
    }

    /// Proposes until the driver accepts the write or refuses it for good.
    async fn propose_to_leader(
        &self,
        permit: &mut WritePermit<'a, B>,
        field: Field,
        ticket: Ticket,
        payload: &Bytes,
    ) -> Result<Applied, Status> {
        let driver = self.member.driver();
        let is_urgent = self.is_urgent(field);
        let mut backoff = FIRST_LEADER_POLL;
        loop {
            permit.stage = Stage::Submitted;
            let result = match &permit.caller.receipt {
                Some(receipt) => receipt.propose(driver, ticket, payload.clone()).await,
                None if is_urgent => driver.propose_urgently(ticket, payload.clone(), None).await,
                None => driver.propose(ticket, payload.clone()).await,
            };
            permit.stage = stage_after(&result);
            if !matches!(permit.stage, Stage::AwaitsLeader | Stage::AwaitsCapacity) {
                permit.leave_window();
                return result.map_err(|reason| self.driver_status(reason));
            }
            self.wait_to_retry(permit.stage, &mut backoff).await;
        }
    }

    async fn wait_to_retry(&self, stage: Stage, backoff: &mut Duration) {
        loop {
            back_off(backoff).await;
            if stage != Stage::AwaitsLeader || !self.lacks_leader() {
                return;
            }
        }
    }
}

const fn stage_after(response: &Result<Applied, ProposeError>) -> Stage {
    match response {
        Ok(_) => Stage::Applied,
        // In these three cases nothing was appended or forwarded, so a retry cannot apply the write twice.
        Err(ProposeError::Refused(Refusal::NoLeader | Refusal::Transferring)) => Stage::AwaitsLeader,
        Err(ProposeError::TooManyRequests) => Stage::AwaitsCapacity,
        Err(ProposeError::NoSpace) => Stage::Refused,
        Err(ProposeError::Refused(_) | ProposeError::LeaderChanged | ProposeError::Stopped) => Stage::Submitted,
    }
}

/// Whether the leader has replaced a membership change with a no-op, because another change overtook it.
pub(crate) const fn was_change_outdated(applied: &Applied) -> bool {
    matches!(applied.reply, Ok(Reply::Alarms(_)))
}
