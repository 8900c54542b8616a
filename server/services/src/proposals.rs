//! Proposes requests to Raft and waits for their results, with etcd's size limit and timeout errors.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use detcd_common::status::{self, Refused};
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
use tonic::Status;

use crate::audit::{Change, Outcome};
use crate::auth::Authorizer;
use crate::context::ServerContext;
use crate::read_index::LEADER_POLL;
use crate::request::caller::{Administrator, Caller};
use crate::request::overload;
use crate::request::shedder::Sheddable;
use crate::request::timeline::Phase;
use crate::stats::counters::ServiceCounters;

/// The first retry comes sooner, because a leadership transfer takes only milliseconds.
const FIRST_LEADER_POLL: Duration = Duration::from_millis(2);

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
        let result = self.propose_with_timeout(caller, info, field, message).await;
        let latency = started.elapsed();
        self.member.counters().requests[Op::from(field) as usize].observe(result.is_ok(), latency);
        self.member.driver().state().on_request(latency);
        if let Some((remaining, revision)) = ambiguous_writes
            && result.as_ref().is_ok_and(|applied| applied.reply.is_ok())
            && revision < self.member.store().current()
            && remaining.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |count| count.checked_sub(1)).is_ok()
        {
            return Err(Refused::Timeout.into());
        }
        result
    }

    async fn propose_with_timeout(
        &self,
        caller: &Caller,
        info: AuthInfo,
        field: Field,
        message: &impl prost::Message,
    ) -> Result<Applied, Status> {
        let ticket = self.member.driver().ticket();
        let payload = entry::encode(ticket, info, field, message);
        if payload.len() > self.member.limits().request_bytes_max {
            return Err(Refused::TooLarge.into());
        }
        let leaderless = AtomicBool::new(false);
        let is_urgent = field == Field::LeaseRevoke && self.member.limits().prioritize_revokes;
        let is_data =
            matches!(field, Field::Put | Field::Txn | Field::DeleteRange | Field::LeaseGrant | Field::LeaseRevoke);
        let sheddable = caller.sheddable.filter(|_| is_data && !is_urgent && self.member.shedder().is_enabled());
        // Pinned here so that it is stored once, instead of in every future that it is passed to.
        let proposal = pin!(self.propose_to_leader(caller, ticket, &payload, is_urgent, sheddable, &leaderless));
        caller.enter(Phase::Unanswered);
        let applied = self.wait_for_apply(proposal, &leaderless).await?;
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
        let leaderless = AtomicBool::new(false);
        let proposal = async {
            loop {
                wait_for_leader(&leaderless, || self.lacks_leader()).await;
                let ticket = driver.ticket();
                let payload = match check_and_encode(ticket) {
                    Ok(payload) => payload,
                    Err(refusal) => return Ok(Err(refusal)),
                };
                // Another attempt follows only if the change was not appended.
                match overload::retry(|| driver.propose_change(ticket, payload.clone())).await {
                    Ok(applied) if was_change_outdated(&applied) => {}
                    Err(ProposeError::Refused(
                        reason @ (Refusal::NoLeader | Refusal::ChangePending | Refusal::Transferring),
                    )) => leaderless.store(reason == Refusal::NoLeader, Ordering::Relaxed),
                    result => return result.map(Ok),
                }
                tokio::time::sleep(LEADER_POLL).await;
            }
        };
        self.wait_for_apply(proposal, &leaderless).await
    }

    async fn wait_for_apply<T>(
        &self,
        proposal: impl Future<Output = Result<T, ProposeError>>,
        leaderless: &AtomicBool,
    ) -> Result<T, Status> {
        let mut pending = PendingProposal::new(self.member.driver().state(), self.member.counters());
        let started = Instant::now();
        if mutated!(TimeoutRetryable) {
            let result = tokio::time::timeout(self.member.limits().election_timeout() / 2, proposal).await;
            return result.map_err(|_| Refused::DeadlineExceeded)?.map_err(status::from_propose_error);
        }
        let timeout_result = tokio::time::timeout(self.member.limits().timeout, proposal).await;
        let result = match timeout_result {
            Ok(Ok(applied)) => Ok(applied),
            Ok(Err(reason)) => Err(status::from_propose_error(reason)),
            // A request that found no leader was never proposed and gets the plain deadline error. One that was
            // proposed gets etcd's timeout error, even if the leader has been lost since.
            Err(_) if leaderless.load(Ordering::Relaxed) => Err(Refused::DeadlineExceeded.into()),
            Err(_) => Err(self.timeout_error(started).into()),
        };
        result.inspect(|_| pending.is_applied = true)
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

    /// Proposes, retrying until a leader accepts proposals. `leaderless` is set while the request waits for one.
    async fn propose_to_leader(
        &self,
        caller: &Caller,
        ticket: Ticket,
        payload: &Bytes,
        is_urgent: bool,
        sheddable: Option<Sheddable>,
        leaderless: &AtomicBool,
    ) -> Result<Applied, ProposeError> {
        let (driver, shedder) = (self.member.driver(), self.member.shedder());
        let mut write = None;
        if let Some(request) = sheddable {
            leaderless.store(self.lacks_leader(), Ordering::Relaxed);
            write = Some(shedder.admit_write(request, payload.len()).await?);
            leaderless.store(false, Ordering::Relaxed);
        }
        let audit_log = self.member.audit_log().get();
        let mut record = audit_log.map(|log| log.begin(caller, Change::Entry(payload.clone()))).unwrap_or_default();
        let mut backoff = FIRST_LEADER_POLL;
        loop {
            wait_for_leader(leaderless, || self.lacks_leader()).await;
            let result = match &caller.receipt {
                Some(receipt) => overload::retry(|| receipt.propose(driver, ticket, payload.clone())).await,
                None if is_urgent => driver.propose_urgently(ticket, payload.clone(), None).await,
                None => overload::retry(|| driver.propose(ticket, payload.clone())).await,
            };
            match result {
                // Nothing was appended or forwarded, so a retry cannot apply it twice.
                Err(ProposeError::Refused(Refusal::NoLeader | Refusal::Transferring)) => {
                    leaderless.store(true, Ordering::Relaxed);
                    tokio::time::sleep(backoff).await;
                    backoff = (2 * backoff).min(LEADER_POLL);
                }
                // This refusal has taken seconds, and proposals before it are still in flight.
                result @ Err(ProposeError::TooManyRequests) => return result,
                result => {
                    if let Some(write) = write {
                        write.finish(result.is_ok());
                    }
                    record.finish(result.as_ref().map_or(Outcome::Unknown, Outcome::Applied));
                    return result;
                }
            }
        }
    }
}

/// Whether the leader has replaced a membership change with a no-op, because another change overtook it.
pub(crate) const fn was_change_outdated(applied: &Applied) -> bool {
    matches!(applied.reply, Ok(Reply::Alarms(_)))
}

/// Clients retry the error of a `leaderless` proposal, so the flag must be clear while the driver may accept it.
async fn wait_for_leader(leaderless: &AtomicBool, lacks_leader: impl Fn() -> bool) {
    let mut backoff = FIRST_LEADER_POLL;
    while leaderless.load(Ordering::Relaxed) && lacks_leader() {
        tokio::time::sleep(backoff).await;
        backoff = (2 * backoff).min(LEADER_POLL);
    }
    leaderless.store(false, Ordering::Relaxed);
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn proposal_is_retryable_only_while_it_is_withheld_from_the_driver() {
        for (was_refused, lacks_leader) in [(false, false), (false, true), (true, false), (true, true)] {
            let leaderless = AtomicBool::new(was_refused);
            let is_withheld = wait_for_leader(&leaderless, || lacks_leader).now_or_never().is_none();
            assert_eq!([leaderless.into_inner(), is_withheld], [was_refused && lacks_leader; 2]);
        }
    }
}
