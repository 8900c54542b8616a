//! Per-peer traffic counters for metrics.
//!
//! The counters only increase, and outlive connections and membership changes. Only cluster members have counters;
//! traffic from unknown senders is not recorded. No decision depends on these values.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use detcd_core::ids::MemberId;
use detcd_io::stats::{DISK, Histogram, ROUND_TRIP, SNAPSHOT_TRANSFER, add};

/// Size of a stream heartbeat, as etcd counts it.
const HEARTBEAT_BYTES: u64 = 2;

/// The counters of all peers.
#[derive(Debug)]
pub(crate) struct PeerCounters {
    members: Mutex<BTreeMap<MemberId, Arc<PeerTraffic>>>,
    /// Bytes of stream heartbeats received from any peer.
    heartbeats: AtomicU64,
    /// Time to receive a snapshot, from the first byte to the final fsync.
    pub(crate) snapshot_save: Histogram,
    /// Time of the final fsync alone.
    pub(crate) snapshot_fsync: Histogram,
}

/// The counters of one peer.
#[derive(Debug)]
pub(crate) struct PeerTraffic {
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) sent_failures: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    /// Number of malformed frames received.
    pub(crate) received_failures: AtomicU64,
    /// How often the peer became active, and inactive.
    activated: AtomicU64,
    deactivated: AtomicU64,
    /// Round-trip times of probes.
    pub(crate) round_trips: Histogram,
    pub(crate) snapshots_sent: SnapshotTransfers,
    pub(crate) snapshots_received: SnapshotTransfers,
}

/// Snapshot transfers in one direction.
#[derive(Debug)]
pub(crate) struct SnapshotTransfers {
    started: AtomicU64,
    failed: AtomicU64,
    /// Durations of successful transfers.
    pub(crate) durations: Histogram,
}

impl Default for PeerCounters {
    fn default() -> Self {
        let (snapshot_save, snapshot_fsync) = (Histogram::new(SNAPSHOT_TRANSFER), Histogram::new(DISK));
        Self { members: Mutex::default(), heartbeats: AtomicU64::new(0), snapshot_save, snapshot_fsync }
    }
}

impl PeerCounters {
    /// The counters of `member`, which must belong to the cluster.
    pub(crate) fn for_peer(&self, member: MemberId) -> Arc<PeerTraffic> {
        let mut members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(members.entry(member).or_default())
    }

    /// Every peer that has ever had counters.
    pub(crate) fn all(&self) -> Vec<(MemberId, Arc<PeerTraffic>)> {
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        members.iter().map(|(member, traffic)| (*member, Arc::clone(traffic))).collect()
    }

    /// Counts a received stream heartbeat.
    pub(crate) fn on_heartbeat(&self) {
        add(&self.heartbeats, HEARTBEAT_BYTES);
    }

    pub(crate) fn heartbeat_bytes(&self) -> u64 {
        self.heartbeats.load(Ordering::Relaxed)
    }
}

impl Default for PeerTraffic {
    fn default() -> Self {
        let counter = || AtomicU64::new(0);
        Self {
            sent_bytes: counter(),
            sent_failures: counter(),
            received_bytes: counter(),
            received_failures: counter(),
            activated: counter(),
            deactivated: counter(),
            round_trips: Histogram::new(ROUND_TRIP),
            snapshots_sent: SnapshotTransfers::default(),
            snapshots_received: SnapshotTransfers::default(),
        }
    }
}

impl Default for SnapshotTransfers {
    fn default() -> Self {
        Self { started: AtomicU64::new(0), failed: AtomicU64::new(0), durations: Histogram::new(SNAPSHOT_TRANSFER) }
    }
}

impl PeerTraffic {
    /// Records that the peer's first stream opened, or that its last stream closed.
    pub(crate) fn on_active(&self, is_active: bool) {
        add(if is_active { &self.activated } else { &self.deactivated }, 1);
    }

    /// Whether the peer is active, or `None` if it never was.
    pub(crate) fn is_active(&self) -> Option<bool> {
        let deactivated = self.deactivations();
        let activated = self.activated.load(Ordering::Relaxed);
        (0 < activated).then_some(deactivated < activated)
    }

    pub(crate) fn deactivations(&self) -> u64 {
        self.deactivated.load(Ordering::Relaxed)
    }
}

impl SnapshotTransfers {
    pub(crate) fn on_start(&self) {
        add(&self.started, 1);
    }

    pub(crate) fn on_failure(&self) {
        add(&self.failed, 1);
    }

    pub(crate) fn failures(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    pub(crate) fn started(&self) -> u64 {
        self.started.load(Ordering::Relaxed)
    }

    pub(crate) fn in_flight(&self) -> u64 {
        let finished = self.failures() + self.successes();
        self.started().saturating_sub(finished)
    }

    pub(crate) fn successes(&self) -> u64 {
        self.durations.read().count
    }
}
