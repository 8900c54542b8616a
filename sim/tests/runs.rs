//! Runs a few simulations of each kind and checks that a seed determines its run.
#![cfg(madsim)]

use detcd_sim::options::{Kind, Options};
use detcd_sim::overrides::Overrides;
use detcd_sim::record::Lines;
use detcd_sim::run::run;

#[test]
fn runs_of_each_kind_keep_every_promise() {
    let runs = [(Kind::Engine, 1), (Kind::Engine, 2), (Kind::Server, 3), (Kind::Server, 4), (Kind::Services, 12)];
    for (kind, seed) in runs {
        let verdict = run(&Options::draw(kind, seed), None, Lines::Forget);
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
fn runs_that_once_failed_keep_every_promise() {
    for seed in [500_513, 500_713, 501_808, 1_032] {
        let verdict = run(&Options::draw(Kind::Engine, seed), None, Lines::Forget);
        assert_eq!(verdict.violation, None, "engine run {seed}");
    }
}

/// The overrides disable features that were added to the simulator after this seed was found.
#[test]
fn a_lease_waits_for_its_renewal_under_a_slow_disk() {
    let less = Overrides::parse("rot,retention,crowd,unlawful").expect("these words are known");
    let verdict = run(&less.of(Kind::Engine, 559_930), None, Lines::Forget);
    assert_eq!(verdict.violation, None);
}

/// Restores runs to their form before lock clients were added.
fn without_locks() -> Overrides {
    Overrides::parse("locks").expect("the word is known")
}

/// A lease expired while the members were shutting down. The leader had lost quorum by then and could not revoke it.
#[test]
fn nobody_ends_a_lease_in_a_cluster_that_stops() {
    let verdict = run(&without_locks().of(Kind::Services, 1_797_920_737), None, Lines::Forget);
    assert_eq!(verdict.violation, None);
}

/// A commit started on a slow disk just before the faults were healed, on a store that had recently been full. It took
/// longer than clients were allowed to wait.
#[test]
fn a_slow_commit_may_outlast_the_trouble() {
    let verdict = run(&Options::draw(Kind::Server, 460_266), None, Lines::Forget);
    assert_eq!(verdict.violation, None);
}

/// Each of these runs once ended while its watchers were still reading their backlog, at one message per millisecond.
#[test]
fn watchers_of_whole_servers_get_the_time_that_they_need() {
    for (kind, seed) in [
        (Kind::Server, 450_169),
        (Kind::Services, 60_028),
        (Kind::Services, 60_115),
        (Kind::Services, 72_191),
        (Kind::Services, 81_067),
    ] {
        let verdict = run(&without_locks().of(kind, seed), None, Lines::Forget);
        assert_eq!(verdict.violation, None, "{kind:?} run {seed}");
    }
}

#[test]
fn one_seed_is_one_run() {
    for kind in Kind::ALL {
        let hashes = [9, 9, 10].map(|seed| run(&Options::draw(kind, seed), None, Lines::Forget).hash);
        assert_eq!(hashes[0], hashes[1], "{kind:?}");
        assert_ne!(hashes[1], hashes[2], "{kind:?}");
    }
}
