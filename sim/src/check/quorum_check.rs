//! Quorum check oracle: no membership change is accepted that would be refused if it were sent alone at that point.
//!
//! It is written from the rules of `--strict-reconfig-check`, for a cluster whose added members never start.

use std::collections::BTreeSet;

use detcd_core::ids::MemberId;
use detcd_core::membership::ConfChangeKind;
use detcd_core::raft::{Entry, EntryKind};
use detcd_io::codec::entry::decode_conf_change;

use super::{Invariant, Violation};

/// Checks the changes in `log`, which continues the log of a cluster of the `started` voters. Of those, the `connected`
/// ones run until they are removed. Returns the number of changes that took effect.
///
/// # Errors
/// A change risked the quorum of the configuration that it met.
pub(crate) fn check(started: &[MemberId], connected: &BTreeSet<MemberId>, log: &[Entry]) -> Result<usize, Violation> {
    let mut voters: BTreeSet<MemberId> = started.iter().copied().collect();
    let mut learners = 0;
    let mut accepted = 0;
    for entry in log.iter().filter(|entry| entry.kind == EntryKind::ConfChange) {
        let change = decode_conf_change(entry.payload.clone()).expect("the members have applied it");
        let before = voters.clone();
        let has_started_majority =
            |size: usize, of: &BTreeSet<MemberId>| size < 2 * started.iter().filter(|id| of.contains(id)).count();
        let has_connected_majority =
            |size: usize, of: &BTreeSet<MemberId>| size < 2 * of.intersection(connected).count();
        // A single member may always add another, or it could never grow.
        let is_alone = before.len() == 1;
        let is_safe = match &change.kind {
            ConfChangeKind::AddVoter(_) => {
                voters.insert(change.node);
                is_alone || has_connected_majority(voters.len(), &voters)
            }
            ConfChangeKind::AddLearner(_) => {
                learners += 1;
                learners == 1 && (is_alone || has_connected_majority(voters.len() + 1, &voters))
            }
            ConfChangeKind::Remove if voters.remove(&change.node) => {
                let was_down = !connected.contains(&change.node);
                has_started_majority(voters.len(), &voters)
                    && (was_down || has_connected_majority(voters.len(), &voters))
            }
            // Apply rejects the removal of a member that is already gone.
            ConfChangeKind::Remove | ConfChangeKind::Promote | ConfChangeKind::Update { .. } => continue,
        };
        if !is_safe {
            let message = format!(
                "entry {} ({:?} of {}) met the voters {before:?}, and only {connected:?} were connected",
                entry.index, change.kind, change.node
            );
            return Err(Violation::new(Invariant::Membership, message));
        }
        accepted += 1;
    }
    Ok(accepted)
}
