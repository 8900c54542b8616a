//! Decides when the Raft log gets a snapshot, after which older WAL segments can be purged.

use std::sync::Arc;

use bytes::Bytes;
use detcd_core::ids::Index;
use detcd_core::membership::{Membership, Version};
use detcd_core::raft::{Configuration, LogPosition};

use super::Durability;
use crate::fault::Fault;
use crate::snap::{self, Snapshot};
use crate::store::backend::Backend;
use crate::store::batch::Applied;
use crate::wal::{self, SnapshotRecord};
use crate::workers::commit::Job;

/// A start reads the WAL from its newest snapshot record, and older segments are purged. Large values therefore force a
/// snapshot after this many bytes for each entry of `--snapshot-count`, but no more often than once per WAL segment.
const SNAPSHOT_BYTES_PER_ENTRY: u64 = 8 << 10;

/// How much is applied between two log snapshots.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotInterval {
    entries: u64,
    /// Of keys and values.
    bytes: u64,
}

impl SnapshotInterval {
    #[must_use]
    pub fn new(entries: u64, segment_bytes: u64) -> Self {
        // A volume that needs smaller segments has no space for more of them.
        let bytes_per_entry = if segment_bytes < wal::SEGMENT_BYTES { 0 } else { SNAPSHOT_BYTES_PER_ENTRY };
        Self { entries, bytes: entries.saturating_mul(bytes_per_entry).max(segment_bytes) }
    }
}

/// The state of periodic Raft log snapshots.
#[derive(Debug)]
pub(super) struct LogSnapshots {
    pub(super) state: LogSnapshotState,
    /// The position at which the store is durable.
    pub(super) durable: Applied,
    /// The index of the last installed snapshot. A second record at this index would invalidate the entries in between.
    pub(super) installed: Index,
    /// The cluster version at the last check.
    pub(super) cluster_version: Option<Version>,
    /// Forces a snapshot once the store is durable at this index, regardless of the number of entries since the last
    /// one.
    pub(super) force_at: Option<Index>,
    /// Bytes of keys and values that were sealed since the last snapshot.
    pub(super) row_bytes: u64,
    /// The last membership and its JSON. It rarely changes between snapshots.
    pub(super) cached_json: Option<(Arc<Membership>, Bytes)>,
}

/// The progress of the current log snapshot.
#[derive(Debug)]
pub(super) enum LogSnapshotState {
    /// None is in progress. Holds the index of the last durable snapshot record, or of the last one that failed on a
    /// full disk.
    Idle(Index),
    /// The `.snap` file is being written.
    Saving(SnapshotRecord),
    /// The snapshot record is being written to the WAL.
    Recording,
}

impl LogSnapshots {
    fn json(&mut self, membership: Arc<Membership>) -> Bytes {
        if let Some((_, json)) = self.cached_json.as_ref().filter(|(cached, _)| *cached == membership) {
            return json.clone();
        }
        let json = Bytes::from(snap::membership::json(&membership));
        self.cached_json = Some((membership, json.clone()));
        json
    }
}

impl<B: Backend> Durability<B> {
    /// The distance of `index` from the first entry beyond `--snapshot-count`. `None` if no snapshot is due there.
    pub(super) fn entries_beyond_snapshot_count(&self, index: Index) -> Option<u64> {
        let LogSnapshotState::Idle(last) = self.snapshots.state else { return None };
        index.0.checked_sub(last.0)?.checked_sub(1)?.checked_sub(self.settings.snapshot_interval.entries)
    }

    /// Starts a log snapshot if enough entries were applied since the last one. The store must be durable at `applied`.
    pub(super) fn maybe_snapshot(&mut self, applied: Applied) -> Result<(), Fault> {
        self.check_downgrade();
        let LogSnapshotState::Idle(last) = self.snapshots.state else { return Ok(()) };
        if applied.index <= last.max(self.snapshots.installed) {
            return Ok(());
        }
        let membership = self.store.membership();
        let bytes_max = self.settings.snapshot_interval.bytes;
        let is_forced =
            bytes_max < self.snapshots.row_bytes || self.snapshots.force_at.is_some_and(|from| from <= applied.index);
        if !is_forced && applied.index.distance_from(last) <= self.settings.snapshot_interval.entries {
            return Ok(());
        }
        (self.snapshots.force_at, self.snapshots.row_bytes) = (None, 0);
        let position = LogPosition { index: applied.index, term: applied.term };
        let conf_state = wal::entry::conf_state(&Configuration::of(&membership));
        self.snapshots.state =
            LogSnapshotState::Saving(SnapshotRecord { position, conf_state: Some(conf_state.clone()) });
        let data = self.snapshots.json(membership);
        self.submit_job(Job::Snapshot(Snapshot { position, conf_state, data }))
    }

    /// A downgrade of the cluster version forces a log snapshot, so that the older version can read the WAL from there
    /// on.
    fn check_downgrade(&mut self) {
        let version = self.store.membership().cluster_version();
        if version < self.snapshots.cluster_version {
            tracing::info!("Cluster version downgrade detected, forcing snapshot");
            self.snapshots.force_at = Some(self.store.applied().index);
        }
        self.snapshots.cluster_version = version;
    }
}
