//! Availability under permanent faults. `LIVENESS=3000 SEED=1` runs a campaign, and a single run prints its trace.

use detcd_sim::check::Violation;
use detcd_sim::cluster::liveness::run_scenario;
use detcd_sim::record::TraceOutput;

#[test]
fn sick_minority_does_not_show_at_the_clients() {
    run_seeds("LIVENESS", 40, |seed, output| run_scenario(seed, None, output));
}

/// `variable` overrides the number of seeds.
#[expect(clippy::print_stdout, reason = "a campaign reports each failure at once")]
pub(crate) fn run_seeds(variable: &str, count: u64, run: impl Fn(u64, TraceOutput) -> Result<(), Violation>) {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().expect("a number"));
    let (first, count) = (setting("SEED", 1), setting(variable, count));
    let output = || if count == 1 { TraceOutput::Print } else { TraceOutput::Discard };
    let failures = (first..first + count).filter_map(|seed| Some((seed, run(seed, output()).err()?)));
    assert_eq!(failures.inspect(|(seed, violation)| println!("seed {seed}: {violation}")).count(), 0);
}

#[test]
fn last_of_all_slow_disks_to_recover_keeps_its_clients() {
    run_scenario(602, None, TraceOutput::Discard).unwrap();
}

#[test]
fn commit_index_that_passes_a_narrow_link_does_not_change_the_cause_to_lag() {
    run_scenario(2589, None, TraceOutput::Discard).unwrap();
}

#[test]
fn watches_leave_promptly_once_a_hung_wal_has_filled_the_window_of_appends() {
    run_scenario(144, None, TraceOutput::Discard).unwrap();
}

#[test]
fn writes_through_a_former_leader_with_a_hung_disk_do_not_wait_for_a_heartbeat() {
    run_scenario(298, None, TraceOutput::Discard).unwrap();
}

#[cfg(mutants)]
#[test]
fn each_broken_availability_rule_is_detected() {
    use detcd_core::mutants::Mutant::*;
    use detcd_io::mutants::Mutant::{ApplyWaitsForSync, StoreAheadOfWal, TimeoutRetryable};
    use detcd_sim::cluster::liveness::describe;
    use detcd_sim::mutants::Mutant::{Core, Io};

    // To save time, each search skips the seeds without the given fault.
    for (mutant, fault, symptom) in [
        (Io(ApplyWaitsForSync), "OnlyEndpointSlow", "p99"),
        (Io(StoreAheadOfWal), "Wal", "ahead of the WAL"),
        (Io(TimeoutRetryable), "", "applied twice"),
        (Core(HungLeaderStays), "(0, Wal(3600000", "a sick member leads"),
        (Core(StuckLeaderStays), "(0, CannotSendLargePackets", "a sick member leads"),
        (Core(SlowWithoutComparison), "AllDisksSlow", "equally slow"),
        (Core(DivertedWithoutQuorum), "QuorumDown", "sent away"),
        (Core(IsolatedMemberKeepsClients), ", Isolated", "the cause of"),
        (Core(SingleEndpointRefused), "OnlyEndpointIsolated", "no attempt is left"),
        (Core(StaleWatchKept), ", Isolated", "a watch lags"),
        (Core(StuckRenewalKept), ", Isolated", "lease"),
    ] {
        let run = |seed| run_scenario(seed, Some(mutant), TraceOutput::Discard);
        let mut seeds = (1..).filter(|seed| describe(*seed).contains(fault)).take(30);
        let seed = seeds.find(|seed| run(*seed).is_err_and(|violation| violation.to_string().contains(symptom)));
        let seed = seed.unwrap_or_else(|| panic!("{mutant:?} was not detected"));
        run_scenario(seed, None, TraceOutput::Discard).expect("the seed passes without the mutant");
        println!("{mutant:?}: seed {seed}");
    }
}
