//! Checks that a leader that is stopped or removed transfers leadership, so that no election timeout has to expire.
#![cfg(madsim)]

use std::time::Duration;

use detcd_sim::cluster::departure::{Departure, play};
use detcd_sim::record::Lines;

/// Half of the shortest election timeout.
const LONGEST: Duration = Duration::from_millis(500);

fn writes_go_on(departure: Departure) {
    let play = |seed| (seed, play(seed, departure, None, Lines::Forget).expect("every promise is kept"));
    let stalls: Vec<(u64, Duration)> = (1..=60).map(play).collect();
    let late: Vec<_> = stalls.iter().filter(|(_, stall)| LONGEST <= *stall).collect();
    assert!(late.is_empty(), "in {} of {} runs nobody could write for long: {late:?}", late.len(), stalls.len());
}

#[test]
fn writes_go_on_when_the_leader_is_told_to_end() {
    writes_go_on(Departure::Stopped);
}

/// Regression test: members that applied the leader's removal before the leader did then ignored its messages. That
/// dropped its final message, which makes another member take over immediately.
#[test]
fn writes_go_on_when_the_leader_is_removed_by_another_member() {
    writes_go_on(Departure::Removed);
}
