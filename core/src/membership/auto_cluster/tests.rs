//! Tests single decisions. The simulator's `auto` runs test their interplay.

use alloc::vec::Vec;
use core::time::Duration;

use super::admission::{Admission, ArchiveState, WaitReason, decide};
use super::reconcile::{Action, DOWN_AFTER, LEARNER_TIMEOUT, MemberStatus, Observation, Reconciler, RemovalReason};
use super::recovery::Record;
use super::{ClusterView, Report, SlotMember, State, Survey};
use crate::ids::{Index, MemberId};

const fn id(slot: usize) -> MemberId {
    MemberId(slot as u64 + 1)
}

const NEW_ID: MemberId = MemberId(99);

fn empty(slot: usize, size: usize) -> Report {
    Report {
        slot,
        id: NEW_ID,
        size,
        fence: Record::default(),
        state: State::Empty { roster: Vec::new(), has_snapshot: false },
    }
}

/// One letter per slot: `L` leader, `v` voter, `l` learner, `x` unreachable voter, `y` unreachable learner.
fn cluster(letters: &str, size: usize) -> Observation {
    let status = |(slot, letter)| MemberStatus {
        member: SlotMember { id: id(slot), slot: Some(slot), is_learner: matches!(letter, 'l' | 'y') },
        is_connected: !matches!(letter, 'x' | 'y'),
        matched: Some(Index(10)),
    };
    let (members, leader): (Vec<_>, _) = (letters.char_indices().map(status).collect(), id(letters.find('L').unwrap()));
    let view = ClusterView {
        cluster: 1,
        origin: Record::default(),
        leader: Some(leader),
        members: members.iter().map(|status| status.member).collect(),
        is_initial: false,
        is_unused: false,
        has_removed_requester: false,
    };
    let mut survey = Survey::default();
    for slot in (0..members.len()).filter(|slot| members[*slot].is_connected) {
        survey.record(
            slot,
            Report { slot, id: id(slot), size, fence: Record::default(), state: State::Running(view.clone()) },
        );
    }
    let (now, persisted) = (Duration::ZERO, Index(10));
    Observation { now, leader, persisted, members, learners_max: 1, promotes_all: false, survey }
}

fn with(mut round: Observation, report: Report) -> Observation {
    round.survey.record(report.slot, report);
    round
}

fn after(now: Duration, round: Observation) -> Option<Action> {
    let mut reconciler = Reconciler::default();
    reconciler.step(&round);
    reconciler.step(&Observation { now, ..round })
}

#[test]
fn wiped_member_is_replaced_only_with_quorum_and_after_its_old_id_is_down() {
    let wiped = |letters| with(cluster(letters, 3), empty(2, 3));
    assert_eq!(after(DOWN_AFTER, wiped("Lvx")), Some(Action::Remove(id(2), RemovalReason::VolumeLost)));
    assert_eq!(after(DOWN_AFTER / 2, wiped("Lvx")), None);
    assert_eq!(after(DOWN_AFTER, wiped("Lvv")), None, "a second process has the same name");
    assert_eq!(after(DOWN_AFTER, wiped("Lxx")), None);
    assert_eq!(after(LEARNER_TIMEOUT, cluster("Lvx", 3)), None, "it is only stopped");
}

#[test]
fn shrinking_removes_unreachable_members_first_and_keeps_needed_voters() {
    let remove = |slot| Some(Action::Remove(id(slot), RemovalReason::Surplus));
    let transfer = Some(Action::TransferLeadership(id(0)));
    let cases = [("Lvvvv", remove(4)), ("Lvvxv", remove(3)), ("Lxvvv", None), ("Lyvvv", None), ("vvvLv", transfer)];
    for (letters, action) in cases {
        assert_eq!(after(DOWN_AFTER, cluster(letters, 3)), action, "{letters}");
    }
}

#[test]
fn leader_with_a_smaller_size_adds_a_member_and_keeps_it() {
    let add = Action::AddLearner { slot: 3, id: NEW_ID };
    assert_eq!(after(DOWN_AFTER, with(cluster("Lvv", 3), empty(3, 5))), Some(add));
    assert_eq!(after(DOWN_AFTER, with(cluster("Lvv", 5), empty(3, 3))), None);
    let newer = cluster("Lvvv", 5).survey.get(3).unwrap().clone();
    assert_eq!(after(DOWN_AFTER, with(cluster("Lvvv", 3), newer)), None);
}

#[test]
fn next_removal_waits_until_all_voters_have_applied_the_last() {
    let lagging = cluster("Lvvvv", 3).survey.get(1).unwrap().clone();
    assert_eq!(after(DOWN_AFTER, with(cluster("Lvvv", 3), lagging)), None);
}

#[test]
fn learner_is_promoted_when_caught_up_and_evicted_when_it_blocks_another() {
    assert_eq!(after(DOWN_AFTER, cluster("Lvl", 3)), Some(Action::Promote(id(2))));
    assert_eq!(after(DOWN_AFTER, Observation { persisted: Index(11), ..cluster("Lvl", 3) }), None);
    assert_eq!(after(LEARNER_TIMEOUT, cluster("Lvy", 5)), None);
    let evict = Action::Remove(id(2), RemovalReason::LearnerUnreachable);
    assert_eq!(after(LEARNER_TIMEOUT, with(cluster("Lvy", 5), empty(3, 5))), Some(evict));
}

#[test]
fn bootstrap_needs_the_same_roster_from_all_and_no_trace_of_a_cluster() {
    let roster: Vec<_> = (0..3).map(id).collect();
    let ready = |slot| Report {
        slot,
        id: id(slot),
        size: 3,
        fence: Record::default(),
        state: State::Empty { roster: roster.clone(), has_snapshot: false },
    };
    let run = |others: &[Report], archive| {
        let mut survey = Survey::default();
        [ready(0), ready(1)].iter().chain(others).for_each(|report| survey.record(report.slot, report.clone()));
        decide(&ready(0), &survey, archive)
    };
    let (none, wait) = (ArchiveState::Empty, Admission::Wait);
    assert_eq!(run(&[ready(2)], none), Admission::Bootstrap(roster.clone()));
    assert_eq!(run(&[Report { id: id(2), ..empty(2, 3) }], none), Admission::Propose(roster.clone()));
    assert_eq!(run(&[], none), wait(WaitReason::Unreachable(2)));
    assert_eq!(run(&[empty(2, 5)], none), wait(WaitReason::SizeMismatch(2)));
    assert_eq!(run(&[ready(2), Report { state: State::Retired, ..ready(4) }], none), wait(WaitReason::NoQuorum(4)));
    assert_eq!(run(&[ready(2)], ArchiveState::HasBackup), wait(WaitReason::BackupExists));
    assert_eq!(run(&[ready(2)], ArchiveState::Unreadable), wait(WaitReason::ArchiveUnreadable));
}

#[test]
fn running_member_is_a_sign_of_a_cluster_unless_it_is_unused_and_leaderless() {
    let first = cluster("Lvv", 3).survey.get(0).unwrap().clone();
    let signs = [(None, true), (Some(id(0)), true), (None, false)].map(|(leader, is_unused)| {
        let view = ClusterView { leader, is_unused, is_initial: true, ..first.view().unwrap().clone() };
        let mut survey = Survey::default();
        survey.record(0, Report { state: State::Running(view), ..first.clone() });
        assert!(matches!(decide(&empty(1, 3), &survey, ArchiveState::Empty), Admission::Wait(_)));
        survey.has_sign_of_cluster()
    });
    assert_eq!(signs, [false, true, true]);
}

#[test]
fn surplus_member_that_is_still_starting_prevents_a_bootstrap() {
    let mut survey = Survey::default();
    survey.record(0, empty(0, 1));
    survey.undecided = Some(2);
    assert_eq!(decide(&empty(0, 1), &survey, ArchiveState::Empty), Admission::Wait(WaitReason::Unreachable(2)));
}

#[test]
fn member_that_fences_the_cluster_does_not_take_the_place_of_a_learner() {
    let round = with(
        with(cluster("L", 3), Report { fence: Record { generation: 1, ticket: None }, ..empty(1, 3) }),
        empty(2, 3),
    );
    assert_eq!(after(DOWN_AFTER, round), Some(Action::AddLearner { slot: 2, id: NEW_ID }));
}
