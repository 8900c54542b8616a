//! Runs a few simulations with authentication enabled, including regression seeds.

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

/// Regression seeds:
///
/// - 6 and 17: a client that queried a lease saw a just-attached key that its user had no permission to read.
/// - 3662: a follower acknowledged entries that a snapshot had since replaced.
/// - 7361: a client had so many passwords to try that its request was late.
/// - 11221: a lease granted right after an election got the extension meant for older leases.
/// - 13776: a sole voter that was waiting for a second one counted as a leader that can commit.
/// - 18839 and 19710: a snapshot replaced a longer log from an older term, but the ledger kept that log.
#[test]
fn auth_regression_seeds_satisfy_all_invariants() {
    for seed in [6, 17, 3662, 7361, 11221, 13776, 18839, 19710] {
        let verdict = run(&Options::draw(Kind::Users, seed), None, TraceOutput::Discard);
        assert_eq!(verdict.violation, None, "users run {seed}");
    }
}
