//! Renews leases on the leader.
//!
//! Invariant: a result is returned only after a quorum has confirmed the lessor's term, in a round that started after
//! the renewal arrived. No clock takes part in that. After waiting for apply, the lessor is called again, because its
//! earlier results are stale (etcd issue 20590). Only peers that send no batches get a reused confirmation.

use std::sync::atomic::Ordering;

use detcd_common::status::Refused;
use detcd_core::ids::{LeaseId, Term};
use detcd_core::lease::Renewal;
use detcd_core::raft::failover::CONFIRMATION_WINDOW;
use detcd_io::clock::Instant;
use detcd_io::failpoints::Failpoint;
use detcd_io::mutants::mutated;
use detcd_io::store::backend::Backend;
use detcd_io::workers::leases::{catch_up, clear_checkpoints};
use futures_util::FutureExt as _;
use futures_util::future::join;
use tonic::Status;

use super::{Leases, POLL_INTERVAL, RENEWAL_AGE_MAX};
use crate::peers::renewals::{Lane, Ttls};

impl<B: Backend> Leases<'_, B> {
    /// Renews one lease for an etcd peer, on the lessor's periodic confirmation if that is recent. etcd forwards a
    /// stream's renewals one at a time, so a round trip to a quorum for each would halve the leases that it can keep.
    ///
    /// # Errors
    /// As for [`Self::renew_lease_locally`].
    pub async fn renew_lease_for_etcd(&self, id: LeaseId) -> Result<i64, Status> {
        let store = self.member.store();
        if let Some(term) = self.member.driver().state().leader_term()
            && let Some(Renewal::Renewed { ttl }) = store.renew_lease_if_confirmed(term, id)
        {
            store.lease_counts().renewed.fetch_add(1, Ordering::Relaxed);
            return Ok(ttl);
        }
        self.renew_lease_locally(id).await
    }

    /// Like [`Self::renew_lease_for_etcd`], for an earlier detcd peer. Fast failover may be on, so a confirmation lasts
    /// only for [`CONFIRMATION_WINDOW`], as under a leader of that peer's release.
    ///
    /// # Errors
    /// As for [`Self::renew_lease_locally`].
    pub async fn renew_lease_for_earlier_detcd(&self, id: LeaseId) -> Result<i64, Status> {
        let (term, arrived) = (self.member.driver().state().leader_term(), Instant::now());
        let window = *self.member.renewals().confirmation_window();
        if window.is_some_and(|(confirmed, end)| Some(confirmed) == term && arrived <= end) {
            return self.renew_lease_for_etcd(id).await;
        }
        let ttl = self.renew_lease_locally(id).await?;
        *self.member.renewals().confirmation_window() = term.map(|term| (term, arrived + CONFIRMATION_WINDOW));
        Ok(ttl)
    }

    /// Renews one lease after a confirmation of its own. Never forwards the request.
    ///
    /// # Errors
    /// [`Refused::NotPrimary`] if this member is not the leader or cannot confirm that it is.
    pub async fn renew_lease_locally(&self, id: LeaseId) -> Result<i64, Status> {
        let renewal = async {
            while self.member.driver().state().is_leader() {
                for lane in [Lane::Confirm, Lane::Apply] {
                    if let Some(&[Some(ttl)]) = self.attempt_as_leader(&[id], lane).await.as_deref() {
                        return Ok(ttl);
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(Refused::NotPrimary.into())
        };
        self.with_request_timeout(renewal).await.unwrap_or_else(|| Err(Refused::NotPrimary.into()))
    }

    /// Makes one attempt for a peer's batch. Never forwards the request.
    ///
    /// # Errors
    /// [`Refused::NotPrimary`] if this member is not the leader or cannot confirm that it is.
    pub async fn renew_batch_locally(&self, ids: &[LeaseId], lane: Lane) -> Result<Ttls, Status> {
        Failpoint::BeforeServeHTTPLeaseRenew.hit_async().await;
        let attempt = tokio::time::timeout(self.member.limits().timeout, self.attempt_as_leader(ids, lane));
        attempt.await.ok().flatten().ok_or_else(|| Refused::NotPrimary.into())
    }

    /// Makes one attempt on the local lessor. Returns `None` if leadership was not confirmed.
    pub(super) async fn attempt_as_leader(&self, ids: &[LeaseId], lane: Lane) -> Option<Ttls> {
        let store = self.member.store();
        let term = self.member.driver().state().leader_term()?;
        Failpoint::BeforeCheckpointInLeaseRenew.hit_async().await;
        // Renew first, so that the leases do not expire during the wait.
        let ttls = match store.renew_leases(term, ids) {
            Some(renewals) if lane == Lane::Confirm => self.confirm(term, ids, renewals).await?,
            Some(renewals) => Box::pin(self.clear_and_renew(term, ids, &renewals)).await?,
            None => Box::pin(self.promote_and_renew(term, ids)).await?,
        };
        let renewed = ttls.iter().flatten().filter(|ttl| 0 < **ttl).count();
        store.lease_counts().renewed.fetch_add(renewed as u64, Ordering::Relaxed);
        Some(ttls)
    }

    async fn confirm(&self, term: Term, ids: &[LeaseId], renewals: Vec<Renewal>) -> Option<Ttls> {
        let ttls: Ttls = renewals.into_iter().map(renewed_ttl).collect();
        #[cfg(mutants)]
        if detcd_core::mutants::is_injected(detcd_core::mutants::Mutant::RenewedUnproved) {
            return Some(ttls);
        }
        if ttls.iter().any(Option::is_some) && !self.is_only_member() {
            let renewed_at = Instant::now();
            self.member.driver().confirm_leadership(term).await.ok()?;
            if mutated!(ConfirmedRenewalNotRepeated) {
                return Some(ttls);
            }
            // The client counts the TTL from the response. The confirmation also covers a second renewal, because it
            // started after the request arrived.
            if RENEWAL_AGE_MAX < renewed_at.elapsed() {
                return Some(self.member.store().renew_leases(term, ids)?.into_iter().map(renewed_ttl).collect());
            }
        }
        Some(ttls)
    }

    async fn promote_and_renew(&self, term: Term, ids: &[LeaseId]) -> Option<Ttls> {
        let (store, driver) = (self.member.store(), self.member.driver());
        let has_checkpoint = |id: &LeaseId| store.lease(*id).is_some_and(|row| 0 < row.remaining);
        let checkpointed: Vec<LeaseId> = ids.iter().copied().filter(has_checkpoint).collect();
        // A short term may end before the second attempt, so the entry is queued now. The other leases do not wait.
        let _ = clear_checkpoints(driver, term, &checkpointed).now_or_never();
        catch_up(store, driver, term).await.ok()?;
        self.renew_after_apply(term, ids)
    }

    async fn clear_and_renew(&self, term: Term, ids: &[LeaseId], renewals: &[Renewal]) -> Option<Ttls> {
        let (store, driver) = (self.member.store(), self.member.driver());
        let checkpointed = ids.iter().zip(renewals).filter(|(_, renewal)| **renewal == Renewal::ClearCheckpoint(term));
        let checkpointed: Vec<LeaseId> = checkpointed.map(|(id, _)| *id).collect();
        // The lessor shows whether the checkpoints were cleared.
        let (caught_up, _) = join(catch_up(store, driver, term), clear_checkpoints(driver, term, &checkpointed)).await;
        caught_up.ok()?;
        self.renew_after_apply(term, ids)
    }

    /// A lease that is still missing now was not just granted through a faster member.
    fn renew_after_apply(&self, term: Term, ids: &[LeaseId]) -> Option<Ttls> {
        let store = self.member.store();
        let renewals = store.renew_leases(term, ids)?;
        let ttl = |renewal| if renewal == Renewal::Missing { Some(0) } else { renewed_ttl(renewal) };
        // A later leader may have answered the ReadIndex request or cleared a checkpoint. It has its own deadlines.
        (store.applied().term == term).then(|| renewals.into_iter().map(ttl).collect())
    }

    /// Whether this member alone is the quorum.
    pub(super) fn is_only_member(&self) -> bool {
        self.member.store().membership().iter().len() == 1
    }
}

const fn renewed_ttl(renewal: Renewal) -> Option<i64> {
    if let Renewal::Renewed { ttl } = renewal { Some(ttl) } else { None }
}
