//! Continuous backup under faults. `BACKUPS=2000 SEED=1` runs a campaign, and a single run prints its trace.

use detcd_sim::cluster::backup::run_scenario;
use detcd_sim::record::TraceOutput;

#[test]
fn backup_keeps_its_history_and_times_under_faults() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().expect("a number"));
    let (first, count) = (setting("SEED", 1), setting("BACKUPS", 40));
    let output = || if count == 1 { TraceOutput::Print } else { TraceOutput::Discard };
    let results: Vec<_> = (first..first + count).map(|seed| (seed, run_scenario(seed, None, output()))).collect();
    let failures: Vec<_> = results.iter().filter(|(_, result)| result.is_err()).collect();
    assert!(failures.is_empty(), "{failures:?}");
    assert!(count < 40 || results.iter().any(|(_, result)| *result == Ok(true)), "nothing expired in any run");
}

#[test]
fn wrong_leader_clock_is_corrected_despite_a_wrong_reading_of_the_storage() {
    run_scenario(74_977_998_621_021, None, TraceOutput::Discard).unwrap();
}

#[cfg(mutants)]
#[test]
fn each_broken_backup_rule_is_detected() {
    use detcd_core::mutants::Mutant::*;
    use detcd_sim::mutants::Mutant::Core;

    for (mutant, finding) in [
        (ExpiryByUploaderClock, "expired early"),
        (ExpiryByStorageClock, "expired early"),
        (BackupTrustsOwnClock, "wrong time"),
        (RevisionTimesNotArchived, "wrong time"),
        (NoUploadAtStop, "lost writes"),
        (EmptyBackupObjectTrusted, "unnoticed damage"),
        (RivalClaimIgnored, "broken fence"),
    ] {
        let run = |seed| run_scenario(seed, Some(Core(mutant)), TraceOutput::Discard);
        let seed = (1..200).find(|seed| run(*seed).is_err_and(|violation| format!("{violation:?}").contains(finding)));
        let seed = seed.unwrap_or_else(|| panic!("{mutant:?} was not detected"));
        run_scenario(seed, None, TraceOutput::Discard).expect("the seed passes without the mutant");
        println!("{mutant:?}: seed {seed}");
    }
}
