//! Peer traffic metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use detcd_core::ids::MemberId;

use super::families::{Families, SECONDS};
use crate::telemetry::peer_counters::{PeerCounters, PeerTraffic, SnapshotTransfers};

/// Selects one of a peer's counters.
type CounterSelector = fn(&PeerTraffic) -> &AtomicU64;
/// Selects a peer's outgoing or incoming snapshot counters.
type SnapshotSelector = fn(&PeerTraffic) -> &SnapshotTransfers;

/// Adds the series of all peers. As in etcd, a series that was never incremented is omitted.
pub(super) fn add(out: &mut Families, local_id: MemberId, counts: &PeerCounters) {
    let peers: Vec<(String, Arc<PeerTraffic>)> =
        counts.all().into_iter().map(|(member, traffic)| (member.to_string(), traffic)).collect();
    let local_id = local_id.to_string();
    add_activity(out, &local_id, &peers);
    let rows: [(&str, &str, &str, CounterSelector); 4] = [
        ("etcd_network_peer_sent_bytes_total", "Total bytes sent to peers.", "To", |traffic| &traffic.sent_bytes),
        ("etcd_network_peer_sent_failures_total", "Total send failures to peers.", "To", |traffic| {
            &traffic.sent_failures
        }),
        (
            "etcd_network_peer_received_bytes_total",
            "Total bytes received from peers. From=0 counts stream heartbeats.",
            "From",
            |traffic| &traffic.received_bytes,
        ),
        ("etcd_network_peer_received_failures_total", "Total receive failures from peers.", "From", |traffic| {
            &traffic.received_failures
        }),
    ];
    for (name, help, label, select) in rows {
        let mut series = out.counters(name, help);
        if name.contains("received_bytes") && 0 < counts.heartbeat_bytes() {
            series.count(&[(label, "0")], counts.heartbeat_bytes());
        }
        for (member, traffic) in &peers {
            let count = select(traffic).load(Ordering::Relaxed);
            if 0 < count {
                series.count(&[(label, member)], count);
            }
        }
    }
    let mut series = out.histograms("etcd_network_peer_round_trip_time_seconds", "Round-trip time of probes to peers.");
    for (member, traffic) in &peers {
        if 0 < traffic.round_trips.read().count {
            series.histogram(&[("To", member)], SECONDS, &traffic.round_trips);
        }
    }
    add_snapshots(out, "send", "sent to", "To", &peers, |traffic| &traffic.snapshots_sent);
    add_snapshots(out, "receive", "received from", "From", &peers, |traffic| &traffic.snapshots_received);
    let (name, help) = ("etcd_snap_db_save_total_duration_seconds", "Latency of saving a received snapshot.");
    out.histogram(name, help, SECONDS, &counts.snapshot_save);
    let (name, help) = ("etcd_snap_db_fsync_duration_seconds", "Latency of a received snapshot's final fsync.");
    out.histogram(name, help, SECONDS, &counts.snapshot_fsync);
}

fn add_activity(out: &mut Families, local_id: &str, peers: &[(String, Arc<PeerTraffic>)]) {
    let mut active = out.gauges("etcd_network_active_peers", "1 while a peer is connected, 0 otherwise.");
    for (member, traffic) in peers {
        if let Some(is_active) = traffic.is_active() {
            active.gauge(&[("Local", local_id), ("Remote", member)], f64::from(u8::from(is_active)));
        }
    }
    let mut disconnects = out.counters("etcd_network_disconnected_peers_total", "Total number of peer disconnections.");
    for (member, traffic) in peers {
        let count = traffic.deactivations();
        if 0 < count {
            disconnects.count(&[("Local", local_id), ("Remote", member)], count);
        }
    }
}

fn add_snapshots(
    out: &mut Families,
    direction: &str,
    verb: &str,
    label: &str,
    peers: &[(String, Arc<PeerTraffic>)],
    select: SnapshotSelector,
) {
    let name = |suffix: &str| format!("etcd_network_snapshot_{direction}_{suffix}");
    let started: Vec<_> = peers.iter().filter(|(_, traffic)| 0 < select(traffic).started()).collect();
    let mut series = out.gauges(&name("inflights_total"), &format!("Snapshots currently being {verb} peers."));
    started.iter().for_each(|(member, traffic)| series.gauge(&[(label, member)], select(traffic).in_flight() as f64));
    let mut series = out.counters(&name("failures"), &format!("Snapshots that failed to be {verb} peers."));
    for (member, traffic) in peers.iter().filter(|(_, traffic)| 0 < select(traffic).failures()) {
        series.count(&[(label, member)], select(traffic).failures());
    }
    let succeeded: Vec<_> = started.iter().filter(|(_, traffic)| 0 < select(traffic).successes()).collect();
    let mut series = out.counters(&name("success"), &format!("Snapshots successfully {verb} peers."));
    succeeded.iter().for_each(|(member, traffic)| series.count(&[(label, member)], select(traffic).successes()));
    let mut series =
        out.histograms(&name("total_duration_seconds"), &format!("Transfer time of snapshots {verb} peers."));
    succeeded
        .iter()
        .for_each(|(member, traffic)| series.histogram(&[(label, member)], SECONDS, &select(traffic).durations));
}
