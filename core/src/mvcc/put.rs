//! Applies a put.
//!
//! The checks run in etcd's order: a missing lease takes precedence over a missing key. They read the store as it was
//! before the command, while the write itself sees the pending writes. Invariant: a rejected put has no effect.

use super::pending_writes::PendingWrites;
use super::view::View;
use crate::command::PutRequest;
use crate::ids::LeaseId;
use crate::reply::{PutReply, Rejected};

impl PutRequest {
    /// Whether the put reuses the value or the lease of the current row.
    const fn reuses_current_row(&self) -> bool {
        self.ignore_value || self.ignore_lease
    }
}

/// Checks a put against the store as it was before the command.
pub(crate) fn check(view: &impl View, pending: &PendingWrites, request: &PutRequest) -> Result<(), Rejected> {
    check_lease(view, request)?;
    if request.reuses_current_row() && view.key_at(&request.key, pending.base().at).is_none() {
        return Err(Rejected::KeyNotFound);
    }
    Ok(())
}

fn check_lease(view: &impl View, request: &PutRequest) -> Result<(), Rejected> {
    if request.lease != LeaseId(0) && view.lease(request.lease).is_none() {
        return Err(Rejected::LeaseNotFound);
    }
    Ok(())
}

/// Checks and runs a put that is not part of a transaction.
pub(crate) fn run_standalone<V: View>(
    view: &V,
    pending: &mut PendingWrites,
    request: &PutRequest,
) -> Result<Result<PutReply, Rejected>, V::Fault> {
    if let Err(rejected) = check_lease(view, request) {
        return Ok(Err(rejected));
    }
    run(view, pending, request)
}

/// Runs a put whose lease is known to exist.
///
/// A transaction may already have deleted the key whose value or lease this put reuses (etcd accepts that and crashes).
/// The put, and with it the whole transaction, is then rejected as for a missing key.
pub(crate) fn run<V: View>(
    view: &V,
    pending: &mut PendingWrites,
    request: &PutRequest,
) -> Result<Result<PutReply, Rejected>, V::Fault> {
    let state = pending.find(view, &request.key);
    let mut value = request.value.clone();
    let mut lease = request.lease;
    if request.reuses_current_row() {
        let Some(metadata) = state.current else {
            return Ok(Err(Rejected::KeyNotFound));
        };
        let row = pending.row(view, metadata.modified)?;
        if request.ignore_value {
            value = row.value;
        }
        if request.ignore_lease {
            lease = row.lease;
        }
    }
    pending.put(state, &request.key, value, lease);
    let prev = if request.prev_kv { state.current.map(|metadata| metadata.modified) } else { None };
    Ok(Ok(PutReply { revision: pending.revision(), prev }))
}
