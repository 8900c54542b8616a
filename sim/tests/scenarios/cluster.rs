//! Runs a few cluster simulations: fresh seeds, regression seeds and corruption detection.

use detcd_sim::cluster::corrupt_rows::{self, Check};
use detcd_sim::cluster::prefix_quotas;
use detcd_sim::record::{Recorder, Trace, TraceOutput};
use detcd_sim::run::{run, run_into};
use detcd_sim::scenario::options::{Kind, Options};

/// Regression seeds. They once reported violations in these cases:
///
/// - A client that could reach only a learner treated its rejection as a response.
/// - Without pre-vote, a rejoining member delayed elections for longer than requests may wait.
/// - A compaction of three rows per batch, at its configured pace, outlasted the client's timeout.
/// - A single member applied in one batch all the requests that clients with short timeouts had sent while its disk was
///   slow.
/// - A member with a stale log and a short election timeout kept the only electable member from campaigning.
/// - A machine was lost before the other members had applied the preceding removal, which was one failure too many.
/// - A similar loss, visible only in the ledger.
/// - A leader that was transferring leadership to an absent member rejected a lease revocation and retried seconds
///   later.
/// - A new leader could not commit until the other voter had installed a snapshot, which delayed lease expiry by that
///   time.
/// - A removed member correctly reported its removal while its WAL was also corrupt.
#[test]
fn cluster_regression_seeds_satisfy_all_invariants() {
    for seed in [5_061, 1_795_318_447, 26, 100_160, 102_231, 103_059, 108_608, 110_903, 129_465, 1_796_037_105] {
        let verdict = run(&Options::draw(Kind::Cluster, seed), None, TraceOutput::Discard);
        assert_eq!(verdict.violation, None, "cluster run {seed}");
    }
}

#[test]
fn cluster_runs_satisfy_all_invariants() {
    for seed in 1..=4 {
        let verdict = run(&Options::draw(Kind::Cluster, seed), None, TraceOutput::Discard);
        assert_eq!(verdict.violation, None, "cluster run {seed}");
        assert!(verdict.operations > 2_000, "cluster run {seed} did only {} operations", verdict.operations);
    }
}

/// With seed 3, a healthy member is late with its compaction. Set `SEEDS=500` for a longer campaign.
#[test]
fn corruption_check_flags_only_the_member_with_a_corrupt_row() {
    let seeds = std::env::var("SEEDS").map_or(12, |seeds| seeds.parse().expect("SEEDS is a number"));
    for check in [Check::Initial, Check::Periodic, Check::Compactions] {
        let run_seed = |seed| {
            corrupt_rows::run_scenario(seed, check, TraceOutput::Discard)
                .unwrap_or_else(|error| panic!("{check:?}, seed {seed}: {error:?}"))
        };
        let was_leader: Vec<bool> = (1..=seeds).map(run_seed).collect();
        assert!(was_leader.contains(&true) && was_leader.contains(&false), "{check:?}: {was_leader:?}");
    }
}

#[test]
fn prefix_quotas_are_counted_and_enforced_after_faults() {
    for seed in 1..=std::env::var("SEEDS").map_or(12, |seeds| seeds.parse().expect("SEEDS is a number")) {
        assert_eq!(prefix_quotas::run_scenario(seed, TraceOutput::Discard), Ok(()), "seed {seed}");
    }
}

/// This seed compacts at a revision that changed one key twice.
#[test]
fn backup_has_restore_points_that_equal_the_history() {
    let (trace, recorder) = (Trace::new(TraceOutput::Discard), Recorder::default());
    assert_eq!(run_into(&Options::draw(Kind::Cluster, 186), None, &trace, &recorder).violation, None);
    let points = recorder.history().restore_points;
    assert!(10 < points, "only {points} restore points");
}
