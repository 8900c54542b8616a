//! Lease renewal and TTL queries, shared by the Lease service and other users of leases.
//!
//! A renewal takes this path, always in batches:
//! - `keep_alive` pipelines the requests of one stream, and responds in order.
//! - `pipeline` holds those requests, and repeats a renewal that has waited for an earlier one.
//! - `renew` authorizes and retries them, and merges the attempts of all streams on their way to the leader.
//! - `unbatched` sends them one by one if the leader is etcd.
//! - `leader` makes one attempt on the lessor, and confirms it with a quorum.

pub(crate) mod keep_alive;
mod leader;
mod pipeline;
mod renew;
mod unbatched;

use std::time::Duration;

use bytes::Bytes;
use detcd_common::status::{self, Refused};
use detcd_core::apply::permit::Action;
use detcd_core::ids::{LeaseId, MemberId};
use detcd_io::failpoints::Failpoint;
use detcd_io::handle::ProposeError;
use detcd_io::limits;
use detcd_io::mutants::mutated;
use detcd_io::store::backend::Backend;
use detcd_io::workers::leases;
use tonic::Status;

use crate::auth::{Authorizer, Permit};
use crate::context::ServerContext;
use crate::peers::forward::{ForwardError, LeaseInfo};
use crate::read_index::{read_barrier, try_read_barrier};
use crate::request::caller::Caller;
use crate::respond::reply_budget::ReplyPermit;
use crate::task;

/// Interval for polling the local lessor.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Delay before retrying a request that the leader did not answer.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A renewal is repeated if it has waited longer for a quorum or for its turn on the stream. This is well above a round
/// trip or a sync in a healthy cluster, and a small part of the shortest TTL.
pub const RENEWAL_AGE_MAX: Duration = Duration::from_millis(100);
/// Timeouts for checking whether the other members clear checkpoints, and for committing the TTL checkpoint.
const PEER_CHECK_TIMEOUT: Duration = Duration::from_millis(500);
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves the lease requests that bypass the Raft log.
pub struct Leases<'a, B> {
    member: &'a ServerContext<B>,
}

impl<'a, B: Backend> Leases<'a, B> {
    #[must_use]
    pub const fn new(member: &'a ServerContext<B>) -> Self {
        Self { member }
    }

    /// Applies the request timeout, and returns `None` if it expires. Fails early if the driver stops, since no
    /// response can arrive then.
    async fn with_request_timeout<T>(
        &self,
        future: impl Future<Output = Result<T, Status>>,
    ) -> Option<Result<T, Status>> {
        tokio::select! {
            biased;
            result = tokio::time::timeout(self.member.limits().timeout, future) => result.ok(),
            () = self.member.driver().stopped() => Some(Err(Refused::Stopped.into())),
        }
    }

    /// The leader's ID and peer URLs, if another member is the leader.
    fn remote_leader(&self) -> Option<(MemberId, Vec<String>)> {
        let leader = self.member.driver().state().leader().filter(|&leader| leader != self.member.identity().member)?;
        self.member.store().membership().get(leader).map(|member| (leader, member.peer_urls.clone()))
    }

    /// Waits for the response from `leader`. Returns `None` if the request fails or the leader changes: a hung or
    /// partitioned leader could otherwise block the caller until the lease expires.
    async fn unless_leader_changes<T>(
        &self,
        leader: MemberId,
        request: impl Future<Output = Result<T, ForwardError>>,
    ) -> Option<T> {
        let leader_changed = async {
            while self.member.driver().state().leader() == Some(leader) {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            biased;
            result = request => result.ok(),
            () = leader_changed => None,
        }
    }

    /// Returns a lease's TTL and optionally its keys, or `None` if the lease does not exist. Forwards the request if
    /// another member is the leader.
    ///
    /// # Errors
    /// The caller lacks permission for the requested keys, there is no leader within the request timeout, or the leader
    /// changed.
    pub async fn lease_time_to_live(
        &self,
        caller: &Caller,
        id: LeaseId,
        wants_keys: bool,
    ) -> Result<Option<LeaseInfo>, Status> {
        let action = if wants_keys { Action::ReadLease(id) } else { Action::Authenticated };
        let permit = self.permit_lease(caller, action, id).await?;
        let info = self.lease_time_to_live_from_leader(id, wants_keys).await?;
        if wants_keys {
            Authorizer::new(self.member).recheck(&permit)?;
        }
        if let Some(LeaseInfo { keys, .. }) = &info
            && !keys.is_empty()
        {
            // The leader may know of keys that were attached after the check, or that this member has not applied yet.
            let _permit = Authorizer::new(self.member).permit(caller, Action::ReadKeys(keys)).await?;
        }
        Ok(info)
    }

    /// Tries a read barrier before the leases are listed, and returns whether it succeeded. etcd lists leases without
    /// a quorum, so this gives up after an election timeout, or after half of the client's timeout.
    pub(crate) async fn try_catch_up(&self, client_timeout: Option<Duration>) -> bool {
        if mutated!(LeaseListWithoutBarrier) {
            return true;
        }
        let timeout = self.member.limits().election_timeout().min(client_timeout.unwrap_or(Duration::MAX) / 2);
        try_read_barrier(self.member, timeout).await
    }

    /// Lists the leases that this member has applied. The caller needs read permission for the keys of each.
    ///
    /// # Errors
    /// The caller lacks that permission.
    pub async fn list_leases(&self, caller: &Caller) -> Result<Vec<LeaseId>, Status> {
        let identity_permit = Authorizer::new(self.member).permit(caller, Action::Authenticated).await?;
        let leases = self.member.store().leases();
        if self.member.store().is_auth_enabled() {
            for &id in &leases {
                let _permit = Authorizer::new(self.member).permit(caller, Action::ReadLease(id)).await?;
            }
        }
        Authorizer::new(self.member).recheck(&identity_permit)?;
        Ok(leases)
    }

    /// Checks a permission that depends on a lease's keys. If the lease is unknown, first catches up with the leader,
    /// since it may have been granted through a faster member.
    async fn permit_lease(&self, caller: &Caller, action: Action<'_>, id: LeaseId) -> Result<Permit, Status> {
        if self.member.store().is_auth_enabled() && self.member.store().lease(id).is_none() {
            read_barrier(self.member, caller).await?;
        }
        Authorizer::new(self.member).permit(caller, action).await
    }

    async fn lease_time_to_live_from_leader(&self, id: LeaseId, wants_keys: bool) -> Result<Option<LeaseInfo>, Status> {
        let query = async {
            while !self.member.store().is_primary_lessor() {
                if let Some((leader, urls)) = self.remote_leader() {
                    match self
                        .unless_leader_changes(leader, self.member.forward().lease_time_to_live(urls, id, wants_keys))
                        .await
                    {
                        Some(info) => return Ok(info),
                        None => tokio::time::sleep(RETRY_DELAY).await,
                    }
                } else {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
            self.lease_time_to_live_locally(id, wants_keys).await
        };
        self.with_request_timeout(query).await.unwrap_or_else(|| Err(self.lessor_timeout_error()))
    }

    /// Queries the local lessor only, without forwarding.
    ///
    /// # Errors
    /// This member is no longer the leader, or is stopping.
    pub async fn lease_time_to_live_locally(&self, id: LeaseId, wants_keys: bool) -> Result<Option<LeaseInfo>, Status> {
        let barrier = self.member.driver().read_barrier_urgently().await;
        barrier.map_err(|error| status::status(status::propose_error(error)))?;
        Failpoint::BeforeLookupWhenLeaseTimeToLive.hit_async().await;
        let Some(row) = self.member.store().lease(id) else { return Ok(None) };
        let mut reply_permit = self.member.reply_budget().permit();
        let mut keys = if wants_keys { self.lease_keys(id, &mut reply_permit).await? } else { Vec::new() };
        if mutated!(LastKeyUntold) {
            keys.pop();
        }
        match self.member.store().lease_remaining_millis(id) {
            Some(remaining_millis) => {
                Ok(Some(LeaseInfo { remaining_ttl: whole_seconds(remaining_millis), ttl: row.ttl, keys }))
            }
            None if self.member.store().is_primary_lessor() => Ok(None),
            None => Err(status::status(status::propose_error(ProposeError::LeaderChanged))),
        }
    }

    async fn lease_keys(&self, id: LeaseId, reply_permit: &mut ReplyPermit<'_>) -> Result<Vec<Bytes>, Status> {
        let mut keys: Vec<Bytes> = Vec::new();
        let mut bytes = 0;
        loop {
            let after = keys.last().cloned();
            let chunk = self.member.store().lease_keys(id, after.as_deref(), limits::READ_KEYS_PER_STEP);
            let is_last = chunk.len() < limits::READ_KEYS_PER_STEP;
            bytes += chunk.iter().map(|key| key.len() + size_of::<Bytes>()).sum::<usize>();
            reply_permit.grow_to(bytes).await.map_err(|error| self.member.reply_budget().refuse(error, None))?;
            keys.extend(chunk);
            if is_last {
                return Ok(keys);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Checkpoints the remaining TTL of every lease in the Raft log, if this member is the leader. Called before a
    /// graceful shutdown or a leadership transfer. The next leader grants no more than the checkpointed TTL, so leases
    /// expire however often the leader changes. Best effort, with a timeout.
    ///
    /// Skipped while any member runs etcd. Unless its `LeaseCheckpoint` feature gate is on, an etcd leader renews a
    /// lease only for the checkpointed TTL, so a holder that expects the full TTL would lose the lease.
    pub async fn checkpoint_leases(&self) {
        let (store, driver) = (self.member.store().clone(), self.member.driver().clone());
        let has_leases_to_checkpoint =
            !driver.is_closed() && driver.state().leader_term().is_some() && !store.leases().is_empty();
        if has_leases_to_checkpoint && self.others_clear_checkpoints().await {
            // A separate task, because the caller may be cancelled.
            let task = task::spawn(leases::checkpoint_all(store, driver, CHECKPOINT_TIMEOUT));
            if tokio::time::timeout(CHECKPOINT_TIMEOUT, task::join(task)).await.is_err() {
                tracing::warn!("failed to checkpoint lease TTLs: timed out");
            }
        }
    }

    /// Whether all other members report that they clear a lease's checkpoint before renewing it.
    async fn others_clear_checkpoints(&self) -> bool {
        let check = self.member.query_peers(|client, urls| client.clears_checkpoints(urls));
        let responses = tokio::select! {
            biased;
            responses = tokio::time::timeout(PEER_CHECK_TIMEOUT, check) => responses,
            peer = self.unresponsive_peer() => {
                tracing::info!(%peer, "skipped lease TTL checkpoint: peer is unresponsive");
                return false;
            }
        };
        let all_clear = responses.is_ok_and(|responses| responses.iter().all(|response| *response == Ok(true)));
        if !all_clear {
            tracing::info!("skipped lease TTL checkpoint: peer may not clear it on renewal");
        }
        all_clear
    }

    /// Returns a peer that is still unresponsive after a typical heartbeat interval, or never. That time lets a peer
    /// respond that has just returned, or that seems silent only because this member was paused.
    async fn unresponsive_peer(&self) -> MemberId {
        tokio::time::sleep(self.member.limits().election_timeout() / 10).await;
        let membership = self.member.store().membership();
        let mut peers = membership.iter().map(|peer| peer.id).filter(|id| *id != self.member.identity().member);
        match peers.find(|id| self.member.unresponsive_for(*id).is_some()) {
            Some(peer) => peer,
            None => std::future::pending().await,
        }
    }

    /// The error to return when no lessor responded in time.
    fn lessor_timeout_error(&self) -> Status {
        let state = self.member.driver().state();
        match state.leader() {
            None => Refused::NoLeader.into(),
            Some(_) if state.leader_term().is_some() => Refused::NotPrimary.into(),
            Some(_) => Refused::Timeout.into(),
        }
    }
}

/// Rounds a remaining TTL down to whole seconds. Only the leader rounds, and only once. Some time has always passed
/// since the last renewal, so a fresh 10-second lease reports 9.
fn whole_seconds(millis: u64) -> i64 {
    i64::try_from(millis.saturating_sub(1) / 1000).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_ttl_rounds_down_like_etcd() {
        assert_eq!([0, 1, 999, 1_000, 1_001, 10_000].map(whole_seconds), [0, 0, 0, 0, 1, 9]);
    }
}
