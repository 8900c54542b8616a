//! Per-peer traffic counters for metrics.
//!
//! The counters only increase, and outlive connections and membership changes. Only cluster members have counters;
//! traffic from unknown senders is not recorded. No decision depends on these values.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use detcd_core::ids::MemberId;
use detcd_io::stats::{DISK, Histogram, ROUND_TRIP, STORES, add};

/// Size of a stream heartbeat, as etcd counts it.
const HEARTBEAT_BYTES: u64 = 2;

/// The counters of all peers.
#[derive(Debug)]
pub(crate) struct PeerCounters {
    members: Mutex<BTreeMap<MemberId, Arc<PeerTraffic>>>,
    /// Bytes of stream heartbeats received from any peer.
    heartbeats: AtomicU64,
    /// Time to receive a snapshot, from the first byte to the final fsync.
    pub(crate) stored: Histogram,
    /// Time of the final fsync alone.
    pub(crate) synced: Histogram,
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
    pub(crate) shipped: Copies,
    pub(crate) received: Copies,
}

/// Snapshot transfers in one direction.
#[derive(Debug)]
pub(crate) struct Copies {
    begun: AtomicU64,
    failed: AtomicU64,
    /// Durations of successful transfers.
    pub(crate) done: Histogram,
}

impl Default for PeerCounters {
    fn default() -> Self {
        let (stored, synced) = (Histogram::new(STORES), Histogram::new(DISK));
        Self { members: Mutex::default(), heartbeats: AtomicU64::new(0), stored, synced }
    }
}

impl PeerCounters {
    /// The counters of `member`, which must belong to the cluster.
    pub(crate) fn of(&self, member: MemberId) -> Arc<PeerTraffic> {
        let mut members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(members.entry(member).or_default())
    }

    /// Every peer that has ever had counters.
    pub(crate) fn all(&self) -> Vec<(MemberId, Arc<PeerTraffic>)> {
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        members.iter().map(|(member, talk)| (*member, Arc::clone(talk))).collect()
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
            shipped: Copies::default(),
            received: Copies::default(),
        }
    }
}

impl Default for Copies {
    fn default() -> Self {
        Self { begun: AtomicU64::new(0), failed: AtomicU64::new(0), done: Histogram::new(STORES) }
    }
}

impl PeerTraffic {
    /// Records that the peer's first stream opened, or that its last stream closed.
    pub(crate) fn on_active(&self, is_active: bool) {
        add(if is_active { &self.activated } else { &self.deactivated }, 1);
    }

    /// Whether the peer is active, or `None` if it never was.
    pub(crate) fn is_active(&self) -> Option<bool> {
        let ceased = self.deactivations();
        let activated = self.activated.load(Ordering::Relaxed);
        (0 < activated).then_some(ceased < activated)
    }

    pub(crate) fn deactivations(&self) -> u64 {
        self.deactivated.load(Ordering::Relaxed)
    }
}

impl Copies {
    pub(crate) fn begin(&self) {
        add(&self.begun, 1);
    }

    pub(crate) fn fail(&self) {
        add(&self.failed, 1);
    }

    pub(crate) fn failures(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    pub(crate) fn begun(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    pub(crate) fn under_way(&self) -> u64 {
        let ended = self.failures() + self.arrived();
        self.begun().saturating_sub(ended)
    }

    pub(crate) fn arrived(&self) -> u64 {
        self.done.read().count
    }
}
