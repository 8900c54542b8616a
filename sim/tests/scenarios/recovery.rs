//! Recoveries from quorum loss. `RECOVERIES=5000 SEED=1` runs a campaign, and a single run prints its trace.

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
