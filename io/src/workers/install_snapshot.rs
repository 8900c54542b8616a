//! Validates snapshots received from a leader and stages each as a new store next to the current one.
//!
//! A received file or row stream becomes `member/lmdb.received-<index>-<term>`, which is complete, durable and loaded
//! before Raft sees the snapshot. Once the snapshot record is durable in the WAL, the committer renames the file into
//! place and the member switches to it (`store::install`).
//!
//! Until the record is durable, the file is an orphan that the next startup deletes. From then on it is the store, even
//! after a crash (`boot::received`).

pub(crate) mod rows;

use std::path::{Path, PathBuf};

use detcd_core::raft::LogPosition;
use detcd_core::raft::snapshot::Snapshot;
use tokio::sync::mpsc;

use crate::boot::import::receive;
use crate::boot::inspect::MemberPaths;
use crate::boot::received;
use crate::disk::shrink::shrink;
use crate::disk::{Access, Disk};
use crate::failpoints::Failpoint;
use crate::fault::Fault;
use crate::memory::{Consumer, MemoryBudget};
use crate::peer::{SnapshotBody, SnapshotRefused};
use crate::snap;
use crate::snapshots::{ReceivedSnapshot, SnapshotEvent, StagedStore};
use crate::store::Store;
use crate::store::backend::Backend;
use crate::wal;

/// A request from the driver.
#[derive(Debug)]
pub enum Job {
    /// Build a store from a received snapshot.
    Stage(ReceivedSnapshot),
    /// Remove a received file that is not needed.
    RemoveFile(PathBuf),
    /// Remove a staged store that is no longer needed.
    Unstage(LogPosition),
}

/// The task that stages received snapshots, one at a time. Its calls block.
pub struct Installer<B: Backend, D: Disk> {
    store: Store<B>,
    disk: D,
    paths: MemberPaths,
    jobs: mpsc::Receiver<Job>,
    events: mpsc::Sender<SnapshotEvent>,
    memory: MemoryBudget,
}

impl<B: Backend, D: Disk> Installer<B, D> {
    /// Creates an installer for `store`. Rows buffered for the new store are charged to the peers' share of `memory`.
    pub fn new(
        store: Store<B>,
        disk: D,
        paths: MemberPaths,
        jobs: mpsc::Receiver<Job>,
        events: mpsc::Sender<SnapshotEvent>,
        memory: MemoryBudget,
    ) -> Self {
        Self { store, disk, paths, jobs, events, memory }
    }

    /// Runs until the job channel is closed.
    pub async fn run(mut self) {
        while let Some(job) = self.jobs.recv().await {
            match job {
                Job::Stage(received) => self.on_stage(received).await,
                Job::RemoveFile(path) => self.remove(&path).await,
                Job::Unstage(position) => {
                    drop(self.store.staged().take());
                    self.remove(&received::file(&self.paths, position)).await;
                }
            }
        }
    }

    async fn on_stage(&self, mut received: ReceivedSnapshot) {
        let file = match &received.store {
            SnapshotBody::File(path) => Some(path.clone()),
            SnapshotBody::Rows(_) => None,
        };
        match self.stage(&mut received).await {
            Ok(()) => {
                // This fails only if the driver has stopped.
                let _ = self.events.send(SnapshotEvent::Staged(StagedStore { received })).await;
                self.remove_large(file.as_deref()).await;
            }
            Err(fault) => {
                // Free the space before responding, because the next attempt needs it.
                self.remove_large(file.as_deref()).await;
                tracing::error!(%fault, from = %received.from, "failed to save incoming database snapshot");
                let _ = received.responder.send(Err(SnapshotRefused::Refused(fault.to_string())));
            }
        }
    }

    /// Removes a store-sized file, if any. It is shrunk in steps first, so that other fsyncs are not stalled.
    async fn remove_large(&self, file: Option<&Path>) {
        let Some(path) = file else { return };
        let truncation = async { shrink(self.disk.open(path, Access::Write).await?).await };
        if let Err(error) = truncation.await {
            tracing::warn!(%error, path = %path.display(), "failed to shrink a received snapshot incrementally");
        }
        self.remove(path).await;
    }

    /// Best effort: the next startup removes any leftovers.
    async fn remove(&self, path: &Path) {
        if let Err(error) = self.disk.remove_file(path).await {
            tracing::warn!(%error, path = %path.display(), "failed to remove a received snapshot");
        }
    }

    async fn stage(&self, received: &mut ReceivedSnapshot) -> Result<(), Fault> {
        let backend = self.store.backend();
        let copy = backend.create_sibling().await?;
        match self.fill(&copy, received).await {
            Ok(new_store) => {
                if let Err(fault) = backend.detach(&copy, &received::file(&self.paths, received.snapshot.mark)).await {
                    backend.discard(copy).await;
                    return Err(fault);
                }
                *self.store.staged() = Some(new_store);
                Ok(())
            }
            Err(fault) => {
                backend.discard(copy).await;
                Err(fault)
            }
        }
    }

    /// Loads the received snapshot into `copy` and writes its `.snap` file.
    async fn fill(&self, copy: &B, received: &mut ReceivedSnapshot) -> Result<Store<B>, Fault> {
        let Snapshot { mark, configuration } = &received.snapshot;
        let lease_settings = *self.store.lease_settings();
        let charge = self.memory.open(Consumer::Peers);
        let new_store = match &mut received.store {
            SnapshotBody::File(path) => {
                receive(&self.disk, path, copy, lease_settings, &received.snapshot, charge).await?
            }
            SnapshotBody::Rows(chunks) => {
                rows::receive(chunks, &self.events, copy, lease_settings, &received.snapshot, charge).await?
            }
        };
        self.check_revision(&new_store)?;
        // As in etcd, write the file before the WAL record: a record without its file is worse than a file without a
        // record.
        let conf_state = wal::entry::conf_state(configuration);
        let data = snap::membership::json(&new_store.membership()).into();
        Failpoint::RaftBeforeSaveSnap.hit();
        snap::save(&self.disk, &self.paths.snap(), &snap::Snapshot { position: *mark, conf_state, data }).await?;
        Ok(new_store)
    }

    /// A later index with an earlier revision proves another history. Installing it would lose acknowledged writes.
    fn check_revision(&self, new_store: &Store<B>) -> Result<(), Fault> {
        // Read before the index, because apply runs concurrently.
        let current = self.store.current();
        let received = new_store.current();
        if current <= received || new_store.applied().index <= self.store.applied().index {
            return Ok(());
        }
        let cause = format!(
            "the snapshot would move the revision back from {current} to {received}; if two clusters have the same \
             IDs, as after two restores, stop all members and delete the data directories of the unwanted cluster"
        );
        Err(Fault::Store { action: "replace", cause })
    }
}
