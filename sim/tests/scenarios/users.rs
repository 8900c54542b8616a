//! Runs a few simulations with authentication enabled.

use detcd_sim::cluster::stale_rights::{Call, Loss, run_scenario};
use detcd_sim::record::TraceOutput;
use detcd_sim::run::run;
use detcd_sim::scenario::options::{Kind, Options};

#[test]
fn users_are_served_only_with_permission() {
    for seed in 1..=3 {
        let verdict = run(&Options::draw(Kind::Users, seed), None, TraceOutput::Discard);
        assert_eq!(verdict.violation, None, "users run {seed}");
        assert!(verdict.operations > 1_000, "users run {seed} did only {} operations", verdict.operations);
    }
}

const CHANGES: [Call; 3] = [Call::Compact, Call::RaiseAlarm, Call::RemoveMember];

#[test]
fn lagging_member_denies_a_former_administrator() {
    for call in CHANGES.into_iter().chain([Call::Hash, Call::Snapshot]) {
        for seed in 1..=3 {
            run_scenario(seed, Loss::RoleRevoked, call, None).unwrap();
        }
    }
}

#[test]
fn member_that_has_not_applied_auth_enable_denies_changes_and_snapshots() {
    for call in CHANGES.into_iter().chain([Call::Snapshot]) {
        for seed in 1..=3 {
            run_scenario(seed, Loss::AuthEnabled, call, None).unwrap();
        }
    }
}

#[test]
fn hash_does_not_wait_for_a_quorum_without_authentication() {
    let served = run_scenario(1, Loss::AuthEnabled, Call::Hash, None).expect_err("the member has not caught up");
    assert!(format!("{served:?}").contains("Hash after AuthEnabled: Ok(())"), "{served:?}");
}

#[cfg(mutants)]
#[test]
fn broken_admin_barrier_is_detected() {
    let mutant = Some(detcd_sim::mutants::Mutant::Io(detcd_io::mutants::Mutant::AdminWithoutBarrier));
    for call in CHANGES {
        for loss in [Loss::RoleRevoked, Loss::AuthEnabled] {
            run_scenario(1, loss, call, mutant).expect_err("the mutant is detected");
        }
    }
    run_scenario(1, Loss::RoleRevoked, Call::Hash, mutant).expect_err("the mutant is detected");
}
