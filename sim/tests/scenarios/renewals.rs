//! A lease that its client renews must survive. `RENEWAL_SEEDS=FIRST-LAST` selects the drawn scenarios.

use detcd_sim::cluster::renewals::{Disruption, Scenario};
use detcd_sim::record::TraceOutput;

const BASE: Scenario = Scenario {
    seed: 1,
    members: 3,
    streams: 1,
    leases_per_stream: 3_000,
    ttl: 15,
    round_trip_millis: 1,
    sync_millis: 10,
    drift_per_mille: 0,
    disruption: Disruption::None,
};

fn assert_pass(scenarios: impl IntoIterator<Item = Scenario>) {
    let failure = |scenario: Scenario| Some(format!("{scenario:?}: {}\n", scenario.run(TraceOutput::Discard).err()?));
    let failures: String = scenarios.into_iter().filter_map(failure).collect();
    assert!(failures.is_empty(), "{failures}");
}

#[test]
fn leases_on_one_stream_survive_graceful_restarts() {
    assert_pass([1, 3].map(|members| Scenario { members, disruption: Disruption::RollingRestart, ..BASE }));
}

#[test]
fn leases_survive_long_round_trips_at_leader_and_followers() {
    let base = Scenario { streams: 3, leases_per_stream: 300, ttl: 10, ..BASE };
    assert_pass([80, 200].map(|round_trip_millis| Scenario { round_trip_millis, ..base }));
}

#[test]
fn short_leases_survive_a_slow_leader_disk() {
    let base = Scenario { streams: 6, leases_per_stream: 1, ttl: 5, ..BASE };
    assert_pass([Scenario { disruption: Disruption::SlowLeader(900), ..base }]);
}

#[test]
fn ten_thousand_leases_survive_restarts_and_transfers_and_then_expire_promptly() {
    let base = Scenario { streams: 10, leases_per_stream: 1_000, round_trip_millis: 100, ..BASE };
    assert_pass(
        [Disruption::RollingRestart, Disruption::Transfers(1_000)].map(|disruption| Scenario { disruption, ..base }),
    );
}

/// Each term ended before a follower's second attempt could clear the checkpoints.
#[test]
fn leases_survive_terms_of_a_few_round_trips() {
    let base = Scenario { seed: 29, streams: 50, leases_per_stream: 20, sync_millis: 0, drift_per_mille: 200, ..BASE };
    assert_pass([Scenario { round_trip_millis: 200, disruption: Disruption::Transfers(300), ..base }]);
}

#[test]
fn isolated_leader_acknowledges_no_renewal_whatever_its_clock() {
    let base = Scenario { leases_per_stream: 10, drift_per_mille: 200, disruption: Disruption::IsolateLeader, ..BASE };
    assert_pass((1..=4).map(|seed| Scenario { seed, ..base }));
}

#[test]
fn renewal_from_etcd_waits_for_no_quorum_while_leadership_is_confirmed() {
    let base = Scenario { leases_per_stream: 10, disruption: Disruption::EtcdFollower, ..BASE };
    assert_pass([1, 100].map(|round_trip_millis| Scenario { round_trip_millis, ..base }));
}

#[test]
fn renewal_from_an_earlier_detcd_reuses_a_confirmation_only_within_the_window() {
    let base = Scenario { leases_per_stream: 10, disruption: Disruption::EarlierFollower, ..BASE };
    assert_pass([1, 20, 100].map(|round_trip_millis| Scenario { round_trip_millis, ..base }));
}

/// Random runs rarely show etcd's issue 15247, because the next leader's extension usually covers the false renewal.
#[cfg(mutants)]
#[test]
fn renewal_without_a_quorum_is_detected() {
    let mutant = detcd_sim::mutants::Mutant::Core(detcd_core::mutants::Mutant::RenewedUnproved);
    for disruption in [Disruption::IsolateLeader, Disruption::EtcdFollower, Disruption::EarlierFollower] {
        let scenario = Scenario { leases_per_stream: 10, disruption, ..BASE };
        let violation = scenario.run_with(Some(mutant), TraceOutput::Discard).unwrap_err();
        assert_eq!(violation.invariant, detcd_sim::check::Invariant::Lease, "{violation:?}");
    }
}

#[test]
fn leases_survive_drawn_scenarios() {
    let seeds = std::env::var("RENEWAL_SEEDS").unwrap_or_else(|_| "1-10".to_owned());
    let range = seeds.split_once('-').and_then(|(first, last)| Some(first.parse().ok()?..=last.parse().ok()?));
    assert_pass(range.expect("RENEWAL_SEEDS must be FIRST-LAST").map(Scenario::draw));
}
