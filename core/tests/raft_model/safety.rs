//! Checks that the invariants hold in every state of these models, and that each model reaches its intended states.

use detcd_core::raft::Change;
use stateright::{Checker, Model};

use super::starts;
use super::world::{
    Bounds, CHANGED, CLIENT_ENTRY, Cluster, INSTALLED, INVARIANTS_HOLD, LATER_LEADER, LEARNED, REJOINED, TRANSFERRED,
    id_of,
};

/// Explores all states of a model. Each property in `reached` must hold in at least one of them.
fn check_model(cluster: Cluster, reached: &[&'static str]) {
    let started = std::time::Instant::now();
    let bounds = cluster.bounds;
    let checker = cluster.checker().threads(2).spawn_bfs().join();
    let (states, depth, time) = (checker.unique_state_count(), checker.max_depth(), started.elapsed());
    eprintln!("{states} states, depth {depth}, {time:.1?}: {bounds:?}");
    assert!(checker.is_done());
    checker.assert_no_discovery(INVARIANTS_HOLD);
    for name in reached {
        checker.assert_any_discovery(name);
    }
}

#[test]
fn section_5_2_one_leader_per_term() {
    let bounds = Bounds { elections: 3, crashes: 1, ..Bounds::default() };
    check_model(starts::empty(3, bounds).only_votes(), &[LATER_LEADER]);
}

#[test]
fn section_5_3_conflicting_logs_converge() {
    let bounds = Bounds { elections: 1, heartbeats: 1, ..Bounds::default() };
    check_model(starts::figure_7(bounds), &[CLIENT_ENTRY]);
    let bounds = Bounds { elections: 1, duplicates: 1, ..Bounds::default() };
    check_model(starts::figure_7(bounds), &[CLIENT_ENTRY]);
}

#[test]
fn section_5_4_1_committed_entries_survive_an_election() {
    let bounds = Bounds { elections: 1, proposals: 1, crashes: 1, ..Bounds::default() };
    check_model(starts::with_leader(3, bounds).without_empty_appends(), &[CLIENT_ENTRY, LATER_LEADER]);
    let bounds = Bounds { elections: 1, proposals: 1, duplicates: 1, ..Bounds::default() };
    check_model(starts::with_leader(3, bounds).without_empty_appends(), &[CLIENT_ENTRY, LATER_LEADER]);
    let bounds = Bounds { elections: 1, proposals: 1, ..Bounds::default() };
    check_model(starts::with_leader(3, bounds), &[CLIENT_ENTRY, LATER_LEADER]);
}

#[test]
fn section_5_4_2_older_terms_commit_with_current_term() {
    let bounds = Bounds { elections: 2, ..Bounds::default() };
    check_model(starts::figure_8(bounds).without_empty_appends(), &[CLIENT_ENTRY, LATER_LEADER]);
}

#[test]
fn fast_failover_is_safe_while_the_leader_is_alive() {
    let one = Bounds { refusals: 1, early_elections: 1, ..Bounds::default() };
    let rivals = Bounds { refusals: 2, early_elections: 2, ..one };
    let cluster = |bounds| starts::with_leader(3, bounds).with_pre_vote().without_empty_appends();
    check_model(cluster(Bounds { proposals: 1, ..one }), &[CLIENT_ENTRY, LATER_LEADER]);
    check_model(cluster(Bounds { reads: 1, ..one }), &[LATER_LEADER]);
    check_model(cluster(rivals).with_partition(0, 2), &[LATER_LEADER]);
}

#[test]
fn member_that_lost_its_log_returns_safely_after_a_barrier() {
    let bounds = Bounds { elections: 1, proposals: 1, log_losses: 1, ..Bounds::default() };
    check_model(starts::with_leader(3, bounds).without_empty_appends(), &[CLIENT_ENTRY, LATER_LEADER, REJOINED]);
}

#[test]
fn commit_learned_outside_raft_is_safe() {
    let bounds = Bounds { elections: 1, learned_commits: 1, ..Bounds::default() };
    check_model(starts::figure_7(bounds).without_empty_appends(), &[CLIENT_ENTRY, LEARNED]);
    let writes = Bounds { proposals: 1, ..bounds };
    check_model(starts::with_leader(3, writes).without_empty_appends(), &[CLIENT_ENTRY, LATER_LEADER, LEARNED]);
    let crashes = Bounds { elections: 2, crashes: 1, ..writes };
    check_model(starts::empty(2, crashes).without_empty_appends(), &[CLIENT_ENTRY, LATER_LEADER, LEARNED]);
    let changes = Bounds { elections: 2, ..bounds };
    check_model(starts::two_changes(changes).with_deferred_apply().without_empty_appends(), &[LATER_LEADER, LEARNED]);
}

#[test]
#[ignore = "larger bounds: make model-large"]
fn commit_learned_outside_raft_is_safe_with_crashes_snapshots_and_changes() {
    let bounds = Bounds { elections: 2, learned_commits: 1, ..Bounds::default() };
    check_model(starts::behind(bounds).without_empty_appends().with_deferred_apply(), &[LEARNED, INSTALLED]);
    check_model(starts::figure_8(bounds).without_empty_appends(), &[LEARNED]);
    let cluster = |bounds| starts::with_leader(3, Bounds { elections: 1, ..bounds }).without_empty_appends();
    let crashes = cluster(Bounds { proposals: 1, crashes: 1, ..bounds });
    check_model(Cluster { applies_before_sync: true, ..crashes }, &[LEARNED]);
    let changes = cluster(Bounds { changes: 1, ..bounds }).with_plan(&[Change::Remove(id_of(2))]);
    check_model(changes.with_pre_vote(), &[LEARNED]);
}

#[test]
fn invariants_hold_for_two_members_with_combined_faults() {
    let bounds = Bounds { elections: 2, proposals: 1, crashes: 2, ..Bounds::default() };
    check_model(starts::empty(2, bounds), &[CLIENT_ENTRY, LATER_LEADER]);
    let bounds = Bounds { elections: 2, proposals: 1, crashes: 1, heartbeats: 1, ..Bounds::default() };
    check_model(starts::empty(2, bounds).without_empty_appends(), &[CLIENT_ENTRY, LATER_LEADER]);
    let bounds = Bounds { elections: 2, proposals: 1, crashes: 1, duplicates: 1, ..Bounds::default() };
    check_model(starts::empty(2, bounds).without_empty_appends(), &[CLIENT_ENTRY, LATER_LEADER]);
}

#[test]
fn invariants_hold_for_one_member_with_combined_faults() {
    let bounds = Bounds { elections: 3, proposals: 3, crashes: 3, reads: 2, ..Bounds::default() };
    check_model(starts::empty(1, bounds), &[CLIENT_ENTRY, LATER_LEADER]);
}

#[test]
fn thesis_section_6_4_reads_are_fresh() {
    let bounds = Bounds { elections: 1, crashes: 1, reads: 1, ..Bounds::default() };
    check_model(starts::with_leader(3, bounds).without_empty_appends(), &[LATER_LEADER]);
    let bounds = Bounds { elections: 1, proposals: 1, reads: 1, ..Bounds::default() };
    check_model(starts::with_leader(3, bounds).without_empty_appends(), &[CLIENT_ENTRY, LATER_LEADER]);
}

#[test]
#[ignore = "larger bounds: make model-large"]
fn reads_are_fresh_with_crashes_and_writes() {
    let bounds = Bounds { elections: 1, proposals: 1, crashes: 1, reads: 1, ..Bounds::default() };
    check_model(starts::with_leader(3, bounds).without_empty_appends(), &[CLIENT_ENTRY, LATER_LEADER]);
}

#[test]
fn thesis_section_9_6_pre_vote_preserves_invariants() {
    let bounds = Bounds { elections: 3, crashes: 1, quorum_checks: 2, ..Bounds::default() };
    check_model(starts::empty(2, bounds).with_pre_vote().without_empty_appends(), &[LATER_LEADER]);
    let bounds = Bounds { elections: 1, quorum_checks: 2, ..Bounds::default() };
    check_model(starts::with_leader(3, bounds).with_pre_vote().without_empty_appends(), &[LATER_LEADER]);
}

#[test]
fn thesis_section_4_1_one_change_at_a_time() {
    let bounds = Bounds { elections: 1, changes: 2, ..Bounds::default() };
    let plan = [Change::Remove(id_of(2)), Change::Remove(id_of(1))];
    let cluster = starts::with_leader(3, bounds).with_plan(&plan).without_empty_appends().with_partition(0, 2);
    check_model(cluster, &[CHANGED, LATER_LEADER]);
    let bounds = Bounds { crashes: 1, ..bounds };
    let cluster = starts::with_leader(3, bounds).with_plan(&plan).without_empty_appends().with_partition(0, 2);
    check_model(cluster, &[CHANGED, LATER_LEADER]);
}

#[test]
fn electable_candidate_is_at_most_one_conf_change_behind() {
    let bounds = Bounds { elections: 2, crashes: 1, ..Bounds::default() };
    check_model(starts::two_changes(bounds).with_deferred_apply().without_empty_appends(), &[LATER_LEADER]);
}

#[test]
fn thesis_section_4_2_1_a_learner_is_promoted() {
    let plan = [Change::AddVoter(id_of(2))];
    let bounds = Bounds { elections: 1, changes: 1, heartbeats: 1, ..Bounds::default() };
    check_model(starts::with_learner(bounds).with_plan(&plan).without_empty_appends(), &[CHANGED, LATER_LEADER]);
    let bounds = Bounds { elections: 1, changes: 1, crashes: 1, ..Bounds::default() };
    check_model(starts::with_learner(bounds).with_plan(&plan).without_empty_appends(), &[CHANGED, LATER_LEADER]);
    let bounds = Bounds { proposals: 1, changes: 1, ..Bounds::default() };
    check_model(starts::with_learner(bounds).with_plan(&plan).without_empty_appends(), &[CHANGED, CLIENT_ENTRY]);
}

#[test]
fn thesis_section_4_2_2_a_leader_removes_itself() {
    let bounds = Bounds { elections: 1, changes: 1, ..Bounds::default() };
    let plan = [Change::Remove(id_of(0))];
    let reached = [CHANGED, TRANSFERRED, LATER_LEADER];
    check_model(starts::with_leader(3, bounds).with_plan(&plan).without_empty_appends(), &reached);
    let bounds = Bounds { elections: 0, crashes: 1, ..bounds };
    check_model(starts::with_leader(3, bounds).with_plan(&plan).without_empty_appends(), &reached);
}

#[test]
#[ignore = "larger bounds: make model-large"]
fn leader_removes_itself_during_crash_and_election() {
    let bounds = Bounds { elections: 1, changes: 1, crashes: 1, ..Bounds::default() };
    let cluster = starts::with_leader(3, bounds).with_plan(&[Change::Remove(id_of(0))]).without_empty_appends();
    check_model(cluster, &[CHANGED, TRANSFERRED, LATER_LEADER]);
}

#[test]
fn thesis_section_3_10_leadership_is_transferred() {
    let bounds = Bounds { proposals: 1, transfers: 1, ..Bounds::default() };
    check_model(starts::with_leader(3, bounds).without_empty_appends(), &[CLIENT_ENTRY, TRANSFERRED, LATER_LEADER]);
    let bounds = Bounds { crashes: 1, ..bounds };
    check_model(starts::with_leader(3, bounds).without_empty_appends(), &[CLIENT_ENTRY, TRANSFERRED, LATER_LEADER]);
}

#[test]
fn section_7_follower_catches_up_with_snapshot() {
    let bounds = Bounds { elections: 1, crashes: 1, ..Bounds::default() };
    check_model(starts::behind(bounds).without_empty_appends(), &[INSTALLED]);
    let bounds = Bounds { elections: 1, heartbeats: 1, snapshot_losses: 1, ..Bounds::default() };
    check_model(starts::behind(bounds).without_empty_appends(), &[INSTALLED]);
    let bounds = Bounds { elections: 2, ..Bounds::default() };
    check_model(starts::behind(bounds).without_empty_appends().with_deferred_apply(), &[INSTALLED, LATER_LEADER]);
}

#[test]
fn member_joins_with_snapshot() {
    let bounds =
        Bounds { elections: 1, crashes: 1, changes: 1, proposals: 1, trims: 1, heartbeats: 1, ..Bounds::default() };
    check_model(starts::joining(bounds).without_empty_appends(), &[CHANGED, INSTALLED, LATER_LEADER]);
}

#[test]
fn entries_applied_before_the_local_sync_are_durable_on_a_quorum() {
    let early = |cluster| Cluster { applies_before_sync: true, ..cluster };
    let bounds = Bounds { elections: 1, proposals: 1, crashes: 1, ..Bounds::default() };
    check_model(early(starts::with_leader(3, bounds).without_empty_appends()), &[CLIENT_ENTRY, LATER_LEADER]);
    let bounds = Bounds { proposals: 1, crashes: 1, heartbeats: 1, ..Bounds::default() };
    check_model(early(starts::with_leader(3, bounds)), &[CLIENT_ENTRY]);
    let bounds = Bounds { changes: 1, crashes: 1, ..Bounds::default() };
    check_model(early(starts::with_leader(3, bounds).with_plan(&[Change::Remove(id_of(2))])), &[CHANGED]);
    let bounds = Bounds { elections: 1, heartbeats: 1, ..Bounds::default() };
    check_model(early(starts::figure_7(bounds)), &[CLIENT_ENTRY]);
}
