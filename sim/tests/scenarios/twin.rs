//! The counterfactual oracle. `make sim-twin` runs a campaign, and docs/internals/twin.md explains its output.

use std::collections::BTreeMap;

use detcd_core::policy::{Policies, Policy};
use detcd_sim::cluster::twin::findings::{Exception, Finding, compare, trace};
use detcd_sim::cluster::twin::situation::{Client, Disks, Fault, Library, Situation, Spell, Work};

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// `TWINS` is the number of seeds. With `CONTROL=1`, both twins run without policies, and every difference is noise.
#[test]
fn drawn_situations_show_no_harm() {
    let (first, count) = (setting("SEED", 1), setting("TWINS", 8));
    let policies = if setting("CONTROL", 0) == 1 { Policies::ALL_DISABLED } else { Policies::ALL_ENABLED };
    let mut summary = BTreeMap::<String, usize>::new();
    let mut failed_seeds = Vec::new();
    for seed in first..first + count {
        let situation = Situation::draw(seed);
        if setting("TRACE", 0) == 1 {
            trace(&situation, policies).unwrap();
        }
        let comparison =
            compare(&situation, policies).unwrap_or_else(|error| panic!("seed {seed}: {error}\n{situation}"));
        *summary.entry("clients".to_owned()).or_default() += situation.clients.len();
        *summary.entry("clients that did better with the policies, in one run".to_owned()).or_default() +=
            comparison.better_off;
        for finding in comparison.findings {
            if let Some(exception) = finding.exception() {
                println!("seed {seed}: EXCEPTION: {finding}");
                *summary.entry(format!("findings of the exception {}", exception.name())).or_default() += 1;
                continue;
            }
            println!("seed {seed}: FINDING: {}", finding.shrink(policies).unwrap());
            failed_seeds.push(seed);
        }
    }
    for (name, count) in summary {
        println!("{count:6} {name}");
    }
    assert!(failed_seeds.is_empty(), "these seeds have findings: {failed_seeds:?}");
}

const GO: Library = Library::Go { attempts: 100 };

const fn client(library: Library, only_endpoint: Option<usize>, work: Work) -> Client {
    Client { library, only_endpoint, deadline_millis: None, work }
}

const fn spell(start_millis: u64, length_millis: u64, fault: Fault) -> Spell {
    Spell { start_millis, length_millis, fault }
}

const fn slow_disk(member: usize, sync_millis: u64) -> Fault {
    Fault::SlowDisks { disks: Disks::Of { member }, sync_millis }
}

const fn slow_disks(sync_millis: u64) -> Fault {
    Fault::SlowDisks { disks: Disks::All, sync_millis }
}

fn three_members(load_millis: u64, spells: &[Spell], clients: &[Client]) -> Situation {
    Situation {
        members: 3,
        load_millis,
        compaction_millis: None,
        has_metronome: true,
        spells: spells.into(),
        clients: clients.into(),
    }
}

#[track_caller]
fn assert_no_harm(situation: &Situation) {
    let findings = compare(situation, Policies::ALL_ENABLED).unwrap().findings;
    let report: Vec<_> = findings.iter().map(ToString::to_string).collect();
    assert!(findings.is_empty(), "{}", report.join("\n"));
}

#[test]
fn light_writes_are_not_held_back_while_a_commit_needs_two_slow_syncs() {
    let spells = [spell(500, 19_500, slow_disk(0, 2_809)), spell(6_550, 13_450, Fault::Stopped { member: 2 })];
    let writer = client(Library::Plain, None, Work::Writes { per_second: 19, value_bytes: 1_685 });
    assert_no_harm(&three_members(20_000, &spells, &[writer]));
}

#[test]
fn quiet_watch_survives_a_hiccup() {
    let watcher = client(GO, Some(1), Work::QuietWatch);
    let hiccup = spell(2_500, 300, slow_disk(1, 2_500));
    assert_no_harm(&Situation { compaction_millis: Some(500), ..three_members(6_000, &[hiccup], &[watcher]) });
}

#[test]
fn quiet_watch_resumes_after_a_stalled_member_has_ended_it() {
    let watcher = client(GO, Some(1), Work::QuietWatch);
    let partition = spell(10_300, 4_000, Fault::Isolated { member: 1 });
    assert_no_harm(&Situation { compaction_millis: Some(5_000), ..three_members(14_500, &[partition], &[watcher]) });
}

#[test]
fn compaction_does_not_overtake_the_watches_that_leave_a_hung_disk_under_load() {
    let mut clients = vec![client(GO, None, Work::QuietWatch); 6];
    clients.push(client(GO, Some(0), Work::Writes { per_second: 800, value_bytes: 100 }));
    let hang = spell(2_000, 6_000, slow_disk(1, 6_000));
    assert_no_harm(&Situation { compaction_millis: Some(300), ..three_members(9_000, &[hang], &clients) });
}

#[test]
fn compaction_does_not_overtake_the_watches_that_leave_a_stalled_member() {
    let watchers = [client(GO, None, Work::QuietWatch); 4];
    for (start_millis, compaction_millis) in [(2_000, 300), (1_500, 2_000)] {
        let partition = spell(start_millis, 5_000, Fault::Isolated { member: 1 });
        let compaction_millis = Some(compaction_millis);
        assert_no_harm(&Situation { compaction_millis, ..three_members(9_000, &[partition], &watchers) });
    }
}

#[test]
fn compaction_does_not_overtake_a_watch_that_returns_to_its_recovered_member() {
    assert_no_harm(&Situation::draw(23_325));
}

/// The first leader has a slow disk, and returns during that election. Its own writes are lost unless it campaigns.
#[test]
fn forwarded_writes_outlast_an_election_of_several_rounds() {
    assert_no_harm(&Situation::draw(20_899));
}

#[test]
fn plain_watch_continues_after_a_partition_of_a_minute() {
    let watcher = client(Library::Plain, Some(1), Work::QuietWatch);
    assert_no_harm(&three_members(63_000, &[spell(1_000, 60_000, Fault::Isolated { member: 1 })], &[watcher]));
}

#[test]
fn retries_of_a_read_outlast_a_partition_of_its_only_endpoint() {
    let reader = client(GO, Some(1), Work::Reads { per_second: 1 });
    assert_no_harm(&three_members(23_000, &[spell(1_000, 20_000, Fault::Isolated { member: 1 })], &[reader]));
}

#[test]
fn refusal_does_not_shorten_the_time_that_three_attempts_can_wait() {
    let import = Work::Import { start_millis: 4_000, puts: 20, value_bytes: 100 };
    let writer = Client { deadline_millis: Some(30_000), ..client(Library::Go { attempts: 3 }, Some(1), import) };
    assert_no_harm(&three_members(20_000, &[spell(500, 19_500, Fault::Isolated { member: 1 })], &[writer]));
}

#[test]
fn last_attempts_of_a_burst_are_not_refused_after_their_pin_has_expired() {
    let import = Work::Import { start_millis: 4_487, puts: 200, value_bytes: 100 };
    let writer = client(Library::Go { attempts: 3 }, Some(0), import);
    assert_no_harm(&three_members(20_000, &[spell(2_600, 17_400, Fault::Isolated { member: 0 })], &[writer]));
}

#[test]
fn leader_stays_while_its_syncs_lengthen_on_disks_without_spare_bandwidth() {
    assert_no_harm(&Situation::draw(31_520));
}

#[test]
fn moved_watch_is_excused_only_for_as_long_as_its_new_member_is_paused() {
    let spells = [spell(500, 5_000, Fault::Isolated { member: 2 }), spell(1_000, 19_000, Fault::Paused { member: 1 })];
    let situation = three_members(20_000, &spells, &[client(GO, None, Work::BusyWatch); 6]);
    let finding = compare(&situation, Policies::ALL_ENABLED).unwrap().findings.remove(0);
    assert_eq!(finding.exception(), Some(Exception::MovedWatchMeetsAPausedMember), "{finding}");
    let mut after_a_short_pause = finding.clone();
    after_a_short_pause.situation.spells.iter_mut().for_each(|spell| spell.length_millis = 5_000);
    assert_eq!(after_a_short_pause.exception(), None);
    let mut after_an_earlier_pause = finding.clone();
    for spell in &mut after_an_earlier_pause.situation.spells {
        spell.start_millis = if matches!(spell.fault, Fault::Paused { .. }) { 0 } else { 2_050 };
    }
    assert_eq!(after_an_earlier_pause.exception(), None);
}

#[test]
fn request_that_runs_out_of_attempts_is_excused_only_if_no_quorum_could_have_served_it() {
    let finding = compare(&Situation::draw(80_364), Policies::ALL_ENABLED).unwrap().findings.remove(0);
    assert_eq!(finding.exception(), Some(Exception::MovedRequestFindsNoQuorum), "{finding}");
    let mut with_a_quorum = finding;
    with_a_quorum.situation.spells.retain(|spell| !matches!(spell.fault, Fault::Killed { .. }));
    assert_eq!(with_a_quorum.exception(), None);
}

#[test]
fn earlier_loss_of_the_quorum_is_excused_only_if_a_member_stops_just_after_the_leader_was_killed() {
    let mut finding = compare(&Situation::draw(83_628), Policies::ALL_ENABLED).unwrap().findings.remove(0);
    assert_eq!(finding.exception(), Some(Exception::StoppingMemberDoesNotLinger), "{finding}");
    for spell in finding.situation.spells.iter_mut().filter(|spell| matches!(spell.fault, Fault::Stopped { .. })) {
        spell.start_millis += 7_000;
    }
    assert_eq!(finding.exception(), None);
}

#[test]
fn failed_import_is_excused_only_if_steady_writers_saturate_the_disks() {
    let mut finding = compare(&Situation::draw(83_750), Policies::ALL_ENABLED).unwrap().findings.remove(0);
    assert_eq!(finding.exception(), Some(Exception::SaturatedMemberIsShared), "{finding}");
    for spell in &mut finding.situation.spells {
        spell.fault = Fault::DiskBandwidth { bytes_per_second: 1_000_000 };
    }
    assert_eq!(finding.exception(), None);
}

/// The import's revisions are compacted while the watcher's only endpoint is down. If the import starts after the
/// election, both twins serve it, and both cancel the watch.
#[test]
fn canceled_watch_is_excused_if_only_fast_failover_has_saved_the_writes_that_it_missed() {
    let situation = |start_millis| {
        let import = client(GO, Some(1), Work::Import { start_millis, puts: 200, value_bytes: 10 });
        let clients = [import, client(GO, Some(0), Work::BusyWatch)];
        let killed = three_members(12_000, &[spell(2_000, 10_000, Fault::Killed { member: 0 })], &clients);
        Situation { compaction_millis: Some(1_000), has_metronome: false, ..killed }
    };
    let findings = compare(&situation(2_010), Policies::ALL_ENABLED).unwrap().findings;
    let exceptions: Vec<_> = findings.iter().map(Finding::exception).collect();
    assert_eq!(exceptions, [Some(Exception::FailoverSavesWrites)], "{findings:?}");
    assert_no_harm(&situation(5_000));
}

/// The compaction at 10 s removes what was written until 5 s. With an earlier kill, both twins have written by then.
#[test]
fn canceled_watch_is_excused_if_only_fast_failover_has_let_the_cluster_write_before_a_compaction() {
    let situation = |start_millis| {
        let kill = spell(start_millis, 12_000 - start_millis, Fault::Killed { member: 0 });
        let killed = three_members(20_000, &[kill], &[client(GO, Some(0), Work::BusyWatch)]);
        Situation { compaction_millis: Some(5_000), ..killed }
    };
    let findings = compare(&Situation::draw(61_443), Policies::ALL_ENABLED).unwrap().findings;
    let exceptions: Vec<_> = findings.iter().map(Finding::exception).collect();
    assert_eq!(exceptions, [Some(Exception::FailoverSavesWrites)], "{findings:?}");
    assert_no_harm(&situation(1_000));
}

#[test]
fn clients_are_not_sent_to_a_member_that_was_paused_before_the_partition() {
    let mut clients = vec![client(GO, None, Work::BusyWatch); 3];
    clients.push(client(GO, None, Work::Reads { per_second: 20 }));
    for isolated in [0, 2] {
        let pause = spell(1_000, 19_000, Fault::Paused { member: 1 });
        let partition = spell(4_000, 4_000, Fault::Isolated { member: isolated });
        assert_no_harm(&three_members(20_000, &[pause, partition], &clients));
    }
    assert_no_harm(&Situation::draw(44_992));
}

#[test]
fn watches_wait_out_a_short_partition_during_which_a_peer_is_paused() {
    let watchers = [client(GO, None, Work::BusyWatch); 6];
    for (isolated, paused) in [(2, 1), (0, 1)] {
        let partition = spell(500, 2_500, Fault::Isolated { member: isolated });
        let pause = spell(1_000, 19_000, Fault::Paused { member: paused });
        assert_no_harm(&three_members(20_000, &[partition, pause], &watchers));
    }
}

#[test]
fn keep_alive_stream_stays_if_its_client_could_give_up_while_it_reopens_it() {
    assert_no_harm(&Situation::draw(2_710));
}

#[test]
fn briefly_isolated_leader_stays_if_a_follower_is_down() {
    let spells =
        [spell(1_050, 10_950, Fault::Killed { member: 1 }), spell(5_350, 1_550, Fault::Isolated { member: 0 })];
    let import = client(GO, None, Work::Import { start_millis: 5_350, puts: 2_803, value_bytes: 10_702 });
    assert_no_harm(&three_members(12_000, &spells, &[Client { deadline_millis: Some(30_000), ..import }]));
}

#[test]
fn keep_alive_that_is_never_reopened_survives_a_short_partition() {
    let holder = client(Library::Plain, Some(1), Work::RenewedLease { ttl_seconds: 10 });
    assert_no_harm(&three_members(20_000, &[spell(2_000, 4_000, Fault::Isolated { member: 1 })], &[holder]));
}

#[test]
fn slow_member_serves_clients_that_rarely_retry() {
    let reader = client(Library::Go { attempts: 3 }, Some(0), Work::Reads { per_second: 10 });
    let lister = client(GO, None, Work::Lists { per_second: 10 });
    assert_no_harm(&three_members(5_000, &[spell(500, 4_500, slow_disk(0, 300))], &[reader, lister]));
}

#[test]
fn client_with_three_attempts_outwaits_a_partition_of_its_only_endpoint() {
    let reader = client(Library::Go { attempts: 3 }, Some(1), Work::Reads { per_second: 10 });
    let with_deadline = Client { deadline_millis: Some(5_000), ..reader };
    let partition = spell(1_500, 4_000, Fault::Isolated { member: 1 });
    assert_no_harm(&three_members(7_000, &[partition], &[reader, with_deadline]));
}

#[test]
fn client_without_retries_is_served_as_a_long_partition_ends() {
    let reader = client(Library::Plain, Some(1), Work::Reads { per_second: 10 });
    assert_no_harm(&three_members(14_000, &[spell(1_000, 12_000, Fault::Isolated { member: 1 })], &[reader]));
}

#[test]
fn slow_leader_stays_if_the_quorum_needs_its_disk() {
    let spells = [spell(500, 11_500, Fault::Isolated { member: 2 }), spell(1_000, 11_000, slow_disk(0, 1_500))];
    let situation = three_members(12_000, &spells, &[client(GO, Some(0), Work::Reads { per_second: 5 })]);
    assert_no_harm(&situation);
}

#[test]
fn slow_leader_causes_no_pause_when_a_follower_fails() {
    let spells = [spell(500, 11_500, slow_disk(0, 608)), spell(3_000, 9_000, Fault::Isolated { member: 2 })];
    assert_no_harm(&three_members(12_000, &spells, &[client(GO, Some(1), Work::Reads { per_second: 39 })]));
}

#[test]
fn leader_of_a_slow_cluster_stays_through_a_short_partition() {
    let spells = [spell(7_400, 22_600, slow_disks(2_492)), spell(8_450, 150, Fault::Isolated { member: 0 })];
    let writer = client(GO, Some(0), Work::Writes { per_second: 43, value_bytes: 17 });
    assert_no_harm(&three_members(30_000, &spells, &[writer]));
}

#[test]
fn leadership_stays_while_the_disks_are_briefly_slow_in_turn() {
    let in_turn = Fault::SlowDisks { disks: Disks::InTurn { turn_millis: 3_000 }, sync_millis: 2_247 };
    let spells = [spell(1_100, 350, slow_disks(941)), spell(900, 5_150, in_turn)];
    let writer = client(GO, Some(1), Work::Writes { per_second: 6, value_bytes: 25 });
    let situation = three_members(12_000, &spells, &[client(GO, Some(0), Work::Reads { per_second: 30 }), writer]);
    assert_no_harm(&situation);
}

#[test]
fn slow_leader_stays_if_electing_a_successor_would_be_slow_too() {
    let spells = [spell(3_200, 16_800, slow_disks(438)), spell(3_600, 9_000, slow_disk(0, 2_886))];
    let lister = client(Library::Plain, Some(1), Work::Lists { per_second: 8 });
    assert_no_harm(&Situation { members: 5, ..three_members(20_000, &spells, &[lister]) });
}

#[test]
fn elections_converge_while_all_syncs_are_slow() {
    for sync_millis in [300, 700, 1_500, 3_000] {
        let spells = [spell(500, 39_500, slow_disks(sync_millis)), spell(2_000, 38_000, Fault::Killed { member: 0 })];
        assert_no_harm(&three_members(40_000, &spells, &[]));
    }
}

#[test]
fn elections_converge_if_the_quorum_needs_a_slow_voter() {
    for sync_millis in [1_000, 3_000] {
        let spells = [spell(500, 39_500, slow_disk(1, sync_millis)), spell(2_000, 38_000, Fault::Killed { member: 0 })];
        assert_no_harm(&three_members(40_000, &spells, &[]));
    }
}

#[test]
fn candidate_does_not_wait_for_a_slow_voter_once_the_killed_leader_is_back() {
    assert_no_harm(&Situation::draw(62_510));
}

#[test]
fn follower_with_a_slow_disk_serves_reads_after_a_failover_under_large_writes() {
    assert_no_harm(&Situation::draw(82_296));
}

#[test]
fn quorum_returns_in_time_if_two_members_restart_on_slow_disks() {
    assert_no_harm(&Situation::draw(40_661));
}

#[test]
fn only_member_returns_in_time_after_a_slow_shutdown() {
    let spells = [spell(5_450, 24_550, slow_disk(0, 1_456)), spell(8_650, 150, Fault::Stopped { member: 0 })];
    assert_no_harm(&Situation { members: 1, ..three_members(30_000, &spells, &[]) });
}

#[test]
fn abandoned_lease_expires_on_time_despite_a_handover() {
    let dead_holder = client(GO, None, Work::AbandonedLease { ttl_seconds: 10 });
    let situation = three_members(10_000, &[spell(3_000, 7_000, slow_disk(0, 7_000))], &[dead_holder]);
    assert_no_harm(&situation);
}

#[test]
fn burst_that_needs_nearly_all_of_its_deadline_is_not_cut() {
    assert_no_harm(&Situation::draw(20_133));
}

#[test]
fn bursts_that_have_ended_do_not_wait_for_the_window() {
    for seed in [20_788, 42_340, 43_556] {
        assert_no_harm(&Situation::draw(seed));
    }
}

#[test]
fn burst_is_not_held_back_while_a_light_round_may_still_prove_to_be_a_slow_sync() {
    for seed in [43_596, 60_571] {
        assert_no_harm(&Situation::draw(seed));
    }
}

#[test]
fn burst_is_not_held_back_by_a_larger_one_that_starts_with_a_slow_sync() {
    assert_no_harm(&Situation::draw(70_048));
}

#[test]
fn steady_large_writes_are_not_shed_when_the_syncs_slow_down_in_two_steps() {
    let spells = [spell(900, 600, slow_disks(50)), spell(1_500, 2_500, slow_disks(300))];
    let writer = client(GO, Some(0), Work::Writes { per_second: 160, value_bytes: 50_000 });
    assert_no_harm(&three_members(4_000, &spells, &[Client { deadline_millis: Some(1_000), ..writer }]));
}

#[test]
fn idle_follower_knows_of_slow_syncs_before_its_first_burst() {
    assert_no_harm(&Situation::draw(80_531));
}

#[test]
fn writes_that_have_waited_for_a_long_election_are_proposed_together() {
    assert_no_harm(&Situation::draw(80_355));
}

#[test]
fn follower_with_a_slow_disk_keeps_up_with_a_burst_of_its_clients() {
    assert_no_harm(&Situation::draw(43_750));
}

#[test]
fn import_is_not_held_back_on_a_disk_that_has_just_slowed_down() {
    let import = client(GO, None, Work::Import { start_millis: 1_100, puts: 600, value_bytes: 50_000 });
    let slowed = three_members(12_000, &[spell(1_000, 11_000, slow_disks(300))], &[import]);
    assert_no_harm(&Situation { members: 1, has_metronome: false, ..slowed });
}

#[test]
fn light_writer_with_a_short_deadline_does_not_wait_for_an_import_on_slow_disks() {
    let in_turn = Fault::SlowDisks { disks: Disks::InTurn { turn_millis: 1_700 }, sync_millis: 204 };
    let spells =
        [spell(3_100, 4_300, in_turn), spell(2_500, 200, slow_disk(2, 2_882)), spell(3_400, 3_250, slow_disk(0, 139))];
    let writer = client(GO, Some(2), Work::Writes { per_second: 28, value_bytes: 3_242 });
    let import = client(GO, None, Work::Import { start_millis: 4_023, puts: 1_909, value_bytes: 2_368 });
    let clients =
        [Client { deadline_millis: Some(1_000), ..writer }, Client { deadline_millis: Some(30_000), ..import }];
    assert_no_harm(&Situation { compaction_millis: Some(1_000), ..three_members(12_000, &spells, &clients) });
}

#[test]
fn large_writes_that_begin_with_the_first_slow_sync_are_not_held_back() {
    let import = client(GO, Some(0), Work::Import { start_millis: 500, puts: 108, value_bytes: 85_186 });
    let import = Client { deadline_millis: Some(1_000), ..import };
    let slowed = three_members(12_000, &[spell(500, 11_500, slow_disks(188))], &[import]);
    assert_no_harm(&Situation { has_metronome: false, ..slowed });
}

#[test]
fn import_is_not_held_back_when_the_round_trips_have_just_become_longer() {
    let import = client(GO, None, Work::Import { start_millis: 4_347, puts: 1_181, value_bytes: 4_813 });
    let links = spell(4_050, 3_950, Fault::Links { round_trip_millis: 179, bytes_per_second: None });
    assert_no_harm(&three_members(8_000, &[links], &[Client { deadline_millis: Some(1_000), ..import }]));
}

/// This is one of the deliberate trades, so it also shows that the oracle finds harm, names its cause and shrinks it.
#[test]
fn go_client_with_one_attempt_suffers_from_diversion_and_the_finding_shrinks() {
    let reader = client(Library::Go { attempts: 1 }, Some(1), Work::Reads { per_second: 10 });
    let situation = three_members(7_000, &[spell(1_000, 5_000, Fault::Isolated { member: 1 })], &[reader]);
    let mut cluttered = situation.clone();
    cluttered.spells.push(spell(100, 200, Fault::Links { round_trip_millis: 10, bytes_per_second: None }));
    cluttered.clients.push(client(GO, None, Work::QuietWatch));
    let finding = compare(&cluttered, Policies::ALL_ENABLED).unwrap().findings.remove(0);
    assert_eq!(finding.causes, [Policy::ClientDiversion], "{finding}");
    let shrunk = finding.shrink(Policies::ALL_ENABLED).unwrap().situation;
    assert_eq!((shrunk.spells, shrunk.clients), (situation.spells, situation.clients));
}

/// Its watch is canceled whenever it has picked the member that is killed, with or without the policies.
#[test]
fn harm_that_the_same_schedules_show_without_policies_is_no_finding() {
    assert_no_harm(&Situation::draw(81_997));
}

/// Fast failover shortens this client's pause.
#[test]
fn client_that_is_better_off_is_counted_and_is_no_finding() {
    let writer = client(GO, Some(1), Work::Writes { per_second: 20, value_bytes: 10 });
    let situation = three_members(4_000, &[spell(1_000, 3_000, Fault::Killed { member: 0 })], &[writer]);
    let comparison = compare(&situation, Policies::ALL_ENABLED).unwrap();
    assert_eq!((comparison.findings.len(), comparison.better_off), (0, 1));
}

/// The writes that a follower forwards to a hung leader are lost, so it must keep them for the next leader.
#[test]
fn follower_loses_fewer_writes_to_a_hung_leader() {
    let writer = client(GO, Some(1), Work::Writes { per_second: 100, value_bytes: 10 });
    for fault in [Fault::Paused { member: 0 }, Fault::Isolated { member: 0 }] {
        let situation = three_members(4_000, &[spell(1_000, 19_000, fault)], std::slice::from_ref(&writer));
        let comparison = compare(&situation, Policies::ALL_ENABLED).unwrap();
        assert_eq!((comparison.findings.len(), comparison.better_off), (0, 1), "{situation}");
        let by_other_policies = compare(&situation, Policies::ALL_ENABLED.without(Policy::FastFailover)).unwrap();
        assert_eq!(by_other_policies.better_off, 0, "{situation}");
    }
}

/// The leader is cut off during a burst, and all syncs then take 2 s. A write that waits for one more round times out.
#[test]
fn writes_that_were_lost_with_the_leadership_hold_no_others_back() {
    assert_no_harm(&Situation::draw(84_906));
}
