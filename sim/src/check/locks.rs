//! A lock protects what its holders write: once a holder has written, none of those before it does any more, whoever was paused, cut off or told too late that its lease had ended.
//!
//! Holders prove the lock by the create revision of its key, and every later one has a higher revision. So these may never go down from write to write, by the revisions of the writes.

use std::collections::BTreeMap;

use detcd_proto::etcdserverpb as pb;
use pb::compare::TargetUnion;

use super::durability::revision_of;
use super::rows::{Change, Rows};
use super::{Promise, Violation};
use crate::record::{Answer, Ask, History, Operation, Outcome};

/// The name of the lock.
pub const LOCK: &[u8] = b"a-lock";
/// The key that it protects.
pub const GUARDED: &[u8] = b"b-guarded";

/// Checks all writes that were protected by the lock.
///
/// # Errors
/// One that came after the lock had gone to somebody else.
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

/// The revision of a write under the lock, and the proof that it was made with.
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

/// Whether the service for locks made a revision, for which no client has asked in so many words: it puts the key of one who wants the lock, or deletes it.
#[must_use]
pub fn is_of_service(rows: &Rows, revision: i64) -> bool {
    let is_of_lock = |change: &Change| match change {
        Change::Put(kv) => kv.key.starts_with(LOCK) && kv.value.is_empty() && kv.lease != 0 && kv.version == 1,
        Change::Delete(key) => key.starts_with(LOCK),
    };
    matches!(rows.changes.get(&revision).map(Vec::as_slice), Some([change]) if is_of_lock(change))
}
