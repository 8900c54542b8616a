//! Runs a few simulations of each kind and checks that a seed determines its run.

use detcd_sim::record::TraceOutput;
use detcd_sim::run::run;
use detcd_sim::scenario::options::{Kind, Options};
use detcd_sim::scenario::overrides::Overrides;

#[test]
fn runs_of_each_kind_satisfy_all_invariants() {
    let runs = [(Kind::Engine, 1), (Kind::Engine, 2), (Kind::Server, 3), (Kind::Server, 4), (Kind::Services, 12)];
    for (kind, seed) in runs {
        let verdict = run(&Options::draw(kind, seed), None, TraceOutput::Discard);
        assert_eq!(verdict.violation, None, "{kind:?} run {seed}");
        assert!(verdict.operations > 5_000, "{kind:?} run {seed} did only {} operations", verdict.operations);
    }
}

/// Regression seeds. In seed order, they once reported violations in these cases:
///
/// - The store size was a stale measurement when an alarm was raised.
/// - The disk stayed full beyond the end of a pause.
/// - The committer's final message was never read.
/// - Commits blocked until a hundred WAL files had been removed.
#[test]
fn engine_regression_seeds_satisfy_all_invariants() {
    for seed in [500_513, 500_713, 501_808, 1_032] {
        let verdict = run(&Options::draw(Kind::Engine, seed), None, TraceOutput::Discard);
        assert_eq!(verdict.violation, None, "engine run {seed}");
    }
}

/// The overrides disable features that were added to the simulator after this seed was found.
#[test]
fn lease_expiry_waits_for_renewal_on_slow_disk() {
    let overrides = Overrides::parse("rot,retention,crowd,unlawful").expect("the overrides are valid");
    let verdict = run(&overrides.options_for(Kind::Engine, 559_930), None, TraceOutput::Discard);
    assert_eq!(verdict.violation, None);
}

/// Restores runs to their form before lock clients were added.
fn without_locks() -> Overrides {
    Overrides::parse("locks").expect("the override is valid")
}

/// A lease expired while the members were shutting down. The leader had lost quorum by then and could not revoke it.
#[test]
fn lease_need_not_be_revoked_during_cluster_shutdown() {
    let verdict = run(&without_locks().options_for(Kind::Services, 1_797_920_737), None, TraceOutput::Discard);
    assert_eq!(verdict.violation, None);
}

/// A commit started on a slow disk just before the faults were healed, on a store that had recently been full. It took
/// longer than clients were allowed to wait.
#[test]
fn slow_commit_may_outlast_the_fault_phase() {
    let verdict = run(&Options::draw(Kind::Server, 460_266), None, TraceOutput::Discard);
    assert_eq!(verdict.violation, None);
}

/// Each of these runs once ended while its watchers were still reading their backlog, at one message per millisecond.
#[test]
fn networked_watchers_get_time_to_drain_their_backlog() {
    for (kind, seed) in [
        (Kind::Server, 450_169),
        (Kind::Services, 60_028),
        (Kind::Services, 60_115),
        (Kind::Services, 72_191),
        (Kind::Services, 81_067),
    ] {
        let verdict = run(&without_locks().options_for(kind, seed), None, TraceOutput::Discard);
        assert_eq!(verdict.violation, None, "{kind:?} run {seed}");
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
