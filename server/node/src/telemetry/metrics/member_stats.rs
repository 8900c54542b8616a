//! Metrics from the counters of the member's components: disk, store, driver and requests.

use std::sync::atomic::{AtomicU64, Ordering};

use detcd_io::handle::DriverHandle;
use detcd_io::stats::ops;
use detcd_io::store::backend::Backend;
use detcd_member::compose::DiskStats;
use detcd_services::context::ServerContext;
use detcd_services::stats::counters::ServiceCounters;

use super::families::{Families, MILLISECONDS, SECONDS};

fn load(value: &AtomicU64) -> u64 {
    value.load(Ordering::Relaxed)
}

/// WAL and backend commit metrics.
pub(super) fn add_disk(out: &mut Families, DiskStats { wal, commits, skips_fsync }: &DiskStats) {
    let (name, help) = ("etcd_disk_wal_fsync_duration_seconds", "Latency of WAL fsync calls.");
    out.histogram(name, help, SECONDS, &wal.sync);
    let help = "1 if fsync is disabled by --unsafe-no-fsync, 0 otherwise.";
    out.gauge("etcd_disk_unsafe_no_fsync", help, f64::from(u8::from(*skips_fsync)));
    let (name, help) = ("etcd_disk_wal_write_duration_seconds", "Latency of WAL write calls.");
    out.histogram(name, help, SECONDS, &wal.write);
    let (name, help) = ("etcd_disk_wal_write_bytes_total", "Bytes written to the WAL since startup.");
    out.gauge(name, help, load(&wal.bytes) as f64);
    let (name, help) = ("etcd_disk_backend_commit_duration_seconds", "Latency of backend commits.");
    out.histogram(name, help, SECONDS, &commits.commit);
    let (name, help) = ("etcd_disk_backend_defrag_duration_seconds", "Duration of backend defragmentation.");
    out.histogram(name, help, SECONDS, &commits.defragment);
    let (name, help) = ("etcd_disk_defrag_inflight", "1 while defragmentation is running, 0 otherwise.");
    out.gauge(name, help, load(&commits.defragmenting) as f64);
    let (name, help) = ("etcd_debugging_snap_save_total_duration_seconds", "Total latency of saving a .snap file.");
    out.histogram(name, help, SECONDS, &commits.snap);
    let (name, help) = ("etcd_debugging_snap_save_marshalling_duration_seconds", "Latency of encoding a .snap file.");
    out.histogram(name, help, SECONDS, &commits.snap_encode);
    let (name, help) = ("etcd_snap_fsync_duration_seconds", "Latency of writing and fsyncing a .snap file.");
    out.histogram(name, help, SECONDS, &commits.snap_sync);
}

/// Store contents and operation counts.
pub(super) fn add_store<B: Backend>(out: &mut Families, member: &ServerContext<B>) {
    let state = member.driver().state();
    let help = "1 while the disk is full and writes that add data are rejected, 0 otherwise.";
    out.gauge("etcd_disk_full", help, f64::from(u8::from(state.is_disk_full())));
    let help = "1 while the disk space reserve is exhausted and the member is waiting for space, 0 otherwise.";
    out.gauge("etcd_disk_reserve_exhausted", help, f64::from(u8::from(state.waits_for_space())));
    let store = member.store();
    let help = "Number of open backend transactions, including a commit in progress.";
    out.gauge("etcd_mvcc_db_open_read_transactions", help, store.backend().open_transactions() as f64);
    let membership = store.membership();
    let mut series = out.gauges("etcd_network_known_peers", "1 for each known member, 0 for removed members.");
    let local_id = member.identity().member.to_string();
    let candidate = membership.iter().map(|member| (member.id, 1.0));
    for (id, value) in candidate.chain(membership.removed().map(|id| (id, 0.0))) {
        series.gauge(&[("Local", &local_id), ("Remote", &id.to_string())], value);
    }
    let help = "Current revision of the auth store.";
    out.gauge("etcd_debugging_auth_revision", help, store.auth().revision() as f64);
    let stats = store.stats();
    let debugging = "etcd_debugging_mvcc_";
    out.counter("etcd_mvcc_put_total", "Total number of puts applied.", load(&stats.puts));
    out.counter("etcd_mvcc_delete_total", "Total number of range deletes applied.", load(&stats.deletes));
    out.counter("etcd_mvcc_range_total", "Total number of range reads.", load(&stats.ranges));
    out.counter("etcd_mvcc_txn_total", "Total number of commands with multiple operations.", load(&stats.txns));
    let mut gauge = |name: &str, help: &str, value: f64| out.gauge(&format!("{debugging}{name}"), help, value);
    gauge("keys_total", "Number of live keys.", store.live_keys() as f64);
    gauge("total_put_size_in_bytes", "Key and value bytes put since startup.", load(&stats.put_bytes) as f64);
    gauge("current_revision", "Current revision of the store.", store.current() as f64);
    gauge("compact_revision", "Revision of the last compaction, or -1 if there was none.", store.compacted() as f64);
    let sweeps = &stats.sweeps;
    let help = "Unix time at which the last compaction finished deleting rows.";
    gauge("db_compaction_last", help, load(&sweeps.last_seconds) as f64);
    let help = "Total number of rows deleted by compaction.";
    out.counter(&format!("{debugging}db_compaction_keys_total"), help, load(&sweeps.rows));
    for (name, help, histogram) in [
        ("db_compaction_pause_duration_milliseconds", "Duration of one compaction batch.", &sweeps.step),
        ("db_compaction_total_duration_milliseconds", "Duration of a compaction, including pauses.", &sweeps.sweep),
        ("index_compaction_pause_duration_milliseconds", "Duration of a key index compaction.", &sweeps.index),
    ] {
        out.histogram(&format!("{debugging}{name}"), help, MILLISECONDS, histogram);
    }
}

/// Late heartbeats, slow ReadIndex requests and snapshot installs.
pub(super) fn add_driver(out: &mut Families, driver: &DriverHandle) {
    let counters = driver.counters();
    let (name, help) = ("etcd_server_heartbeat_send_failures_total", "Total number of heartbeats sent late.");
    out.counter(name, help, load(&counters.late_heartbeats));
    let help = "Total number of ReadIndex requests that timed out, and of responses that arrived too late.";
    out.counter("etcd_server_slow_read_indexes_total", help, load(&counters.slow_reads));
    let (name, help) = ("etcd_server_snapshot_apply_in_progress_total", "1 while a snapshot is being installed.");
    out.gauge(name, help, f64::from(u8::from(driver.state().is_installing())));
}

/// Learner promotions that this member decided.
pub(super) fn add_promotions(out: &mut Families, counts: &ServiceCounters) {
    let (successes, failures) = counts.promotions.read();
    out.counter("etcd_server_learner_promote_successes", "Total number of successful learner promotions.", successes);
    let mut series = out.counters("etcd_server_learner_promote_failures", "Failed learner promotions, by reason.");
    failures.iter().for_each(|(reason, count)| series.count(&[("Reason", reason)], *count));
}

/// Request, apply and maintenance metrics.
pub(super) fn add_requests<B: Backend>(out: &mut Families, member: &ServerContext<B>) {
    let stats = member.store().stats();
    let counts = member.counters();
    let help = "Latency of applying a request.";
    let mut series = out.histograms("etcd_server_apply_duration_seconds", help);
    for (op, outcomes) in ops::NAMES.iter().zip(&stats.applies) {
        series.outcomes(&[("op", op), ("version", "v3")], outcomes);
    }
    let mut series = out.histograms("etcd_server_range_duration_seconds", "Latency of range reads.");
    series.outcomes(&[], &stats.range);
    let help = "Request latency from admission to response.";
    let mut series = out.histograms("etcd_server_request_duration_seconds", help);
    for (op, outcomes) in ops::NAMES.iter().zip(&counts.requests) {
        series.outcomes(&[("type", op)], outcomes);
    }
    series.outcomes(&[("type", "Range")], &counts.ranges);
    series.outcomes(&[("type", "ReadonlyTxn")], &counts.read_txns);
    let (name, help) = ("etcd_server_slow_apply_total", "Total number of slow applies.");
    out.counter(name, help, load(&stats.slow.count));
    let (name, help) = ("etcd_server_quota_backend_bytes", "Backend size in bytes at which writes are rejected.");
    out.gauge(name, help, member.limits().quota_bytes as f64);
    let (name, help) = ("etcd_mvcc_hash_duration_seconds", "Latency of hashing the whole store.");
    out.histogram(name, help, SECONDS, &counts.maintenance.hashes);
    let (name, help) = ("etcd_mvcc_hash_rev_duration_seconds", "Latency of hashing the keys up to a revision.");
    out.histogram(name, help, SECONDS, &counts.maintenance.key_hashes);
    let help = "Time from creating a snapshot for a client until the client has downloaded it.";
    out.histogram("etcd_disk_backend_snapshot_duration_seconds", help, SECONDS, &counts.maintenance.snapshots);
}
