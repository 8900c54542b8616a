//! A few runs with authentication on, and those that once failed.
#![cfg(madsim)]

use detcd_sim::options::{Kind, Options};
use detcd_sim::record::Lines;
use detcd_sim::run::run;

#[test]
fn users_are_served_by_right_alone() {
    for seed in 1..=3 {
        let verdict = run(&Options::draw(Kind::Users, seed), None, Lines::Forget);
        assert_eq!(verdict.violation, None, "users run {seed}");
        assert!(verdict.operations > 1_000, "users run {seed} did only {} operations", verdict.operations);
    }
}

/// In 6 and 17, who looked at a lease was told of a key that had been hung on it a moment before, and that its user might not read. In 3662 a follower acknowledged entries that a snapshot had replaced meanwhile.
/// In 7361 a client had so many passwords to try that its request was late. In 11221 a lease that was granted right after an election got the extension of older ones.
/// In 13776 a sole voter waited for a second one, and counted as a leader that can commit. In 18839 and 19710 a snapshot replaced a longer log of an older term, and the ledger kept that.
#[test]
fn runs_that_once_failed_keep_every_promise() {
    for seed in [6, 17, 3662, 7361, 11221, 13776, 18839, 19710] {
        let verdict = run(&Options::draw(Kind::Users, seed), None, Lines::Forget);
        assert_eq!(verdict.violation, None, "users run {seed}");
    }
}
