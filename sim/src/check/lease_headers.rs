//! Checks that a lease grant or revoke response reports the revision at which its Raft log entry was applied.

use std::collections::BTreeMap;

use detcd_core::command::Command;
use detcd_core::raft::{Entry, EntryKind};
use detcd_io::codec::entry;

use super::replay::Carried;
use super::{Promise, Violation};
use crate::lease_writes::{LeaseRequest, LeaseWrite};

/// Checks the responses against the committed `log` and the result of replaying each of its entries.
///
/// # Errors
/// The first response whose revision belongs to no successful entry of that request.
pub fn check(writes: &[LeaseWrite], log: &[Entry], carried: &[Carried]) -> Result<(), Violation> {
    let mut applied: BTreeMap<LeaseRequest, Vec<i64>> = BTreeMap::new();
    for (entry, carried) in log.iter().zip(carried).filter(|(_, carried)| carried.refused.is_none()) {
        if let Some(request) = lease_request(entry) {
            applied.entry(request).or_default().push(carried.revision);
        }
    }
    for LeaseWrite { client, request, result, .. } in writes {
        let revisions = applied.get(request).map_or(&[][..], Vec::as_slice);
        if let Ok(revision) = result
            && !revisions.contains(revision)
        {
            let what = format!("client {client}: {request:?} returned revision {revision}, applied at {revisions:?}");
            return Err(Violation::new(Promise::Linear, what).about(*revision));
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
