//! Recoveries from quorum loss. `RECOVERIES=5000 SEED=1` runs a campaign, and a single run prints its trace.

use detcd_sim::cluster::first_start;
use detcd_sim::cluster::forced_cluster::{self, Survivor};
use detcd_sim::cluster::recovery::run_scenario;
use detcd_sim::record::TraceOutput;

#[test]
fn recovery_loses_no_readable_write_and_starts_no_second_cluster() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().expect("a number"));
    let (first, count) = (setting("SEED", 1), setting("RECOVERIES", 60));
    let output = || if count == 1 { TraceOutput::Print } else { TraceOutput::Discard };
    let results: Vec<_> = (first..first + count).map(|seed| (seed, run_scenario(seed, None, output()))).collect();
    let failures: Vec<_> = results.iter().filter(|(_, result)| result.is_err()).collect();
    assert!(failures.is_empty(), "{failures:?}");
    assert!(count < 60 || results.iter().any(|(_, result)| *result != Ok(0)), "no run had an unreadable write");
}

#[cfg(mutants)]
#[test]
fn each_broken_recovery_rule_is_detected() {
    use detcd_core::mutants::Mutant::*;
    use detcd_sim::check::Invariant::{Durability, Membership};
    use detcd_sim::mutants::Mutant::{Core, Io};

    for (mutant, invariant) in [
        (Io(detcd_io::mutants::Mutant::SetAsideDataDeleted), Durability),
        (Core(ForcedWithAnyTicket), Membership),
        (Core(FenceEndsWithForcing), Membership),
        (Core(ForcedBesideOldMembers), Membership),
        (Core(LeaderlessClusterForgotten), Membership),
        (Core(RankedByIndex), Durability),
        (Core(WorseSurvivorForced), Durability),
    ] {
        let run = |seed| run_scenario(seed, Some(mutant), TraceOutput::Discard);
        let seed = (1..1000).find(|seed| run(*seed).is_err_and(|violation| violation.invariant == invariant));
        let seed = seed.unwrap_or_else(|| panic!("{mutant:?} was not detected"));
        run_scenario(seed, None, TraceOutput::Discard).expect("the seed passes without the mutant");
        println!("{mutant:?}: seed {seed}");
    }
}

/// `FORCINGS=2000 SEED=1` runs a campaign, and a single run prints its trace.
#[test]
fn forced_static_cluster_never_mixes_histories() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().expect("a number"));
    let (first, count) = (setting("SEED", 1), setting("FORCINGS", 40));
    let output = || if count == 1 { TraceOutput::Print } else { TraceOutput::Discard };
    let run = |seed| (seed, forced_cluster::run_scenario(seed, None, output()));
    let results: Vec<_> = (first..first + count).map(run).collect();
    let failures: Vec<_> = results.iter().filter(|(_, result)| result.is_err()).collect();
    assert!(failures.is_empty(), "{failures:?}");
    let repairs = results.iter().filter(|(_, result)| *result == Ok(true)).count();
    println!("{repairs} of {count} runs took a peer's store");
    assert!(count < 40 || count <= 3 * repairs as u64, "too few runs took a peer's store");
}

#[test]
fn member_that_loses_power_during_its_first_start_still_votes() {
    for seed in 1..=10 {
        assert_eq!(first_start::run_scenario(seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn forced_survivor_ignores_the_old_members_while_it_replays_its_wal() {
    for seed in 1..=5 {
        assert_eq!(forced_cluster::replay_beside_old_cluster(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn forced_survivor_takes_nothing_from_a_leader_that_joined_the_old_cluster() {
    for seed in 1..=3 {
        for size in [Survivor::Alone, Survivor::WithNewMember, Survivor::ForcedByEtcd] {
            assert_eq!(forced_cluster::meet_unknown_leader(seed, size, None), Ok(()), "seed {seed}, {size:?}");
        }
    }
}

#[cfg(mutants)]
#[test]
fn each_way_to_mix_histories_is_detected() {
    use detcd_io::mutants::Mutant::*;
    use detcd_sim::check::Invariant::Consensus;
    use detcd_sim::mutants::Mutant::Io;

    for mutant in [RepairFromAnyHistory, UnknownLeaderFollowed, SnapshotFromAnyHistory, ForcedOutForgottenInReplay] {
        let run = |seed, injected| match mutant {
            UnknownLeaderFollowed => forced_cluster::meet_unknown_leader(seed, Survivor::WithNewMember, injected),
            SnapshotFromAnyHistory => forced_cluster::meet_unknown_leader(seed, Survivor::ForcedByEtcd, injected),
            ForcedOutForgottenInReplay => forced_cluster::replay_beside_old_cluster(seed, injected),
            _ => forced_cluster::run_scenario(seed, injected, TraceOutput::Discard).map(drop),
        };
        let detect =
            |seed| Some((seed, run(seed, Some(Io(mutant))).err().filter(|error| error.invariant == Consensus)?));
        let (seed, violation) = (1..50).find_map(detect).unwrap_or_else(|| panic!("{mutant:?} was not detected"));
        run(seed, None).expect("the seed passes without the mutant");
        println!("{mutant:?}: seed {seed}: {}", violation.message);
    }
}
