//! Runs the conditions under which simulations have failed.
//!
//! A pinned seed stops reaching its case when the code changes. Each test therefore names the options that it needs and
//! the marks that it must reach, and runs suitable seeds until one does.

use detcd_io::marks::Mark;
use detcd_sim::record::TraceOutput;
use detcd_sim::run::run;
use detcd_sim::scenario::options::{Kind, Options};

const RUNS_MAX: usize = 30;

fn reach(kind: Kind, marks: &[Mark], is_suitable: fn(&Options) -> bool) {
    for options in (1..100_000).map(|seed| Options::draw(kind, seed)).filter(is_suitable).take(RUNS_MAX) {
        let verdict = run(&options, None, TraceOutput::Discard);
        assert_eq!(verdict.violation, None, "{} seed {}", kind.name(), options.seed);
        if marks.iter().all(|mark| verdict.marks.contains(mark)) {
            return;
        }
    }
    panic!("no run reached {marks:?}");
}

/// Runs one swarm seed, for a case that is too rare to search for. Its trace must have `events`, in order. If a
/// change moves the run away from them, try other values of the override `dice`: it keeps the seed's options.
fn replay(seed: &str, overrides: &str, events: &[&str]) {
    // These cases were found with all policies enabled, and without these loads.
    let overrides = format!("{overrides},policy-mixture,floods,prefix-quotas,memory-limits,balancing");
    replay_kind(Kind::Swarm, seed, &overrides, events);
}

fn replay_kind(kind: Kind, seed: &str, overrides: &str, events: &[&str]) {
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_detcd-sim"))
        .args(["--kind", kind.name(), "--seed", seed, "--count", "1", "--trace", "--overrides", overrides])
        .output()
        .unwrap();
    let trace = String::from_utf8_lossy(&output.stdout);
    let mut lines = trace.lines();
    assert!(output.status.success(), "{:?}", lines.find(|line| line.starts_with("FAILED")));
    for event in events {
        assert!(lines.any(|line| line.contains(event)), "the seed no longer reaches `{event}`");
    }
}

#[test]
fn swarm_reaches_every_kind_of_refusal() {
    reach(Kind::Swarm, &[Mark::RequestShed], |run| run.features.floods && 0 < run.faults.slow.millis);
    reach(Kind::Swarm, &[Mark::ClientDiverted], |run| run.features.balancing_clients && 0 < run.faults.slow.millis);
    reach(Kind::Swarm, &[Mark::PrefixQuotaExceeded], |run| run.features.prefix_quotas);
    reach(Kind::Swarm, &[Mark::RefusedNearMemoryLimit], |run| run.features.memory_limits);
}

#[test]
fn client_fails_over_from_a_learner() {
    reach(Kind::Cluster, &[Mark::LearnerRefusedRequest], |run| 0 < run.cluster.membership_changes.change_millis);
}

#[test]
fn stale_member_without_pre_vote_does_not_block_elections() {
    reach(Kind::Cluster, &[Mark::SnapshotInstalled], |run| {
        !run.cluster.pre_vote && run.cluster.mixed_seed.is_some() && 0 < run.faults.snapshot_crash_per_mille
    });
}

#[test]
fn compaction_in_tiny_batches_may_outlast_a_client_timeout() {
    reach(Kind::Cluster, &[Mark::CompactionFinished], |run| {
        run.member.steps.sweep_rows == 3 && run.load.timeout_millis == 500 && run.compacts()
    });
}

#[test]
fn single_member_applies_a_backlog_of_timed_out_requests() {
    reach(Kind::Cluster, &[Mark::EvictedEntriesReloaded], |run| {
        run.cluster.slot_count() == 1 && run.load.timeout_millis == 500 && 0 < run.faults.slow.millis
    });
}

#[test]
fn leases_expire_during_transfers_to_crashed_members() {
    reach(Kind::Cluster, &[Mark::LeaseExpired, Mark::HeldProposalForwarded], |run| {
        0 < run.load.lease_clients && 0 < run.cluster.move_millis && 0 < run.faults.crash_millis
    });
}

#[test]
fn leases_expire_while_a_voter_installs_a_snapshot() {
    reach(Kind::Users, &[Mark::LeaseExpired, Mark::SnapshotInstalled], |run| {
        0 < run.load.lease_clients && 0 < run.faults.snapshot_crash_per_mille
    });
}

#[test]
fn member_with_a_corrupt_wal_reports_its_removal() {
    reach(Kind::Cluster, &[Mark::RemovalApplied], |run| {
        run.cluster.membership_changes.change_millis == 500 && 0 < run.faults.wal_corruption_per_mille
    });
}

#[test]
fn snapshot_replaces_the_log_of_a_deposed_leader() {
    reach(Kind::Users, &[Mark::SnapshotInstalled], |run| {
        run.member.catch_up_entries == 200
            && 0 < run.cluster.partitions.interval_millis
            && 0 < run.cluster.partitions.at_leader
    });
}

#[test]
fn sole_voter_expires_leases_while_it_gains_a_second() {
    reach(Kind::Users, &[Mark::LeaseExpired, Mark::LearnerRefusedRequest], |run| {
        run.cluster.members == 1 && 0 < run.load.lease_clients && 0 < run.cluster.membership_changes.change_millis
    });
}

#[test]
fn quota_alarm_meets_slow_commits() {
    reach(Kind::Server, &[Mark::QuotaExceeded], |run| {
        0 < run.member.quota_bytes && 0 < run.faults.slow.millis && 0 < run.faults.slow.commit_millis
    });
}

#[test]
fn disk_stays_full_through_pauses() {
    reach(Kind::Engine, &[Mark::WalOutOfSpace], |run| 0 < run.faults.disk_full_millis && 0 < run.faults.pause_millis);
}

#[test]
fn purging_many_wal_segments_does_not_block_commits() {
    reach(Kind::Engine, &[Mark::WalPurged], |run| {
        run.member.segment_bytes == 4 << 10 && run.member.snapshot_entries == 3_000 && 0 < run.faults.disk_millis
    });
}

#[test]
fn lease_expiry_waits_for_renewal_on_slow_disk() {
    reach(Kind::Engine, &[Mark::LeaseExpired, Mark::LeaseCheckpointCleared], |run| {
        0 < run.load.lease_clients && 0 < run.faults.slow.millis && run.faults.slow.call_millis == 1_000
    });
}

#[test]
fn networked_watchers_drain_their_backlog_while_leases_expire() {
    reach(Kind::Services, &[Mark::LeaseExpired], |run| {
        0 < run.load.lease_clients
            && 0 < run.watch.clients
            && 0 < run.watch.pause_per_mille
            && 5_000 <= run.watch.pause_millis
    });
}

#[test]
fn member_restarts_to_repair_its_store_from_a_peer() {
    reach(Kind::Swarm, &[Mark::RestartedForRepair, Mark::RepairedFromPeer], |run| 0 < run.cluster.store_fault_millis);
}

#[test]
fn removed_member_sets_its_data_aside() {
    reach(Kind::Auto, &[Mark::RemovedDataSetAside, Mark::JoinedAutomatically], |run| run.cluster.members == 5);
}

#[test]
fn stalled_streams_time_out_and_are_redialed() {
    reach(Kind::Cluster, &[Mark::StreamReadTimedOut, Mark::StreamBatchLost], |run| {
        !run.cluster.sends_datagrams && 0 < run.cluster.network_faults.messages_per_link_fault
    });
}

#[test]
fn quota_recovery_keeps_recent_history() {
    reach(Kind::Swarm, &[Mark::QuotaRecoveryCompacted], |run| {
        run.recovers_quota() && run.member.retention_seconds == 0
    });
}

/// One member of three loses its machine while another lags. Repair would wait if the third were corrupted too.
#[test]
fn store_faults_spare_the_only_current_copy() {
    let overrides =
        "trouble=20,moves,power-cuts,rot,steps,unlawful,compactions,streams,deletes,watchers,rate=30,dice=11";
    replay("21917355472255", overrides, &[" is lost", "store fault skipped"]);
}

/// One member of three is killed while it replaces its WAL. With another volume lost, it would rightly wait forever.
#[test]
fn volume_losses_spare_the_quorum_that_a_wal_repair_needs() {
    let events = ["m1 rot: ", "open /data/member/wal-corrupt", "m1 crash: Kill", "m2 volume loss skipped"];
    replay("279161088771390", "cuts,power-cuts,watchers,holders,locks,rate=5,dice=3", &events);
}

/// A new member sees the first member's bootstrap, whose only volume is then lost.
#[test]
fn bootstrap_restarts_after_a_scale_up_and_a_lost_volume() {
    let overrides = "cuts,datagrams,clocks,power-cuts,rot,holders,compactions,retention,hashes,streams,rewrites,\
                     transactions,deletes,ranges,value-bytes=16,full-disks,rate=50,trouble=19";
    let wal_created = "rename /data/member/wal.tmp";
    replay(
        "25533699207293",
        overrides,
        &["scale from 3 to 5", wal_created, "m0 replaced", wal_created, "leads in term"],
    );
}

/// The leader's store is corrupt, and its longest-connected peer has just lost power. Leases must still expire.
#[test]
fn halted_leader_does_not_wait_for_a_dead_transferee() {
    let events = ["m0 crash: PowerCut", "member 1 leads", "m1 store fault", "member 2 leads", "m1 news: Restarting"];
    replay("132870949013733", "calm=2,cuts,weather,power-cuts,rot,trouble=12", &events);
}

/// A watcher is canceled before its creation response, and its catch-up fills the stream. The oracles must see its
/// responses, because they explain the latency of the stream's other watchers.
#[test]
fn watcher_canceled_before_its_creation_is_recorded() {
    replay_kind(Kind::Server, "125060063872237", "streams", &["is canceled before its creation response"]);
}
