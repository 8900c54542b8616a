//! The types that the driver exchanges with the workers that create, send and install snapshots.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use detcd_core::ids::MemberId;
use detcd_core::raft::Message;
use detcd_core::raft::snapshot::Snapshot;
use tokio::sync::oneshot;

use crate::copier::StoreCopy;
use crate::gauges::Gauges;
use crate::peer::{SentStore, SnapshotRefused};

/// A result from a snapshot worker.
#[derive(Debug)]
pub enum SnapshotEvent {
    /// From the snapshot sender: a copy for a follower.
    Shipment(OutgoingSnapshot),
    /// From the installer: the leader's snapshot is staged.
    Staged(StagedStore),
}

/// A store copy for a follower.
#[derive(Debug)]
pub struct OutgoingSnapshot {
    pub to: MemberId,
    /// `None` if the copy could not be created.
    pub copied: Option<StoreCopy>,
}

/// An incoming snapshot and its Raft message.
#[derive(Debug)]
pub struct ReceivedSnapshot {
    pub from: MemberId,
    pub message: Message,
    /// The snapshot's log position and configuration.
    pub snapshot: Snapshot,
    pub store: SentStore,
    /// The response to the sender.
    pub answer: oneshot::Sender<Result<(), SnapshotRefused>>,
    /// Excludes concurrent installs.
    pub under_way: InstallGuard,
}

/// Marks a snapshot install as in progress until it is dropped. At most one exists at a time.
#[derive(Debug)]
pub struct InstallGuard(Arc<Gauges>);

impl InstallGuard {
    /// Sets the install gauge. `None` if an install is already in progress.
    #[must_use]
    pub fn new(gauges: Arc<Gauges>) -> Option<Self> {
        let is_first = gauges.counted().installing.compare_exchange(0, 1, Ordering::AcqRel, Ordering::Acquire).is_ok();
        is_first.then(|| Self(gauges))
    }
}

impl Drop for InstallGuard {
    fn drop(&mut self) {
        self.0.counted().installing.store(0, Ordering::Release);
    }
}

/// A snapshot that is ready to replace the current store.
#[derive(Debug)]
pub struct StagedStore {
    pub received: ReceivedSnapshot,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_store_is_taken_over_at_a_time() {
        let gauges = Arc::new(Gauges::default());
        let begin = || InstallGuard::new(Arc::clone(&gauges));
        let first = begin().expect("there is no other");
        for _ in 0..2 {
            assert!(begin().is_none(), "a refusal does not end the first one");
        }
        drop(first);
        assert!(begin().is_some());
    }
}
