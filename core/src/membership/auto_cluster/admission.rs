//! Decides whether a member without data bootstraps a cluster, joins one or waits.
//!
//! A bootstrap has three steps:
//! 1. A member that finds all initial members empty, and no backup, reports their IDs as its roster.
//! 2. Slot 0 bootstraps once all report the same roster.
//! 3. The others find their ID in the report of a running member, and write the same bootstrap entries.
//!
//! Step 2 covers the loss of slot 0 right after it bootstrapped. A peer may still report that it is empty while it is
//! about to take step 3. Its roster then lacks the new ID of slot 0, which prevents a second bootstrap.

use alloc::vec::Vec;

use super::{ClusterView, Report, State, Survey};
use crate::ids::MemberId;
use crate::mutants::mutated;

/// What is known about the backup archive in this round.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ArchiveState {
    Unchecked,
    /// It is empty, or none is configured.
    Empty,
    HasBackup,
    Unreadable,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Admission {
    /// Start as an initial member. The IDs are in slot order.
    Bootstrap(Vec<MemberId>),
    /// Start under this ID with an empty Raft log.
    Join(MemberId, ClusterView),
    /// Report this roster, and poll again.
    Propose(Vec<MemberId>),
    /// Read the archive, and decide again.
    CheckArchive,
    /// The ID was added and removed before this member used it.
    DrawNewId,
    Wait(WaitReason),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WaitReason {
    /// The slot is beyond the desired size.
    Surplus,
    /// The leader has not added this member yet.
    NotAdded,
    /// This slot knows of a cluster, but no member reports a leader.
    NoQuorum(usize),
    /// This member has sent no report.
    Unreachable(usize),
    /// This initial member has another desired size.
    SizeMismatch(usize),
    /// This member has an initial snapshot, but slot 0, which would restore it, has none.
    SnapshotMismatch(usize),
    BackupExists,
    ArchiveUnreadable,
}

/// Decides the next step of the member that reports `local`.
#[must_use]
pub fn decide(local: &Report, survey: &Survey, archive: ArchiveState) -> Admission {
    if survey.views().any(|view| view.has_removed_requester) {
        return Admission::DrawNewId;
    }
    // Even a surplus member starts if it is listed, because its removal may need its vote.
    if let Some(admission) = survey.views().find_map(|view| enter(local, view)) {
        return admission;
    }
    let roster = match roster(local, survey) {
        Ok(roster) => roster,
        Err(reason) => return Admission::Wait(reason),
    };
    assert!(survey.views().next().is_none(), "a second cluster would bootstrap");
    assert!(roster.len() == local.size, "the roster lacks an initial member");
    if mutated!(BootstrapDespiteBackup) && archive == ArchiveState::HasBackup {
        return decide(local, survey, ArchiveState::Empty);
    }
    match archive {
        ArchiveState::Unchecked => return Admission::CheckArchive,
        ArchiveState::HasBackup => return Admission::Wait(WaitReason::BackupExists),
        ArchiveState::Unreadable => return Admission::Wait(WaitReason::ArchiveUnreadable),
        ArchiveState::Empty => {}
    }
    if mutated!(RosterUnconfirmed) && local.slot == 0 {
        return Admission::Bootstrap(roster);
    }
    let agrees = |report: &Report| matches!(&report.state, State::Empty { roster: other, .. } if *other == roster);
    if local.slot == 0 && (1..local.size).filter_map(|slot| survey.get(slot)).all(agrees) {
        return Admission::Bootstrap(roster);
    }
    Admission::Propose(roster)
}

/// How to start in a cluster, if it lists this volume.
fn enter(local: &Report, view: &ClusterView) -> Option<Admission> {
    let id_at = |slot| view.members.iter().find(|member| member.slot == Some(slot)).map(|member| member.id);
    let id = id_at(local.slot)?;
    if mutated!(WipedMemberKeepsId) && id != local.id {
        return Some(Admission::Join(id, view.clone()));
    }
    // A forced survivor lists the old members until it has applied their removal, and leads only after that.
    if id != local.id || 0 < view.origin.generation && view.leader.is_none() {
        return None;
    }
    match (0..view.members.len()).map(id_at).collect() {
        Some(roster) if view.is_initial && view.origin.generation == 0 => Some(Admission::Bootstrap(roster)),
        _ => Some(Admission::Join(id, view.clone())),
    }
}

/// The IDs of the initial members, if all are empty and no slot knows of a cluster.
fn roster(local: &Report, survey: &Survey) -> Result<Vec<MemberId>, WaitReason> {
    if local.size <= local.slot {
        return Err(WaitReason::Surplus);
    }
    if survey.views().any(|view| view.leader.is_some()) {
        return Err(WaitReason::NotAdded);
    }
    if let Some(report) = survey.reports().find(|report| !matches!(report.state, State::Empty { .. })) {
        return Err(WaitReason::NoQuorum(report.slot));
    }
    if let Some(slot) = survey.undecided {
        return Err(WaitReason::Unreachable(slot));
    }
    let has_snapshot = |report: &&Report| matches!(report.state, State::Empty { has_snapshot: true, .. });
    if let Some(other) = survey.reports().find(has_snapshot).filter(|_| local.slot == 0 && !has_snapshot(&local)) {
        return Err(WaitReason::SnapshotMismatch(other.slot));
    }
    let id_at = |slot: usize| {
        if mutated!(BootstrapByQuorum) && survey.get(slot).is_none() && local.size / 2 < survey.reports().count() {
            return Ok(MemberId(slot as u64 + 1));
        }
        let report = survey.get(slot).ok_or(WaitReason::Unreachable(slot))?;
        if report.size == local.size { Ok(report.id) } else { Err(WaitReason::SizeMismatch(slot)) }
    };
    (0..local.size).map(id_at).collect()
}
