//! Finds the conflicting operations: those that the oracle names, and those that wrote or returned a revision it names.

use crate::check::Violation;
use crate::record::{History, KvResponse, Operation, Outcome, revision_of};

/// Limits the table to what a reader can follow.
const SUSPECTS_MAX: usize = 8;

/// An operation involved in the violation.
#[derive(Clone, Debug)]
pub(super) struct Suspect<'a> {
    pub(super) operation: &'a Operation,
    /// How the operation is involved.
    pub(super) role: String,
    /// Whether the oracle names this operation directly.
    pub(super) is_primary: bool,
}

/// Returns the suspects in invocation order.
pub(super) fn find<'a>(violation: Option<&Violation>, history: &'a History) -> Vec<Suspect<'a>> {
    let Some(violation) = violation else { return Vec::new() };
    let evidence = &violation.evidence;
    let primary = history.operations.iter().filter(|operation| evidence.operations.contains(&operation.invoked));
    let mut suspects: Vec<Suspect<'_>> =
        primary.map(|operation| Suspect { operation, role: "violation".to_owned(), is_primary: true }).collect();
    for revision in &evidence.revisions {
        let has_revision = |operation: &&Operation| response_revision(operation) == Some(*revision);
        let others = || history.operations.iter().filter(has_revision);
        let others = || {
            others().filter(|operation| suspects.iter().all(|suspect| suspect.operation.invoked != operation.invoked))
        };
        let writer = others().find(|operation| is_write(operation));
        // The first operation to return the revision. Any operation invoked after it must see at least this revision.
        let first = others().min_by_key(|operation| operation.completed);
        let role = |verb: &str| format!("{verb} revision {revision}");
        let related = match (writer, first) {
            (Some(writer), _) => Some((writer, role("wrote"))),
            (None, Some(first)) => Some((first, role("returned"))),
            (None, None) => None,
        };
        suspects.extend(related.map(|(operation, role)| Suspect { operation, role, is_primary: false }));
    }
    suspects.truncate(SUSPECTS_MAX);
    suspects.sort_by_key(|suspect| suspect.operation.invoked);
    suspects
}

fn response_revision(operation: &Operation) -> Option<i64> {
    match &operation.outcome {
        Outcome::Success(response) => Some(revision_of(response)),
        _ => None,
    }
}

fn is_write(operation: &Operation) -> bool {
    use detcd_proto::etcdserverpb::response_op::Response;
    match &operation.outcome {
        Outcome::Success(KvResponse::Put(_)) => true,
        Outcome::Success(KvResponse::Delete(response)) => response.deleted > 0,
        Outcome::Success(KvResponse::Txn(response)) => {
            response.responses.iter().any(|op| matches!(op.response, Some(Response::ResponsePut(_))))
        }
        _ => false,
    }
}
