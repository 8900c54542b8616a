//! Runs a few simulations of each kind and checks that a seed determines its run.

use detcd_sim::record::TraceOutput;
use detcd_sim::run::run;
use detcd_sim::scenario::options::{Kind, Options};

#[test]
fn runs_of_each_kind_satisfy_all_invariants() {
    let runs = [(Kind::Engine, 1), (Kind::Engine, 2), (Kind::Server, 3), (Kind::Server, 4), (Kind::Services, 12)];
    for (kind, seed) in runs {
        let verdict = run(&Options::draw(kind, seed), None, TraceOutput::Discard);
        assert_eq!(verdict.violation, None, "{kind:?} run {seed}");
        assert!(verdict.operations > 5_000, "{kind:?} run {seed} did only {} operations", verdict.operations);
    }
}

#[test]
fn seed_determines_the_run() {
    for kind in Kind::ALL {
        let hashes = [9, 9, 10].map(|seed| run(&Options::draw(kind, seed), None, TraceOutput::Discard).hash);
        assert_eq!(hashes[0], hashes[1], "{kind:?}");
        assert_ne!(hashes[1], hashes[2], "{kind:?}");
    }
}
