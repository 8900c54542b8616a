//! Runs a few simulations with authentication enabled.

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
