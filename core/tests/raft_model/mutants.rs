//! Tests the model checker itself: each injected bug must be found, as a violation of the expected invariant.

use detcd_core::ids::MemberId;
use detcd_core::raft::{Change, Mutant};
use stateright::{Checker, HasDiscoveries, Model};

use super::invariants::Invariant;
use super::starts;
use super::world::{Bounds, Cluster, INVARIANTS_HOLD};

/// Searches until an invariant is violated, and asserts that it is the expected one.
fn assert_detected(mutant: Mutant, invariant: Invariant, mut cluster: Cluster) {
    cluster.config.mutant = Some(mutant);
    assert_violated(mutant, invariant, cluster);
}

fn assert_violated(mutant: impl std::fmt::Debug, invariant: Invariant, cluster: Cluster) {
    let started = std::time::Instant::now();
    let checker = cluster.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let states = checker.unique_state_count();
    let path =
        checker.discovery(INVARIANTS_HOLD).unwrap_or_else(|| panic!("{mutant:?} is not found in {states} states"));
    let violated = path.last_state().violated;
    let steps = path.into_actions().len();
    eprintln!("{mutant:?}: {violated:?} after {steps} steps, {states} states, {:.1?}", started.elapsed());
    assert_eq!(violated, Some(invariant));
}

#[test]
fn detects_vote_sent_before_durable() {
    let bounds = Bounds { elections: 2, crashes: 1, ..Bounds::default() };
    assert_detected(Mutant::VoteBeforeDurable, Invariant::ElectionSafety, starts::empty(3, bounds).only_votes());
}

#[test]
fn detects_second_vote_in_same_term() {
    let bounds = Bounds { elections: 2, ..Bounds::default() };
    assert_detected(Mutant::VoteTwice, Invariant::ElectionSafety, starts::empty(3, bounds).only_votes());
}

#[test]
fn detects_vote_for_candidate_with_stale_log() {
    let bounds = Bounds { elections: 1, proposals: 1, ..Bounds::default() };
    assert_detected(Mutant::VoteWithoutLogCheck, Invariant::LeaderCompleteness, starts::with_leader(3, bounds));
}

#[test]
fn detects_acknowledgement_sent_before_durable() {
    let bounds = Bounds { proposals: 1, ..Bounds::default() };
    assert_detected(Mutant::AcceptBeforeDurable, Invariant::AcknowledgedIsDurable, starts::with_leader(3, bounds));
}

#[test]
fn detects_leader_replica_counted_before_durable() {
    let bounds = Bounds { proposals: 1, ..Bounds::default() };
    assert_detected(Mutant::OwnMatchAtAppend, Invariant::AppliedIsDurable, starts::with_leader(3, bounds));
    let bounds = Bounds { elections: 1, ..Bounds::default() };
    assert_detected(Mutant::OwnMatchAtAppend, Invariant::AppliedIsDurable, starts::empty(1, bounds));
}

#[test]
fn detects_commit_of_older_term_by_counting() {
    let bounds = Bounds { elections: 2, ..Bounds::default() };
    assert_detected(
        Mutant::CommitOlderTerm,
        Invariant::LeaderCompleteness,
        starts::figure_8(bounds).without_empty_appends(),
    );
}

#[test]
fn detects_append_after_mismatched_entry() {
    let bounds = Bounds { elections: 1, ..Bounds::default() };
    assert_detected(Mutant::AppendWithoutMatch, Invariant::LogMatching, starts::figure_7(bounds));
}

#[test]
fn detects_heartbeat_committing_unmatched_entries() {
    let bounds = Bounds { elections: 1, heartbeats: 1, ..Bounds::default() };
    assert_detected(Mutant::HeartbeatCommitUncapped, Invariant::StateMachineSafety, starts::figure_7(bounds));
}

#[test]
fn detects_read_before_commit_in_current_term() {
    let bounds = Bounds { elections: 1, proposals: 1, reads: 1, ..Bounds::default() };
    assert_detected(Mutant::ReadBeforeOwnCommit, Invariant::FreshReads, starts::with_leader(3, bounds));
}

#[test]
fn detects_read_without_quorum_confirmation() {
    let bounds = Bounds { elections: 1, reads: 1, ..Bounds::default() };
    assert_detected(Mutant::ReadWithoutQuorum, Invariant::FreshReads, starts::with_leader(3, bounds));
}

#[test]
fn detects_read_confirmed_by_stale_response() {
    let bounds = Bounds { elections: 1, reads: 2, ..Bounds::default() };
    assert_detected(
        Mutant::ReadTokenReused,
        Invariant::FreshReads,
        starts::with_leader(3, bounds).without_empty_appends(),
    );
}

#[test]
fn detects_learner_counted_towards_quorum() {
    let bounds = Bounds { proposals: 1, ..Bounds::default() };
    assert_detected(Mutant::LearnerCounts, Invariant::CommittedIsDurable, starts::with_learner(bounds));
}

#[test]
fn detects_concurrent_conf_changes() {
    let bounds = Bounds { elections: 1, proposals: 1, changes: 2, ..Bounds::default() };
    let cluster = starts::with_leader(3, bounds).with_plan(&LEAVE_ONE).without_empty_appends().with_partition(0, 2);
    assert_detected(Mutant::TwoChangesInFlight, Invariant::LeaderCompleteness, cluster);
}

#[test]
fn detects_campaign_with_unapplied_conf_change() {
    let bounds = Bounds { elections: 2, ..Bounds::default() };
    assert_detected(
        Mutant::CampaignBeforeChange,
        Invariant::ElectionSafety,
        starts::two_changes(bounds).with_deferred_apply().only_votes(),
    );
}

#[test]
fn detects_timeout_now_to_lagging_transferee() {
    let bounds = Bounds { proposals: 1, transfers: 1, ..Bounds::default() };
    assert_detected(Mutant::TransferWhileBehind, Invariant::TransfereeIsUpToDate, starts::with_leader(3, bounds));
}

#[test]
fn detects_snapshot_that_skips_configuration() {
    let bounds = Bounds { changes: 1, trims: 1, ..Bounds::default() };
    assert_detected(Mutant::SnapshotWithoutConfiguration, Invariant::SameConfiguration, starts::joining(bounds));
}

#[test]
fn detects_snapshot_acknowledged_before_durable() {
    let bounds = Bounds { elections: 1, ..Bounds::default() };
    assert_detected(Mutant::SnapshotBeforeDurable, Invariant::AcknowledgedIsDurable, starts::behind(bounds));
}

#[test]
fn detects_return_without_a_barrier_after_a_lost_log() {
    let bounds = Bounds { elections: 1, proposals: 1, log_losses: 1, ..Bounds::default() };
    let cluster = Cluster { skips_barrier: true, ..starts::with_leader(3, bounds).without_empty_appends() };
    assert_violated("no barrier", Invariant::CommittedIsDurable, cluster);
}

#[test]
fn detects_early_apply_of_an_uncommitted_entry_or_a_membership_change() {
    let early = |bounds| Cluster { applies_before_sync: true, ..starts::with_leader(3, bounds).with_plan(&LEAVE_ONE) };
    let bounds = Bounds { proposals: 1, ..Bounds::default() };
    assert_detected(Mutant::AppliedBeforeCommit, Invariant::AppliedIsDurable, early(bounds));
    let bounds = Bounds { changes: 1, ..Bounds::default() };
    assert_detected(Mutant::ChangeAppliedBeforeSync, Invariant::AppliedIsDurable, early(bounds));
}

/// Two removals that leave the first of three voters alone.
const LEAVE_ONE: [Change; 2] = [Change::Remove(MemberId(3)), Change::Remove(MemberId(2))];

#[test]
fn detects_stale_read_after_a_fast_failover() {
    let bounds = Bounds { refusals: 1, early_elections: 1, reads: 1, ..Bounds::default() };
    assert_detected(Mutant::ReadWithoutQuorum, Invariant::FreshReads, starts::with_leader(3, bounds).with_pre_vote());
}
