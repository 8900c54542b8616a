//! Lock oracle: once a lock holder has written, no earlier holder writes again, even if it was paused, partitioned or
//! learned late that its lease had expired.
//!
//! The create revision of the lock key serves as a fencing token, and each later holder has a higher one. The tokens
//! must therefore never decrease when writes are ordered by revision.

use std::collections::BTreeMap;

use detcd_proto::etcdserverpb as pb;
use pb::compare::TargetUnion;

use super::durability::revision_of;
use super::rows::{Change, Rows};
use super::{Promise, Violation};
use crate::record::{Answer, Ask, History, Operation, Outcome};

/// The name of the lock.
pub const LOCK: &[u8] = b"a-lock";
/// The key that the lock protects.
pub const GUARDED: &[u8] = b"b-guarded";

/// Checks all writes made under the lock.
///
/// # Errors
/// A former holder wrote after a later holder did.
pub fn check(history: &History) -> Result<(), Violation> {
    let writes: BTreeMap<i64, (i64, &Operation)> = history.operations.iter().filter_map(guarded).collect();
    let mut last: Option<(i64, &Operation)> = None;
    for (revision, (proof, operation)) in writes {
        if let Some((newest, other)) = last.filter(|(newest, _)| proof < *newest) {
            let (old, new) = (operation.client, other.client);
            let what = format!(
                "client {old} wrote {revision} under a lock that it has had since {proof}, and client {new} had it since {newest} and had written before"
            );
            let violation = Violation::new(Promise::Lock, what).by(other.invoked).by(operation.invoked);
            return Err(violation.about(newest).about(revision));
        }
        last = Some((proof, operation));
    }
    Ok(())
}

/// For a successful write under the lock, returns its revision and its fencing token.
#[must_use]
pub fn guarded(operation: &Operation) -> Option<(i64, (i64, &Operation))> {
    let (Ask::Txn(request), Outcome::Answered(answer)) = (&operation.ask, &operation.outcome) else { return None };
    let compare = request.compare.first().filter(|compare| compare.key.starts_with(LOCK))?;
    match (&compare.target_union, answer) {
        (Some(TargetUnion::CreateRevision(proof)), Answer::Txn(response)) if response.succeeded => {
            Some((revision_of(answer), (*proof, operation)))
        }
        _ => None,
    }
}

/// Whether the lock service, rather than an explicit client request, wrote this revision by creating or deleting a
/// contender's key.
#[must_use]
pub fn is_of_service(rows: &Rows, revision: i64) -> bool {
    let is_of_lock = |change: &Change| match change {
        Change::Put(kv) => kv.key.starts_with(LOCK) && kv.value.is_empty() && kv.lease != 0 && kv.version == 1,
        Change::Delete(key) => key.starts_with(LOCK),
    };
    matches!(rows.changes.get(&revision).map(Vec::as_slice), Some([change]) if is_of_lock(change))
}
