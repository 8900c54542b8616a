//! Renews leases for a client of this member: authorizes them, brings them to the leader, and retries.
//!
//! The attempts of all clients wait in the [queues](crate::peers::renewals). They share one request to the leader, one
//! confirmation and one Raft entry.

use detcd_core::apply::permit::Action;
use detcd_core::ids::{LeaseId, MemberId};
use detcd_io::store::backend::Backend;
use tokio::sync::oneshot;
use tonic::Status;

use super::unbatched::renew_each;
use super::{Leases, POLL_INTERVAL, RETRY_DELAY};
use crate::auth::Authorizer;
use crate::peers::forward::ForwardError;
use crate::peers::renewals::{Lane, RenewalQueues, SINGLE_REQUESTS_MAX, Ttls, Waiter};
use crate::read_index::read_barrier;
use crate::request::caller::Caller;
use crate::task;

/// Permission checks between two yields. Each visits all keys of its lease.
const PERMITS_PER_STEP: usize = 16;

impl<B: Backend> Leases<'_, B> {
    /// Tries to renew up to one batch of leases, until at least one has a result. Leaves in `lane` the lane in which
    /// the others must be retried.
    ///
    /// # Errors
    /// The error of the first lease: the caller lacks permission for its keys, or there was no result within the
    /// request timeout.
    pub async fn renew(&self, caller: &Caller, ids: &[LeaseId], lane: &mut Lane) -> Result<Ttls, Status> {
        let ttls = self.with_request_timeout(self.renew_some(caller, ids, lane));
        ttls.await.unwrap_or_else(|| Err(self.lessor_timeout_error()))
    }

    async fn renew_some(&self, caller: &Caller, ids: &[LeaseId], lane: &mut Lane) -> Result<Ttls, Status> {
        loop {
            let mut pending: Vec<usize> = (0..ids.len()).collect();
            if self.member.store().is_auth_enabled() {
                pending = Box::pin(self.permitted(caller, ids, pending)).await?;
            }
            let Some(results) = self.attempt(pending.iter().map(|&index| ids[index]).collect(), *lane).await else {
                // The next leader must learn of these renewals without waiting for its disk.
                *lane = Lane::Confirm;
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            };
            let has_waited_for_apply = std::mem::replace(lane, Lane::Apply) == Lane::Apply;
            if results.iter().any(Option::is_some) {
                let mut ttls = vec![None; ids.len()];
                pending.iter().zip(&results).for_each(|(&index, &ttl)| ttls[index] = ttl);
                return Ok(ttls);
            }
            if has_waited_for_apply {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Selects those of the `pending` indexes that the caller may renew now. Fails only for the first of them.
    async fn permitted(&self, caller: &Caller, ids: &[LeaseId], pending: Vec<usize>) -> Result<Vec<usize>, Status> {
        let is_known = |index: usize| self.member.store().lease(ids[index]).is_some();
        // An unknown lease may have been granted through a faster member, and its keys decide the permission.
        let catches_up = !is_known(pending[0]);
        if catches_up {
            read_barrier(self.member, caller).await?;
        }
        let mut permitted = Vec::new();
        for index in pending.into_iter().filter(|&index| catches_up || is_known(index)) {
            match Authorizer::new(self.member).permit(caller, Action::RenewLease(ids[index])).await {
                Ok(_) => permitted.push(index),
                Err(status) if permitted.is_empty() => return Err(status),
                Err(_) => break,
            }
            if permitted.len() % PERMITS_PER_STEP == 0 {
                tokio::task::yield_now().await;
            }
        }
        Ok(permitted)
    }

    /// Makes one attempt. Returns `None` if no leader responded.
    async fn attempt(&self, ids: Vec<LeaseId>, lane: Lane) -> Option<Ttls> {
        let state = self.member.driver().state();
        state.leader()?;
        if lane == Lane::Confirm && state.is_leader() && self.is_only_member() {
            // There is no confirmation to share.
            return self.attempt_as_leader(&ids, lane).await;
        }
        let (responder, response) = oneshot::channel();
        self.queues().lane(lane).push(Waiter { ids, responder });
        self.add_worker(lane);
        response.await.ok()
    }

    /// Starts a worker if the lane needs one. It is a task of its own, because any of its callers may be cancelled.
    fn add_worker(&self, lane: Lane) {
        let Some(delay) = self.queues().lane(lane).add_worker() else { return };
        let member = self.member.clone();
        task::spawn(async move {
            let leases = Leases::new(&member);
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
                leases.queues().lane(lane).on_delay_elapsed();
            }
            loop {
                // While all connections are busy, repeated renewals stay queued, where they merge.
                drop(leases.queues().single_requests.acquire().await);
                let Some(waiters) = leases.queues().lane(lane).take_batch() else { return };
                leases.add_worker(lane);
                let _ = tokio::time::timeout(member.limits().timeout, leases.serve_batch(waiters, lane)).await;
            }
        });
    }

    async fn serve_batch(&self, waiters: Vec<Waiter>, lane: Lane) {
        // etcd's client repeats an unanswered renewal twice a second.
        let mut ids: Vec<LeaseId> = waiters.iter().flat_map(|waiter| &waiter.ids).copied().collect();
        ids.sort_unstable();
        ids.dedup();
        let ttls = match self.remote_leader() {
            Some((leader, urls)) => self.unless_leader_changes(leader, self.forward(leader, urls, &ids, lane)).await,
            // A deposed leader's entry may never be applied.
            None => {
                let attempt = async { Ok(self.attempt_as_leader(&ids, lane).await) };
                self.unless_leader_changes(self.member.identity().member, attempt).await.flatten()
            }
        };
        let Some(ttls) = ttls else { return };
        for waiter in waiters {
            let _ = waiter.responder.send(waiter.ids.iter().map(|id| ttls[ids.binary_search(id).ok()?]).collect());
        }
    }

    async fn forward(
        &self,
        leader: MemberId,
        urls: Vec<String>,
        ids: &[LeaseId],
        lane: Lane,
    ) -> Result<Ttls, ForwardError> {
        let leadership = Some((leader, self.member.driver().state().term()));
        if *self.queues().unbatched_leader() != leadership {
            match self.member.forward().renew_leases(urls.clone(), ids.to_vec(), lane).await? {
                Some(ttls) => return Ok(ttls),
                None => *self.queues().unbatched_leader() = leadership,
            }
        }
        self.forward_singly(urls, ids).await
    }

    /// Forwards renewals concurrently with etcd's protocol, which has one request per lease.
    async fn forward_singly(&self, urls: Vec<String>, ids: &[LeaseId]) -> Result<Ttls, ForwardError> {
        let connections = ids.len().min(SINGLE_REQUESTS_MAX);
        let _permits = self.queues().single_requests.acquire_many(connections as u32).await;
        let ttls = renew_each(ids, connections, |id| self.member.forward().renew_lease(urls.clone(), id)).await;
        if ttls.iter().any(Option::is_some) { Ok(ttls) } else { Err(ForwardError::Retry) }
    }

    fn queues(&self) -> &RenewalQueues {
        self.member.renewals()
    }
}
