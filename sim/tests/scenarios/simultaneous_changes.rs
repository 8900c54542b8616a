//! Membership changes that are sent together. `CHANGES=2000 SEED=1` runs a campaign, and a single run prints its trace.

use std::cell::Cell;

use detcd_sim::cluster::simultaneous_changes::run_scenario;

#[test]
fn simultaneous_changes_pass_the_quorum_check_one_by_one() {
    let (accepted, not_accepted) = (Cell::new(0), Cell::new(0));
    crate::liveness::run_seeds("CHANGES", 40, |seed, output| {
        let tally = run_scenario(seed, None, output)?;
        accepted.set(accepted.get() + tally.accepted);
        not_accepted.set(not_accepted.get() + tally.not_accepted);
        Ok(())
    });
    println!("{} changes were accepted, and {} were not", accepted.get(), not_accepted.get());
    assert_ne!(accepted.get(), 0);
}

#[cfg(mutants)]
#[test]
fn broken_recheck_of_a_change_is_detected() {
    let mutant = detcd_sim::mutants::Mutant::Io(detcd_io::mutants::Mutant::OutdatedChangeAppended);
    let run = |seed| run_scenario(seed, Some(mutant), detcd_sim::record::TraceOutput::Discard);
    let (seed, violation) = (1..500).find_map(|seed| Some((seed, run(seed).err()?))).expect("the mutant is detected");
    println!("{mutant:?}: seed {seed}: {violation}");
    assert_eq!(violation.invariant, detcd_sim::check::Invariant::Membership);
}
