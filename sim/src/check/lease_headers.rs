//! Checks that a lease grant or revoke response reports the revision at which its Raft log entry was applied.

use std::collections::BTreeMap;

use detcd_core::command::Command;
use detcd_core::raft::{Entry, EntryKind};
use detcd_io::codec::entry;

use super::replay::EntryResult;
use super::{Invariant, Violation};
use crate::record::lease_writes::{LeaseRequest, LeaseWrite};

/// Checks the responses against the committed `log` and the result of replaying each of its entries.
///
/// # Errors
/// The first response whose revision belongs to no successful entry of that request.
pub fn check(writes: &[LeaseWrite], log: &[Entry], results: &[EntryResult]) -> Result<(), Violation> {
    let mut applied: BTreeMap<LeaseRequest, Vec<i64>> = BTreeMap::new();
    for (entry, entry_result) in log.iter().zip(results).filter(|(_, entry_result)| entry_result.rejection.is_none()) {
        if let Some(request) = lease_request(entry) {
            applied.entry(request).or_default().push(entry_result.revision);
        }
    }
    for LeaseWrite { client, request, result, .. } in writes {
        let revisions = applied.get(request).map_or(&[][..], Vec::as_slice);
        if let Ok(revision) = result
            && !revisions.contains(revision)
        {
            let message =
                format!("client {client}: {request:?} returned revision {revision}, applied at {revisions:?}");
            return Err(Violation::new(Invariant::Linear, message).with_revision(*revision));
        }
    }
    Ok(())
}

fn lease_request(entry: &Entry) -> Option<LeaseRequest> {
    if entry.kind != EntryKind::Normal || entry.payload.is_empty() {
        return None;
    }
    match entry::decode(entry.payload.clone()).ok()?.command {
        Command::LeaseGrant(grant) => Some(LeaseRequest::Grant(grant.id.0)),
        Command::LeaseRevoke(revoke) => Some(LeaseRequest::Revoke(revoke.id.0)),
        _ => None,
    }
}
