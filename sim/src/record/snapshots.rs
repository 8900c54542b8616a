//! The snapshots that clients downloaded.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use detcd_proto::etcdserverpb as pb;

/// A completely downloaded snapshot.
#[derive(Clone, Debug)]
pub struct DownloadedSnapshot {
    /// The newest revision known to exist when the snapshot was requested.
    pub min_revision: i64,
    /// The last chunk is the hash.
    pub chunks: Vec<pb::SnapshotResponse>,
}

/// All snapshots downloaded in a run. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct DownloadedSnapshots {
    snapshots: Arc<Mutex<Vec<DownloadedSnapshot>>>,
}

impl DownloadedSnapshots {
    pub fn lock(&self) -> MutexGuard<'_, Vec<DownloadedSnapshot>> {
        self.snapshots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
