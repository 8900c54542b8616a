//! The types that the driver exchanges with the workers that create, send and install snapshots.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use detcd_core::ids::MemberId;
use detcd_core::raft::Message;
use detcd_core::raft::snapshot::Snapshot;
use tokio::sync::oneshot;

use crate::copier::StoreCopy;
use crate::member_state::MemberState;
use crate::peer::{SnapshotBody, SnapshotRefused};

/// A result from a snapshot worker.
#[derive(Debug)]
pub enum SnapshotEvent {
    /// From the snapshot sender: a copy for a follower.
    Created(OutgoingSnapshot),
    /// From the installer: the leader's snapshot is staged.
    Staged(StagedStore),
}

/// A store copy for a follower.
#[derive(Debug)]
pub struct OutgoingSnapshot {
    pub to: MemberId,
    /// `None` if the copy could not be created.
    pub copy: Option<StoreCopy>,
}

/// An incoming snapshot and its Raft message.
#[derive(Debug)]
pub struct ReceivedSnapshot {
    pub from: MemberId,
    pub message: Message,
    /// The snapshot's log position and configuration.
    pub snapshot: Snapshot,
    pub store: SnapshotBody,
    /// The response to the sender.
    pub responder: oneshot::Sender<Result<(), SnapshotRefused>>,
    /// Excludes concurrent installs.
    pub guard: InstallGuard,
}

/// Marks a snapshot install as in progress until it is dropped. At most one exists at a time.
#[derive(Debug)]
pub struct InstallGuard(Arc<MemberState>);

impl InstallGuard {
    /// Sets the install gauge. `None` if an install is already in progress.
    #[must_use]
    pub fn new(state: Arc<MemberState>) -> Option<Self> {
        let is_first = !state.is_installing.swap(true, Ordering::AcqRel);
        is_first.then(|| Self(state))
    }
}

impl Drop for InstallGuard {
    fn drop(&mut self) {
        self.0.is_installing.store(false, Ordering::Release);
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
    fn only_one_install_guard_exists_at_a_time() {
        let state = Arc::new(MemberState::default());
        let acquire = || InstallGuard::new(Arc::clone(&state));
        let first = acquire().expect("no install is in progress");
        for _ in 0..2 {
            assert!(acquire().is_none(), "a failed attempt does not release the guard");
        }
        drop(first);
        assert!(acquire().is_some());
    }
}
