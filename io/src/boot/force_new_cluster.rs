//! Implements `--force-new-cluster`: a surviving member becomes a single-node cluster, keeping its member and cluster
//! IDs.
//!
//! Invariant: nothing that this member holds is discarded. Entries past its commit index are kept, because they may
//! include acknowledged writes: a member learns the commit index late, and the peers that might know better are gone.
//!
//! Entries that make this member the only voter are appended after them. All entries are marked as committed and synced
//! before Raft starts. A start interrupted before that changes nothing, and a second forced start finds no members left
//! to remove.

use std::path::Path;

use detcd_core::apply::{self, Step};
use detcd_core::ids::{Index, MemberId, Term, Ticket};
use detcd_core::membership::{ConfChange, ConfChangeKind, Membership};
use detcd_core::raft::{Configuration, Entry, EntryKind, HardState, LogPosition, Sync, Write};

use crate::codec::conf_change::{self, ProposedChange};
use crate::codec::entry::decode_conf_change;
use crate::disk::Disk;
use crate::fault::Fault;
use crate::store::Store;
use crate::store::backend::Backend;
use crate::wal::{Recovered, Wal};

/// Turns the log recovered from `base` onward into that of a single-node cluster.
pub(super) async fn force<D: Disk, B: Backend>(
    wal: &mut Wal<D>,
    recovered: &mut Recovered,
    base: LogPosition,
    store: &Store<B>,
) -> Result<(), Fault> {
    let membership = Membership::clone(&store.membership());
    let write = force_log(wal.dir(), recovered, base, store.applied().index, membership)?;
    wal.append(&write);
    wal.sync().await
}

/// Changes `recovered`, and returns the same change as a write. `membership` is that of the store at `applied`.
pub(crate) fn force_log(
    dir: &Path,
    recovered: &mut Recovered,
    base: LogPosition,
    applied: Index,
    membership: Membership,
) -> Result<Write, Fault> {
    let local_id = recovered.metadata.member;
    check_log_reaches_applied(recovered.last(base).index, applied)
        .map_err(|cause| Fault::Inconsistent { path: dir.to_owned(), cause })?;
    let known_commit = recovered.hard_state.commit.max(applied);
    let conf_changes = recovered.changes();
    let (kept_count, membership) = select_kept_changes(&conf_changes, local_id, known_commit, applied, membership)?;
    if membership.get(local_id).is_none() {
        return Err(Fault::Inconsistent { path: dir.to_owned(), cause: not_a_member_message(local_id) });
    }
    if let Some(removal) = conf_changes.get(kept_count) {
        recovered.entries.retain(|entry| entry.index < removal.index);
        recovered.evicted.truncate(base.index, Index(removal.index.0 - 1));
    }
    let members = Configuration::of(&membership);
    let last = recovered.last(base);
    let term = recovered.hard_state.term.max(last.term);
    let new_entries = sole_voter_entries(&members, local_id, last.index, term);
    let commit = new_entries.last().map_or(last.index, |entry| entry.index);
    let vote = recovered.hard_state.vote.filter(|_| term == recovered.hard_state.term);
    let hard_state = HardState { term, vote, commit };
    tracing::info!(
        member = %local_id, removed = members.members().count() - 1, known = known_commit.0, commit = commit.0, "forcing restart member"
    );
    recovered.entries.extend(new_entries.clone());
    recovered.hard_state = hard_state;
    Ok(Write { snapshot: None, entries: new_entries, hard_state: Some(hard_state), sync: Sync::Required })
}

/// Rejects a log that ends before the store's applied index. It has lost entries, and new entries would reuse their
/// indexes.
pub(super) fn check_log_reaches_applied(last: Index, applied: Index) -> Result<(), String> {
    if last < applied {
        return Err(format!(
            "the log ends at entry {last}, but the store has applied entry {applied}: cannot force a new cluster"
        ));
    }
    Ok(())
}

/// The error message for a member that is not in its own cluster's membership.
pub(super) fn not_a_member_message(local_id: MemberId) -> String {
    format!("member {local_id} is not in the membership that its WAL records, so it cannot force a new cluster")
}

/// Returns how many of `entries` to keep, and the membership after applying them.
///
/// All are kept, unless one removes this member and is not known to be committed. In that case the log is truncated
/// before it.
pub(super) fn select_kept_changes(
    entries: &[Entry],
    local_id: MemberId,
    known_commit: Index,
    applied: Index,
    mut membership: Membership,
) -> Result<(usize, Membership), Fault> {
    for (position, entry) in entries.iter().enumerate() {
        if entry.kind != EntryKind::ConfChange || entry.index <= applied {
            continue;
        }
        let change = decode_conf_change(entry.payload.clone()).map_err(Fault::entry(entry.index, entry.term))?;
        if matches!(change.kind, ConfChangeKind::Remove) && change.node == local_id && known_commit < entry.index {
            return Ok((position, membership));
        }
        apply_conf_change(&mut membership, change)?;
    }
    Ok((entries.len(), membership))
}

/// Applies a change with the same validation as the apply loop. A rejected change has no effect.
pub(super) fn apply_conf_change(membership: &mut Membership, change: ConfChange) -> Result<(), Fault> {
    match apply::conf_change(membership, change) {
        Step::Done(outcome) => outcome.writes.iter().for_each(|write| membership.on_write(write)),
        Step::Unsupported(feature) => return Err(Fault::Unsupported(feature)),
        Step::More => unreachable!("a membership change is one step"),
    }
    Ok(())
}

/// Builds the entries that make `local_id` the only voter: its promotion if it is a learner, then the removal of all
/// other members.
fn sole_voter_entries(members: &Configuration, local_id: MemberId, after: Index, term: Term) -> Vec<Entry> {
    let promotion = members.learners.contains(&local_id).then_some((local_id, ProposedChange::Promote));
    let mut others: Vec<MemberId> = members.members().filter(|&member| member != local_id).collect();
    others.sort_unstable();
    let removals = others.into_iter().map(|other| (other, ProposedChange::Remove));
    let mut index = after;
    let changes = promotion.into_iter().chain(removals).map(|(node, change)| {
        index = index.next();
        let payload = conf_change::encode(Ticket(0), node, &change);
        Entry { term, index, kind: EntryKind::ConfChange, payload }
    });
    changes.collect()
}

#[cfg(test)]
mod tests {
    use detcd_core::membership::Member;
    use detcd_core::raft::Change;

    use super::*;

    fn describe_entries(members: &Configuration, local_id: u64) -> Vec<String> {
        let entries = sole_voter_entries(members, MemberId(local_id), Index(7), Term(3));
        let describe = |entry: &Entry| {
            let change = decode_conf_change(entry.payload.clone()).expect("the entry was just encoded");
            format!("{} {} {:?}", entry.mark(), change.node, change.kind)
        };
        entries.iter().map(describe).collect()
    }

    #[test]
    fn surviving_learner_is_promoted_before_others_are_removed() {
        let mut members = Configuration::of_voters([MemberId(3), MemberId(1), MemberId(2)]);
        assert_eq!(describe_entries(&members, 2), ["8@3 1 Remove", "9@3 3 Remove"]);
        members.take(Change::AddLearner(MemberId(2)));
        assert_eq!(describe_entries(&members, 2), ["8@3 2 Promote", "9@3 1 Remove", "10@3 3 Remove"]);
        assert_eq!(describe_entries(&Configuration::of_voters([MemberId(2)]), 2), [""; 0]);
    }

    fn member(id: u64, port: u16) -> Member {
        Member { id: MemberId(id), peer_urls: vec![format!("http://h:{port}")], ..Member::default() }
    }

    /// Runs `select_kept_changes` for a cluster of members 1 and 2, with `changes` starting at index 10, which is
    /// already applied. Returns the number of entries kept and the remaining member IDs.
    fn select(changes: &[(u64, ProposedChange<'_>)], known_commit: u64) -> (usize, Vec<u64>) {
        let membership =
            Membership::restore([member(1, 1), member(2, 2)], [MemberId(9)], None).expect("valid membership");
        let entry = |(offset, (node, change)): (usize, &(u64, ProposedChange<'_>))| Entry {
            term: Term(1),
            index: Index(10 + offset as u64),
            kind: EntryKind::ConfChange,
            payload: conf_change::encode(Ticket(1), MemberId(*node), change),
        };
        let entries: Vec<Entry> = changes.iter().enumerate().map(entry).collect();
        let (kept_count, after) =
            select_kept_changes(&entries, MemberId(1), Index(known_commit), Index(10), membership)
                .expect("supported changes");
        (kept_count, after.iter().map(|member| member.id.0).collect())
    }

    #[test]
    fn pending_conf_changes_are_validated_like_apply() {
        let (new, duplicate_url, removed) = (member(3, 3), member(3, 2), member(9, 3));
        let applied = (2, ProposedChange::Remove);
        assert_eq!(select(&[applied, (3, ProposedChange::AddVoter(&new))], 0), (2, vec![1, 2, 3]), "already applied");
        assert_eq!(
            select(&[applied, (3, ProposedChange::AddVoter(&duplicate_url))], 0),
            (2, vec![1, 2]),
            "duplicate peer URL"
        );
        assert_eq!(
            select(&[applied, (9, ProposedChange::AddVoter(&removed))], 0),
            (2, vec![1, 2]),
            "removed member ID"
        );
        assert_eq!(
            select(&[applied, (3, ProposedChange::Promote), (4, ProposedChange::Remove)], 0),
            (3, vec![1, 2]),
            "unknown IDs"
        );
        assert_eq!(select(&[applied, (2, ProposedChange::Remove)], 0), (2, vec![1]));
        let learners = [(3, 3), (4, 4)].map(|(id, port)| member(id, port));
        let add_learners =
            [applied, (3, ProposedChange::AddLearner(&learners[0])), (4, ProposedChange::AddLearner(&learners[1]))];
        assert_eq!(select(&add_learners, 0), (3, vec![1, 2, 3]), "learner limit exceeded");
    }

    #[test]
    fn own_removal_is_kept_only_if_committed() {
        let (new, leave) = (member(3, 3), (1, ProposedChange::Remove));
        let changes = [(2, ProposedChange::Remove), leave, (3, ProposedChange::AddVoter(&new))];
        assert_eq!(select(&changes, 10), (1, vec![1, 2]), "the log is truncated before the removal");
        assert_eq!(select(&changes, 11), (3, vec![2, 3]));
    }
}
