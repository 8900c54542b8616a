//! What is counted of the talk with each other member, for those who watch.
//!
//! Counts outlive connections and memberships: they only ever grow. Only members are told apart; what strangers say is theirs. Nothing here decides anything.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use detcd_core::ids::MemberId;
use detcd_io::stats::{DISK, Histogram, ROUND_TRIP, STORES, add};

/// Bytes of a sign of life on a stream, as etcd counts it.
const HEARTBEAT_BYTES: u64 = 2;

/// All of them.
#[derive(Debug)]
pub(crate) struct PeerCounters {
    members: Mutex<BTreeMap<MemberId, Arc<PeerTraffic>>>,
    /// Bytes of signs of life on streams, whoever gave them.
    heartbeats: AtomicU64,
    /// Received stores, from the first byte to the last sync.
    pub(crate) stored: Histogram,
    /// The last sync alone.
    pub(crate) synced: Histogram,
}

/// The talk with one member.
#[derive(Debug)]
pub(crate) struct PeerTraffic {
    /// Bytes that left.
    pub(crate) sent_bytes: AtomicU64,
    /// Times that something did not leave.
    pub(crate) sent_failures: AtomicU64,
    /// Bytes that arrived.
    pub(crate) received_bytes: AtomicU64,
    /// Times that what arrived was broken.
    pub(crate) received_failures: AtomicU64,
    /// Times that the member became active, and that it ceased to be.
    activated: AtomicU64,
    deactivated: AtomicU64,
    /// Answers to probes.
    pub(crate) round_trips: Histogram,
    /// Stores on their way to the member.
    pub(crate) shipped: Copies,
    /// Stores on their way from it.
    pub(crate) received: Copies,
}

/// Stores on their way.
#[derive(Debug)]
pub(crate) struct Copies {
    begun: AtomicU64,
    failed: AtomicU64,
    /// Those that came to the end.
    pub(crate) done: Histogram,
}

impl Default for PeerCounters {
    fn default() -> Self {
        let (stored, synced) = (Histogram::new(STORES), Histogram::new(DISK));
        Self { members: Mutex::default(), heartbeats: AtomicU64::new(0), stored, synced }
    }
}

impl PeerCounters {
    /// The talk with this member, which is one of the cluster.
    pub(crate) fn of(&self, member: MemberId) -> Arc<PeerTraffic> {
        let mut members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(members.entry(member).or_default())
    }

    /// Everybody with whom there was a talk.
    pub(crate) fn all(&self) -> Vec<(MemberId, Arc<PeerTraffic>)> {
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        members.iter().map(|(member, talk)| (*member, Arc::clone(talk))).collect()
    }

    /// A sign of life arrived.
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
    /// The first stream of the member is open, or the last one ended.
    pub(crate) fn on_active(&self, is_active: bool) {
        add(if is_active { &self.activated } else { &self.deactivated }, 1);
    }

    /// Whether it is active; `None` if it never was.
    pub(crate) fn is_active(&self) -> Option<bool> {
        let ceased = self.deactivations();
        let activated = self.activated.load(Ordering::Relaxed);
        (0 < activated).then_some(ceased < activated)
    }

    /// How often it ceased to be active.
    pub(crate) fn deactivations(&self) -> u64 {
        self.deactivated.load(Ordering::Relaxed)
    }
}

impl Copies {
    /// One sets out.
    pub(crate) fn begin(&self) {
        add(&self.begun, 1);
    }

    /// It got lost.
    pub(crate) fn fail(&self) {
        add(&self.failed, 1);
    }

    pub(crate) fn failures(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    /// How many set out.
    pub(crate) fn begun(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    /// How many are on their way.
    pub(crate) fn under_way(&self) -> u64 {
        let ended = self.failures() + self.arrived();
        self.begun().saturating_sub(ended)
    }

    /// How many arrived.
    pub(crate) fn arrived(&self) -> u64 {
        self.done.read().count
    }
}
