//! Scripted repairs.

use detcd_sim::cluster::cut_votes;
use detcd_sim::cluster::lost_wal::{
    damage_each_member, lose_acknowledged_writes, lose_quorum_after_barrier, lose_vote,
};
use detcd_sim::cluster::{corrupt_values, lost_commit, read_errors};
use detcd_sim::machine::{Crash, CrashPoint};

#[test]
fn lost_writes_are_restored_after_a_crash_at_any_point_of_the_wal_repair() {
    let stride = std::env::var("SWEEP_STRIDE").map_or(1, |stride| stride.parse().expect("SWEEP_STRIDE is a number"));
    let calls = lose_acknowledged_writes(None, None).unwrap().calls;
    for point in CrashPoint::around(calls).into_iter().step_by(stride) {
        assert_eq!(lose_acknowledged_writes(None, Some(point)).map(|result| result.crashed), Ok(true), "{point:?}");
    }
}

#[cfg(mutants)]
#[test]
fn wal_repair_without_a_barrier_is_detected() {
    let mutant = detcd_sim::mutants::Mutant::Io(detcd_io::mutants::Mutant::WalRepairWithoutBarrier);
    let violation = lose_acknowledged_writes(Some(mutant), None).unwrap_err();
    assert_eq!(violation.invariant, detcd_sim::check::Invariant::Consensus, "{violation:?}");
}

#[test]
fn copy_of_the_vote_lets_a_member_return_while_its_candidate_is_away() {
    assert_eq!(lose_vote(true), Ok(()));
}

#[test]
fn member_without_a_copy_of_its_vote_waits_for_every_voter() {
    assert_eq!(lose_vote(false), Ok(()));
}

#[test]
fn cluster_returns_after_a_burst_of_read_errors_on_all_members() {
    for crash in [None, Some(Crash::PowerCut)] {
        assert_eq!(read_errors::run_scenario(crash), Ok(()), "{crash:?}");
    }
}

#[test]
fn different_corrupt_values_on_all_members_are_restored() {
    let run = |seed: &u64| corrupt_values::run_scenario(*seed).unwrap_or_else(|error| panic!("seed {seed}: {error:?}"));
    assert!(90 <= (1..=100).filter(run).count());
}

/// `WAL_DAMAGES=2000` runs a longer campaign.
#[test]
fn random_wal_damage_loses_no_write() {
    let goal = std::env::var("WAL_DAMAGES").map_or(50, |count| count.parse().expect("WAL_DAMAGES is a number"));
    let run = |seed| damage_each_member(seed).unwrap_or_else(|error| panic!("seed {seed}: {error:?}"));
    assert!(goal <= (1..=goal / 4).map(run).sum::<u64>());
}

#[test]
fn power_cuts_during_a_vote_lose_no_vote_and_pass_for_no_corruption() {
    let seeds = std::env::var("CUT_VOTES").map_or(20, |count| count.parse().expect("CUT_VOTES is a number"));
    let run = |seed| cut_votes::run_scenario(seed).unwrap_or_else(|error| panic!("seed {seed}: {error:?}"));
    let with_recovered_ballot = (1..=seeds).filter(|seed| run(*seed)).count();
    println!("in {with_recovered_ballot} of {seeds} runs, a watermark was ahead of its WAL");
    assert!(0 < with_recovered_ballot);
}

#[test]
fn wal_repair_needs_no_quorum_after_its_barrier() {
    assert_eq!(lose_quorum_after_barrier(), Ok(()));
}

#[test]
fn repair_does_not_wait_for_a_commit_that_needs_the_corrupt_member() {
    for seed in 1..=20 {
        assert_eq!(lost_commit::run_scenario(seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn deferred_commit_leaves_a_proof_that_the_wal_was_synced() {
    (1..=20).try_for_each(detcd_sim::cluster::light_load::run_scenario).unwrap();
}
