//! Applies lease grants, checkpoints and revocations.
//!
//! This module has no clock: the leader's lessor decides when a lease expires. A revocation deletes the lease's keys in
//! key order, and the lease itself, in one outcome. Invariant: a lease and its keys are deleted together.

use alloc::vec::Vec;

use bytes::Bytes;

use super::{Outcome, Step, Write};
use crate::command::{LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest};
use crate::ids::LeaseId;
use crate::lease::{LeaseRow, TTL_SECONDS_MAX};
use crate::mvcc::View;
use crate::mvcc::pending_writes::PendingWrites;
use crate::reply::{LeaseGranted, Rejected, Reply};

/// Grants a lease. The checks run in the same order as in etcd.
pub(super) fn grant(view: &impl View, request: &LeaseGrantRequest) -> Step {
    let LeaseGrantRequest { ttl, id } = *request;
    if id == LeaseId(0) {
        return Step::reject(Rejected::LeaseNotFound);
    }
    if ttl > TTL_SECONDS_MAX {
        return Step::reject(Rejected::LeaseTtlTooLarge);
    }
    if view.lease(id).is_some() {
        return Step::reject(Rejected::LeaseExists);
    }
    let row = LeaseRow { id, ttl: ttl.max(view.lease_ttl_min()), remaining: 0 };
    Step::reply_with_write(Reply::LeaseGrant(LeaseGranted { id, ttl: row.ttl }), Write::Lease(row))
}

/// Persists the remaining TTLs of leases. A lease that was revoked in the meantime is skipped.
pub(super) fn checkpoint(view: &impl View, request: &LeaseCheckpointRequest) -> Step {
    let row = |id, remaining| view.lease(id).map(|row| Write::Lease(LeaseRow { remaining, ..row }));
    let writes =
        request.checkpoints.iter().filter_map(|checkpoint| row(checkpoint.id, checkpoint.remaining_ttl)).collect();
    Step::Done(Outcome { reply: Ok(Reply::Empty), writes, events: Vec::new() })
}

/// A revocation in progress.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(super) struct RevokeRun {
    id: LeaseId,
    after: Option<Bytes>,
}

impl RevokeRun {
    pub(super) const fn new(request: &LeaseRevokeRequest) -> Self {
        Self { id: request.id, after: None }
    }

    pub(super) const fn id(&self) -> LeaseId {
        self.id
    }

    /// Deletes keys until the budget is exhausted. Returns the reply once no key is left.
    pub(super) fn advance(
        &mut self,
        view: &impl View,
        pending: &mut PendingWrites,
        budget: &mut usize,
    ) -> Option<Result<Reply, Rejected>> {
        if view.lease(self.id).is_none() {
            return Some(Err(Rejected::LeaseNotFound));
        }
        let keys = view.lease_keys(self.id, self.after.as_deref(), *budget);
        let is_last = keys.len() < *budget;
        *budget -= keys.len();
        if let Some(last) = keys.last() {
            self.after = Some(last.clone());
        }
        let keys = keys.into_iter().map(|key| {
            let state = pending.find(view, &key);
            assert!(state.current.is_some(), "a key attached to a lease must be live");
            (key, state.before)
        });
        pending.delete_all(keys.collect());
        is_last.then_some(Ok(Reply::Empty))
    }
}
