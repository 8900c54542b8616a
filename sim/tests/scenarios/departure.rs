//! Checks that a leader that is stopped or removed transfers leadership, so that no election timeout has to expire.

use std::time::Duration;

use detcd_sim::cluster::departure::{Departure, run_scenario};
use detcd_sim::mutants::Mutant;
use detcd_sim::record::TraceOutput;

/// Half of the shortest election timeout.
const STALL_MAX: Duration = Duration::from_millis(500);

/// `DEPARTURES` is the number of seeds.
fn assert_writes_continue(departure: Departure) {
    let count = std::env::var("DEPARTURES").map_or(60, |count| count.parse().expect("DEPARTURES is a number"));
    let run_seed =
        |seed| (seed, run_scenario(seed, departure, None, TraceOutput::Discard).expect("all invariants hold"));
    let stalls: Vec<(u64, Duration)> = (1..=count).map(run_seed).collect();
    let long_stalls: Vec<_> = stalls.iter().filter(|(_, stall)| STALL_MAX <= *stall).collect();
    assert!(
        long_stalls.is_empty(),
        "writes stalled for too long in {} of {} runs: {long_stalls:?}",
        long_stalls.len(),
        stalls.len()
    );
}

#[test]
fn writes_continue_when_leader_shuts_down() {
    assert_writes_continue(Departure::Stopped);
}

/// Regression test: members that applied the leader's removal before the leader did then ignored its messages. That
/// dropped its final message, which makes another member take over immediately.
#[test]
fn writes_continue_when_leader_is_removed_via_another_member() {
    assert_writes_continue(Departure::Removed);
}

/// Without a fast failover, writes would stall for an election timeout.
fn fails_over_quickly(mutant: Option<Mutant>) -> bool {
    (1..=20).all(|seed| {
        run_scenario(seed, Departure::Killed, mutant, TraceOutput::Discard).expect("all invariants hold")
            < 2 * STALL_MAX
    })
}

#[test]
fn refused_redial_starts_a_fast_failover() {
    assert!(fails_over_quickly(None));
    #[cfg(mutants)]
    assert!(!fails_over_quickly(Some(Mutant::Core(detcd_core::mutants::Mutant::ResetHidesRefusal))));
}
