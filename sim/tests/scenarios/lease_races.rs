//! No lease ends early, and no list omits a lease silently, at timings that random runs do not reach.

use detcd_sim::cluster::lease_races::{At, Race};

const ANYWHERE: &[At] = &[At::Leader, At::Follower];

fn assert_pass(race: Race, members: &[At]) {
    for seed in 1..=3 {
        for &at in members {
            assert_eq!(race.run(seed, at, None), Ok(()), "{race:?} at the {at:?}, seed {seed}");
        }
    }
}

#[test]
fn lease_lasts_its_ttl_after_a_response_that_waited_for_an_earlier_one() {
    assert_pass(Race::RenewalBehindClear, ANYWHERE);
}

#[test]
fn lease_lasts_its_ttl_after_a_response_that_waited_for_a_quorum() {
    assert_pass(Race::RenewalOnSlowLinks, ANYWHERE);
}

#[test]
fn expiry_spares_a_new_lease_with_the_same_id() {
    assert_pass(Race::ExpiryBehindNewGrant, ANYWHERE);
}

#[test]
fn checkpoint_spares_a_new_lease_with_the_same_id() {
    assert_pass(Race::CheckpointBehindNewGrant, ANYWHERE);
}

#[test]
fn leases_are_checkpointed_only_while_no_member_runs_etcd() {
    assert_pass(Race::CheckpointBesideEtcd, &[At::Follower]);
}

#[test]
fn checkpoints_are_cleared_when_a_member_is_rolled_back_to_etcd() {
    assert_pass(Race::RollbackAfterCheckpoint, ANYWHERE);
}

#[test]
fn list_of_leases_is_current_or_has_a_warning() {
    assert_pass(Race::ListAtStaleMember, ANYWHERE);
}

#[cfg(mutants)]
#[test]
fn lease_races_detect_their_mutants() {
    use detcd_io::mutants::Mutant;

    let cases = [
        (Race::RenewalBehindClear, ANYWHERE, Mutant::QueuedRenewalNotRepeated, "expired early"),
        (Race::RenewalOnSlowLinks, ANYWHERE, Mutant::ConfirmedRenewalNotRepeated, "expired early"),
        (Race::ExpiryBehindNewGrant, ANYWHERE, Mutant::ReusedLeaseIdUnchecked, "expired early"),
        (Race::CheckpointBehindNewGrant, ANYWHERE, Mutant::ReusedLeaseIdUnchecked, "expired early"),
        (Race::CheckpointBesideEtcd, &[At::Follower], Mutant::CheckpointBesideEtcd, "written beside etcd"),
        (Race::RollbackAfterCheckpoint, ANYWHERE, Mutant::CheckpointKeptBesideEtcd, "kept beside etcd"),
        (Race::ListAtStaleMember, &[At::Follower], Mutant::LeaseListWithoutBarrier, "a follower that lags"),
        (Race::ListAtStaleMember, &[At::Leader], Mutant::LeaseListWithoutBarrier, "the minority"),
    ];
    let mut missed = Vec::new();
    for (race, members, mutant, message) in cases {
        for &at in members {
            let result = race.run(1, at, Some(detcd_sim::mutants::Mutant::Io(mutant)));
            if !result.as_ref().is_err_and(|violation| violation.message.contains(message)) {
                missed.push(format!("{mutant:?} in {race:?} at the {at:?}: {result:?}"));
            }
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}
