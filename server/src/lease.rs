//! Renewing a lease and looking at one: what the Lease service and whoever else holds leases share.
//!
//! A renewal does not go through the log. The lessor answers at once, or says what has to be done first – prove that this member leads, clear
//! what a checkpoint stored – and is then asked again: what was seen before a wait is not believed after it (etcd issue 20590).

use std::time::Duration;

use bytes::Bytes;
use detcd_core::apply::permit::Action;
use detcd_core::auth::AuthInfo;
use detcd_core::ids::{LeaseId, MemberId, Term};
use detcd_core::lease::Renewal;
use detcd_io::codec::entry::{self, Field};
use detcd_io::handle::ProposeError;
use detcd_io::limits;
use detcd_io::mutants::mutated;
use detcd_io::store::backend::Backend;
use detcd_io::workers::leases;
use detcd_proto::etcdserverpb as pb;
use tonic::Status;

use crate::auth::{Caller, Permit};
use crate::cluster::forward::Asking;
use crate::context::ServerContext;
use crate::respond::reply_budget::ReplyPermit;
use crate::status::{self, Refused};

/// How often one who waits for the lessor looks again.
const POLL: Duration = Duration::from_millis(20);
/// The pause between two questions to a leader that did not answer.
const AGAIN: Duration = Duration::from_millis(50);
/// How long other members may take to say whether they clear checkpoints, and how long the log may take to remember what leases have left.
const ASKING: Duration = Duration::from_millis(500);
const REMEMBERING: Duration = Duration::from_secs(2);

/// A lease as its leader sees it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LeaseSeen {
    /// Whole seconds left; zero if it is over and not revoked yet.
    pub left: i64,
    /// What was granted, in seconds.
    pub ttl: i64,
    /// Its keys, in order, if they were asked for.
    pub keys: Vec<Bytes>,
}

impl<B: Backend> ServerContext<B> {
    /// Renews a lease and says for how many seconds; zero if there is no such lease. If another member leads, it is asked.
    ///
    /// # Errors
    /// No right to its keys; no leader, or no proof that this member is the one, within the request timeout.
    pub async fn renew_lease(&self, caller: &Caller, id: LeaseId) -> Result<i64, Status> {
        let renewing = async {
            loop {
                let _permit = self.permit_lease(caller, Action::RenewLease(id), id).await?;
                match self.leader_elsewhere() {
                    Some((leader, urls)) => {
                        match self.unless_deposed(leader, self.forward().renew_lease(urls, id)).await {
                            Some(ttl) => return Ok(ttl.unwrap_or(0)),
                            None => tokio::time::sleep(AGAIN).await,
                        }
                    }
                    None => match self.try_renewal(id).await? {
                        Some(ttl) => return Ok(ttl),
                        None => tokio::time::sleep(POLL).await,
                    },
                }
            }
        };
        self.in_time(renewing).await.unwrap_or_else(|| Err(self.why_not_kept()))
    }

    /// What was answered; `None` if that took too long. Once the driver is gone there will be no answer, however long somebody waits.
    async fn in_time<T>(&self, answering: impl Future<Output = Result<T, Status>>) -> Option<Result<T, Status>> {
        tokio::select! {
            biased;
            answered = tokio::time::timeout(self.limits().timeout, answering) => answered.ok(),
            () = self.driver().stopped() => Some(Err(Refused::Stopped.into())),
        }
    }

    /// The same for another member, which takes this one for the leader: nothing is passed on.
    ///
    /// # Errors
    /// [`Refused::NotPrimary`] if this member does not lead, or not for sure.
    pub async fn renew_lease_here(&self, id: LeaseId) -> Result<i64, Status> {
        let renewing = async {
            while self.driver().gauges().leading().is_some() {
                match self.try_renewal(id).await? {
                    Some(ttl) => return Ok(ttl),
                    None => tokio::time::sleep(POLL).await,
                }
            }
            Err(Refused::NotPrimary.into())
        };
        self.in_time(renewing).await.unwrap_or_else(|| Err(Refused::NotPrimary.into()))
    }

    /// One attempt at the own lessor. `None`: it has to be asked again.
    async fn try_renewal(&self, id: LeaseId) -> Result<Option<i64>, Status> {
        match self.store().renew_lease(id) {
            Renewal::Renewed { ttl } => return Ok(Some(ttl)),
            // It may have been granted through a member that applies faster than this one.
            Renewal::Missing => match self.driver().read_barrier_urgently().await {
                Ok(_) => {}
                Err(ProposeError::Stopped) => return Err(Refused::Stopped.into()),
                Err(_) => return Ok(None),
            },
            Renewal::Prove(term) => self.prove_leadership(term).await?,
            Renewal::Clear(term) => self.clear_remainder(term, id).await?,
            Renewal::Ending | Renewal::NotLeading => return Ok(None),
        }
        // What was seen before the wait is not believed after it.
        Ok(match self.store().renew_lease(id) {
            Renewal::Renewed { ttl } => Some(ttl),
            Renewal::Missing => Some(0),
            Renewal::Prove(_) | Renewal::Clear(_) | Renewal::Ending | Renewal::NotLeading => None,
        })
    }

    /// The leader and where it is reached, if another member leads.
    fn leader_elsewhere(&self) -> Option<(MemberId, Vec<String>)> {
        let leader = self.driver().gauges().leader().filter(|&leader| leader != self.identity().member)?;
        self.store().membership().get(leader).map(|member| (leader, member.peer_urls.clone()))
    }

    /// What `leader` answers. `None` if that is nothing, or if it leads no longer: one that hangs, or is cut off, may leave those who ask without a word for as long as a lease lives.
    async fn unless_deposed<T>(&self, leader: MemberId, asked: Asking<T>) -> Option<T> {
        let deposed = async {
            while self.driver().gauges().leader() == Some(leader) {
                tokio::time::sleep(AGAIN).await;
            }
        };
        tokio::select! {
            biased;
            answer = asked => answer.ok(),
            () = deposed => None,
        }
    }

    /// Looks at a lease; `None` if there is no such lease. If another member leads, it is asked.
    ///
    /// # Errors
    /// No right to its keys, if they are asked for; no leader within the request timeout, or it changed meanwhile.
    pub async fn look_at_lease(
        &self,
        caller: &Caller,
        id: LeaseId,
        wants_keys: bool,
    ) -> Result<Option<LeaseSeen>, Status> {
        let action = if wants_keys { Action::ReadLease(id) } else { Action::BeKnown };
        let permit = self.permit_lease(caller, action, id).await?;
        let seen = self.look_at_lease_anywhere(id, wants_keys).await?;
        if wants_keys {
            self.recheck(&permit)?;
        }
        if let Some(LeaseSeen { keys, .. }) = &seen
            && !keys.is_empty()
        {
            // The leader may know of keys that were hung on it since, or that this member has not heard of.
            let _permit = self.permit(caller, Action::ReadKeys(keys)).await?;
        }
        Ok(seen)
    }

    /// All leases, for somebody who may read the keys of each.
    ///
    /// # Errors
    /// No right to them.
    pub async fn list_leases(&self, caller: &Caller) -> Result<Vec<LeaseId>, Status> {
        let known = self.permit(caller, Action::BeKnown).await?;
        let leases = self.store().leases();
        if self.store().is_auth_enabled() {
            for &id in &leases {
                let _permit = self.permit(caller, Action::ReadLease(id)).await?;
            }
        }
        self.recheck(&known)?;
        Ok(leases)
    }

    /// Asks for a right that depends on a lease's keys. Those of one that was granted through a faster member are waited for.
    async fn permit_lease(&self, caller: &Caller, action: Action<'_>, id: LeaseId) -> Result<Permit, Status> {
        if self.store().is_auth_enabled() && self.store().lease(id).is_none() {
            self.read_barrier(caller).await?;
        }
        self.permit(caller, action).await
    }

    async fn look_at_lease_anywhere(&self, id: LeaseId, wants_keys: bool) -> Result<Option<LeaseSeen>, Status> {
        let looking = async {
            while !self.store().keeps_leases() {
                if let Some((leader, urls)) = self.leader_elsewhere() {
                    match self.unless_deposed(leader, self.forward().look_at_lease(urls, id, wants_keys)).await {
                        Some(seen) => return Ok(seen),
                        None => tokio::time::sleep(AGAIN).await,
                    }
                } else {
                    tokio::time::sleep(POLL).await;
                }
            }
            self.look_at_lease_here(id, wants_keys).await
        };
        self.in_time(looking).await.unwrap_or_else(|| Err(self.why_not_kept()))
    }

    /// The same at the own lessor alone.
    ///
    /// # Errors
    /// This member does not lead any more, or is stopping.
    pub async fn look_at_lease_here(&self, id: LeaseId, wants_keys: bool) -> Result<Option<LeaseSeen>, Status> {
        let is_current = self.driver().read_barrier_urgently().await;
        is_current.map_err(|why| status::status(status::unanswered(why)))?;
        let Some(row) = self.store().lease(id) else { return Ok(None) };
        let mut held = self.reply_budget().enter();
        let mut keys = if wants_keys { self.lease_keys(id, &mut held).await? } else { Vec::new() };
        if mutated!(LastKeyUntold) {
            keys.pop();
        }
        match self.store().lease_left(id) {
            Some(left) => Ok(Some(LeaseSeen { left: whole_seconds(left), ttl: row.ttl, keys })),
            None if self.store().keeps_leases() => Ok(None),
            None => Err(status::status(status::unanswered(ProposeError::LeaderChanged))),
        }
    }

    async fn lease_keys(&self, id: LeaseId, held: &mut ReplyPermit<'_>) -> Result<Vec<Bytes>, Status> {
        let mut keys: Vec<Bytes> = Vec::new();
        let mut bytes = 0;
        loop {
            let after = keys.last().cloned();
            let chunk = self.store().lease_keys(id, after.as_deref(), limits::READ_KEYS_PER_TURN);
            let is_last = chunk.len() < limits::READ_KEYS_PER_TURN;
            bytes += chunk.iter().map(|key| key.len() + size_of::<Bytes>()).sum::<usize>();
            held.grow_to(bytes).await.map_err(|why| self.reply_budget().refuse(why, None))?;
            keys.extend(chunk);
            if is_last {
                return Ok(keys);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Asks the log whether this member leads in `term`, and tells the lessor.
    async fn prove_leadership(&self, term: Term) -> Result<(), Status> {
        let at = self.store().lease_time();
        match self.driver().read_barrier_urgently().await {
            Ok(_) if self.driver().gauges().leading() == Some(term) => self.store().on_leadership_proved(term, at),
            Err(ProposeError::Stopped) => return Err(Refused::Stopped.into()),
            Ok(_) | Err(_) => tokio::time::sleep(POLL).await,
        }
        Ok(())
    }

    /// Takes the stored remainder of a lease out of the table, in `term`. Whether that worked shows when the lessor is asked again.
    async fn clear_remainder(&self, term: Term, id: LeaseId) -> Result<(), Status> {
        let checkpoints = vec![pb::LeaseCheckpoint { id: id.0, remaining_ttl: 0 }];
        let message = pb::LeaseCheckpointRequest { checkpoints };
        let ticket = self.driver().ticket();
        let payload = entry::encode(ticket, AuthInfo::default(), Field::LeaseCheckpoint, &message);
        match self.driver().propose_urgently(ticket, payload, Some(term)).await {
            Ok(_) => {}
            Err(ProposeError::Stopped) => return Err(Refused::Stopped.into()),
            Err(_) => tokio::time::sleep(POLL).await,
        }
        Ok(())
    }

    /// Has the log remember what each lease has left, if this member leads: before it ends in order, or makes room. The next leader gives no more than that, so that leases end
    /// however often leaders do. Best effort, and bounded in time.
    ///
    /// Not while an etcd is among the members. Unless its gate `LeaseCheckpoint` is on, an etcd that leads renews a lease for no more than what is remembered of it, and its holder, who
    /// was promised all of its time, loses it.
    pub async fn remember_leases(&self) {
        let (store, driver) = (self.store().clone(), self.driver().clone());
        let keeps = !driver.is_closed() && driver.gauges().leading().is_some() && !store.leases().is_empty();
        if keeps && self.others_clear_checkpoints().await {
            // A task of its own: whoever waits for it may give up.
            let remembering = tokio::spawn(leases::remember(store, driver, REMEMBERING));
            remembering.await.expect("a panic ends the process");
        }
    }

    /// Whether all other members say that they take what is remembered of a lease away before they renew it.
    async fn others_clear_checkpoints(&self) -> bool {
        let membership = self.store().membership();
        let others = membership.iter().filter(|member| member.id != self.identity().member);
        let asking = async {
            for other in others {
                if self.forward().clears_checkpoints(other.peer_urls.clone()).await != Ok(true) {
                    tracing::info!(member = %other.id, "what leases have left is not remembered: this member may not know how to go on from there");
                    return false;
                }
            }
            true
        };
        tokio::time::timeout(ASKING, asking).await.unwrap_or(false)
    }

    /// What to say when no lessor answered in time.
    fn why_not_kept(&self) -> Status {
        let gauges = self.driver().gauges();
        match gauges.leader() {
            None => Refused::NoLeader.into(),
            Some(_) if gauges.leading().is_some() => Refused::NotPrimary.into(),
            Some(_) => Refused::Timeout.into(),
        }
    }
}

/// Whole seconds of these milliseconds that are left, cut once, by the leader. Some time has always passed since the last renewal, so a fresh lease of ten seconds has nine of them.
fn whole_seconds(millis: u64) -> i64 {
    i64::try_from(millis.saturating_sub(1) / 1000).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_left_are_cut_as_etcd_cuts_them() {
        assert_eq!([0, 1, 999, 1_000, 1_001, 10_000].map(whole_seconds), [0, 0, 0, 0, 1, 9]);
    }
}
