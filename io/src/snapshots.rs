//! Whole stores on their way between members: what the driver and those who make, send and install them hand to each other.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use detcd_core::ids::MemberId;
use detcd_core::raft::Message;
use detcd_core::raft::snapshot::Snapshot;
use tokio::sync::oneshot;

use crate::copier::StoreCopy;
use crate::gauges::Gauges;
use crate::peer::{SentStore, SnapshotRefused};

/// What those who carry whole stores have ready.
#[derive(Debug)]
pub enum SnapshotEvent {
    /// By the snapshot sender, for another member.
    Shipment(OutgoingSnapshot),
    /// By the installer, from another member.
    Staged(StagedStore),
}

/// A copy for a member, or none if it could not be made.
#[derive(Debug)]
pub struct OutgoingSnapshot {
    /// The member.
    pub to: MemberId,
    /// The copy.
    pub copied: Option<StoreCopy>,
}

/// A store that was received, with the message that it came with.
#[derive(Debug)]
pub struct ReceivedSnapshot {
    /// The sender.
    pub from: MemberId,
    /// The message of the snapshot.
    pub message: Message,
    /// Where it stands.
    pub snapshot: Snapshot,
    /// The store.
    pub store: SentStore,
    /// What the sender is told.
    pub answer: oneshot::Sender<Result<(), SnapshotRefused>>,
    /// Keeps others away.
    pub under_way: InstallGuard,
}

/// A store that is being taken over. It is one as long as this is kept, and the only one.
#[derive(Debug)]
pub struct InstallGuard(Arc<Gauges>);

impl InstallGuard {
    /// Counts one in `gauges`, unless there is one already.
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

/// A store that can take the present one's place.
#[derive(Debug)]
pub struct StagedStore {
    /// What it was made of.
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
