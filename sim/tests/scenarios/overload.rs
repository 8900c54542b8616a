//! Load beyond the disks' bandwidth. `OVERLOAD=500 SEED=1` runs a campaign, and a single run prints its trace.

use detcd_sim::cluster::overload::{run_abandoned_write, run_lost_write, run_scenario};
use detcd_sim::record::TraceOutput;

#[test]
fn overload_costs_no_lease_leader_or_light_request() {
    crate::liveness::run_seeds("OVERLOAD", 12, |seed, output: TraceOutput| run_scenario(seed, None, output));
}

#[test]
fn load_that_jumps_just_after_all_syncs_slow_down_is_served() {
    run_scenario(145_808_166_699_337, None, TraceOutput::Discard).unwrap();
}

#[test]
fn start_of_an_overload_does_not_inflate_the_base_latency() {
    run_scenario(145_808_166_699_340, None, TraceOutput::Discard).unwrap();
}

#[test]
fn flood_on_a_slow_disk_does_not_pass_for_a_stall() {
    for seed in [58, 83, 153, 178] {
        run_scenario(seed, None, TraceOutput::Discard).unwrap();
    }
}

#[test]
fn abandoned_large_write_does_not_stall_its_member() {
    (1..4).try_for_each(|seed| run_abandoned_write(seed, None)).unwrap();
}

#[test]
fn large_write_that_a_failover_loses_does_not_stall_its_member() {
    (1..4).try_for_each(|seed| run_lost_write(seed, None)).unwrap();
}

#[cfg(mutants)]
#[test]
fn each_broken_shedding_rule_is_detected() {
    use detcd_core::mutants::Mutant::*;

    let mutant = detcd_sim::mutants::Mutant::Core(AbandonedWriteFillsWindow);
    run_abandoned_write(1, Some(mutant)).expect_err("the mutant is detected");
    let mutant = detcd_sim::mutants::Mutant::Core(LostWriteFillsWindow);
    assert!((1..4).any(|seed| run_lost_write(seed, Some(mutant)).is_err()), "{mutant:?} was not detected");
    for mutant in [WindowUnbounded, WindowIgnoresBaseLatency, HeavyClientKeepsTurn] {
        let run = |seed| run_scenario(seed, Some(detcd_sim::mutants::Mutant::Core(mutant)), TraceOutput::Discard);
        let found = (1..30).find_map(|seed| Some((seed, run(seed).err()?)));
        let (seed, violation) = found.unwrap_or_else(|| panic!("{mutant:?} was not detected"));
        run_scenario(seed, None, TraceOutput::Discard).expect("the seed passes without the mutant");
        println!("{mutant:?}: seed {seed}: {violation}");
    }
}
