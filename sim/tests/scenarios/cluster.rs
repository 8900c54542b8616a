//! Runs a few cluster simulations: random runs, corruption detection, prefix quotas and backup.

use detcd_sim::cluster::corrupt_rows::{self, Check};
use detcd_sim::cluster::prefix_quotas;
use detcd_sim::record::{Recorder, Trace, TraceOutput};
use detcd_sim::run::{run, run_into};
use detcd_sim::scenario::options::{Kind, Options};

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

#[test]
fn backup_has_restore_points_that_equal_the_history() {
    // A compaction may then hit a revision that changed one key twice.
    let is_suitable = |run: &Options| run.features.backup && run.compacts() && 0 < run.load.rewrite_per_mille;
    let options = (186..).map(|seed| Options::draw(Kind::Cluster, seed)).find(is_suitable).unwrap();
    let (trace, recorder) = (Trace::new(TraceOutput::Discard), Recorder::default());
    assert_eq!(run_into(&options, None, &trace, &recorder).violation, None);
    let points = recorder.history().restore_points;
    assert!(10 < points, "only {points} restore points");
}

/// `WRITE_FREE=1000` runs more seeds.
#[test]
fn entries_that_write_nothing_lead_to_log_snapshots() {
    let count = std::env::var("WRITE_FREE").map_or(20, |count| count.parse().expect("WRITE_FREE is a number"));
    for seed in 1..=count {
        assert_eq!(detcd_sim::cluster::write_free::run_scenario(seed), Ok(()), "seed {seed}");
    }
}
