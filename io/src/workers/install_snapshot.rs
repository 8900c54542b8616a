//! Stores that leaders send: checked, and made into a store of ours beside the present one.
//!
//! A received file, or a stream of rows, becomes `member/lmdb.received-<index>-<term>`, whole, durable and loaded, before Raft hears of the snapshot. When the log's record of the snapshot is durable, the committer
//! renames the file into the store, and the member goes on with it (`store::install`). Until the record is durable the file is an orphan that the next start throws away; from then on it is
//! the store, whatever crashes in between (`boot::received`).

mod rows;

use std::path::{Path, PathBuf};

use detcd_core::raft::LogPosition;
use detcd_core::raft::snapshot::Snapshot;
use tokio::sync::mpsc;

use crate::boot::import::receive;
use crate::boot::inspect::MemberPaths;
use crate::boot::received;
use crate::disk::shrink::shrink;
use crate::disk::{Access, Disk};
use crate::fault::Fault;
use crate::memory::{Consumer, MemoryBudget};
use crate::peer::{SentStore, SnapshotRefused};
use crate::snap;
use crate::snapshots::{ReceivedSnapshot, SnapshotEvent, StagedStore};
use crate::store::Store;
use crate::store::backend::Backend;
use crate::wal;

/// What the driver asks for.
#[derive(Debug)]
pub enum Job {
    /// Make a store of this.
    Stage(ReceivedSnapshot),
    /// Remove a file that was received and is not wanted.
    Drop(PathBuf),
    /// Remove the store that was made of a file, which is not wanted after all.
    Forget(LogPosition),
}

/// The task that makes stores of what was received, one at a time. Its calls block.
pub struct Installer<B: Backend, D: Disk> {
    store: Store<B>,
    disk: D,
    places: MemberPaths,
    jobs: mpsc::Receiver<Job>,
    staged: mpsc::Sender<SnapshotEvent>,
    memory: MemoryBudget,
}

impl<B: Backend, D: Disk> Installer<B, D> {
    /// An installer beside `store`. Rows on their way into the new store are charged to the peers' share of `memory`.
    pub fn new(
        store: Store<B>,
        disk: D,
        places: MemberPaths,
        (jobs, staged): (mpsc::Receiver<Job>, mpsc::Sender<SnapshotEvent>),
        memory: MemoryBudget,
    ) -> Self {
        Self { store, disk, places, jobs, staged, memory }
    }

    /// Works until nobody sends jobs any more.
    pub async fn run(mut self) {
        while let Some(job) = self.jobs.recv().await {
            match job {
                Job::Stage(received) => self.on_stage(received).await,
                Job::Drop(path) => self.remove(&path).await,
                Job::Forget(mark) => {
                    drop(self.store.staged().take());
                    self.remove(&received::file(&self.places, mark)).await;
                }
            }
        }
    }

    async fn on_stage(&self, mut received: ReceivedSnapshot) {
        let file = match &received.store {
            SentStore::File(path) => Some(path.clone()),
            SentStore::Rows(_) => None,
        };
        match self.stage(&mut received).await {
            Ok(()) => {
                // Nobody takes it only if the driver is gone.
                let _ = self.staged.send(SnapshotEvent::Staged(StagedStore { received })).await;
                self.remove_large(file.as_deref()).await;
            }
            Err(fault) => {
                // Before the answer: the next attempt needs the room.
                self.remove_large(file.as_deref()).await;
                tracing::error!(%fault, from = %received.from, "a snapshot cannot be taken over");
                let _ = received.answer.send(Err(SnapshotRefused::Refused(fault.to_string())));
            }
        }
    }

    /// Removes a file as large as a store, if there is one, bit by bit, so that nobody's sync waits for all of it.
    async fn remove_large(&self, file: Option<&Path>) {
        let Some(path) = file else { return };
        let emptied = async { shrink(self.disk.open(path, Access::Write).await?).await };
        if let Err(error) = emptied.await {
            tracing::warn!(%error, path = %path.display(), "cannot give back the room of a received store bit by bit");
        }
        self.remove(path).await;
    }

    /// Best effort: the next start removes what stays.
    async fn remove(&self, path: &Path) {
        if let Err(error) = self.disk.remove_file(path).await {
            tracing::warn!(%error, path = %path.display(), "cannot remove a received store");
        }
    }

    async fn stage(&self, received: &mut ReceivedSnapshot) -> Result<(), Fault> {
        let backend = self.store.backend();
        let copy = backend.beside().await?;
        match self.fill(&copy, received).await {
            Ok(loaded) => {
                if let Err(fault) = backend.detach(&copy, &received::file(&self.places, received.snapshot.mark)).await {
                    backend.discard(copy).await;
                    return Err(fault);
                }
                *self.store.staged() = Some(loaded);
                Ok(())
            }
            Err(fault) => {
                backend.discard(copy).await;
                Err(fault)
            }
        }
    }

    /// Makes `copy` the store that was received, and the `.snap` file that goes with it.
    async fn fill(&self, copy: &B, received: &mut ReceivedSnapshot) -> Result<Store<B>, Fault> {
        let Snapshot { mark, configuration } = &received.snapshot;
        let (rules, charge) = (*self.store.lease_rules(), self.memory.open(Consumer::Peers));
        let loaded = match &mut received.store {
            SentStore::File(path) => receive(&self.disk, path, copy, rules, &received.snapshot, charge).await?,
            SentStore::Rows(parts) => {
                rows::receive((parts, &self.staged), copy, rules, &received.snapshot, charge).await?
            }
        };
        // Before the log's record of it, as in etcd: a record without its file would be worse than a file without a record.
        let conf_state = wal::entry::conf_state(configuration);
        let data = snap::membership::json(&loaded.membership()).into();
        snap::save(&self.disk, &self.places.snap(), &snap::Snapshot { mark: *mark, conf_state, data }).await?;
        Ok(loaded)
    }
}
