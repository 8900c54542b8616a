//! Writes an incoming snapshot to a temporary file, syncing as it grows. An incomplete file is removed.
//!
//! The length is known only at the end, so no space is preallocated. Memory use is bounded by the queue. One snapshot
//! is received at a time. In production the receiver has its own thread, because its calls block.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use detcd_core::ids::Index;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::{SnapshotBody, limits};
use crate::disk::{Access, Disk, File};
use crate::fault::Fault;

/// Bytes written between two fsyncs.
const SYNC_BYTES: u64 = 8 << 20;

/// Starts transfers on the receiver. Clones share it.
#[derive(Clone, Debug)]
pub struct SnapshotReceiverHandle {
    jobs: mpsc::Sender<Job>,
    semaphore: Arc<Semaphore>,
}

/// The task that writes snapshot files.
#[derive(Debug)]
pub struct SnapshotReceiver<D> {
    disk: D,
    directory: PathBuf,
    jobs: mpsc::Receiver<Job>,
    count: u64,
}

/// No other snapshot is received while this is held.
#[derive(Debug)]
pub struct ReceivePermit(#[expect(dead_code, reason = "held, not read")] OwnedSemaphorePermit);

/// A snapshot file that is being written. Dropping it removes the file.
#[derive(Debug)]
pub struct ReceivingFile {
    chunks: mpsc::Sender<Chunk>,
    done: oneshot::Receiver<Result<PathBuf, Fault>>,
    permit: ReceivePermit,
}

/// Why a snapshot file could not be written.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// A disk operation failed.
    #[error(transparent)]
    Failed(#[from] Fault),
    #[error("the member is stopping")]
    Stopping,
}

#[derive(Debug)]
struct Job {
    index: Index,
    chunks: mpsc::Receiver<Chunk>,
    done: oneshot::Sender<Result<PathBuf, Fault>>,
}

#[derive(Debug)]
enum Chunk {
    Bytes(Bytes),
    End,
}

/// Creates a receiver that writes to `directory`, and its handle.
pub fn receiver<D: Disk>(disk: D, directory: &Path) -> (SnapshotReceiver<D>, SnapshotReceiverHandle) {
    let (sender, jobs) = mpsc::channel(1);
    let receiver = SnapshotReceiver { disk, directory: directory.to_owned(), jobs, count: 0 };
    (receiver, SnapshotReceiverHandle { jobs: sender, semaphore: Arc::new(Semaphore::new(1)) })
}

impl SnapshotReceiverHandle {
    /// Starts a file for the snapshot at `index`. `None` if another transfer is in progress or the member is stopping.
    #[must_use]
    pub fn begin(&self, index: Index) -> Option<ReceivingFile> {
        let permit = self.try_acquire()?;
        let (chunks, chunk_receiver) = mpsc::channel(limits::SNAPSHOT_CHUNKS_MAX);
        let (done, done_receiver) = oneshot::channel();
        self.jobs.try_send(Job { index, chunks: chunk_receiver, done }).ok()?;
        Some(ReceivingFile { chunks, done: done_receiver, permit })
    }

    /// Starts a row stream transfer, which needs no file. `None` if another transfer is in progress.
    #[must_use]
    pub fn begin_rows(&self) -> Option<(mpsc::Sender<Bytes>, SnapshotBody, ReceivePermit)> {
        let permit = self.try_acquire()?;
        let (chunks, chunk_receiver) = mpsc::channel(limits::SNAPSHOT_CHUNKS_MAX);
        Some((chunks, SnapshotBody::Rows(chunk_receiver), permit))
    }

    fn try_acquire(&self) -> Option<ReceivePermit> {
        Arc::clone(&self.semaphore).try_acquire_owned().ok().map(ReceivePermit)
    }
}

impl ReceivingFile {
    /// Queues bytes for the disk, waiting while the queue is full.
    ///
    /// # Errors
    /// This write or an earlier one failed.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), ReceiveError> {
        if self.chunks.send(Chunk::Bytes(bytes)).await.is_ok() {
            return Ok(());
        }
        // The writer stops early only on a fault.
        (&mut self.done).await.map_err(|_| ReceiveError::Stopping)?.map(drop).map_err(ReceiveError::from)
    }

    /// Waits until the file and its directory entry are durable. No other transfer starts while the permit is held.
    ///
    /// # Errors
    /// A disk operation failed.
    pub async fn finish(self) -> Result<(PathBuf, ReceivePermit), ReceiveError> {
        // If the writer has stopped, its result has the reason.
        let _ = self.chunks.send(Chunk::End).await;
        let path = self.done.await.map_err(|_| ReceiveError::Stopping)??;
        Ok((path, self.permit))
    }
}

impl<D: Disk> SnapshotReceiver<D> {
    /// Runs until all handles are dropped.
    pub async fn run(mut self) {
        while let Some(Job { index, chunks, done }) = self.jobs.recv().await {
            self.count += 1;
            let path = self.directory.join(format!("tmp.{:016x}.{}.snap.db", index.0, self.count));
            let result = self.write(&path, chunks).await;
            let is_delivered = match result {
                Ok(true) => done.send(Ok(path.clone())).is_ok(),
                Ok(false) => false,
                Err(fault) => {
                    let _ = done.send(Err(fault));
                    false
                }
            };
            if !is_delivered && let Err(error) = self.disk.remove_file(&path).await {
                tracing::warn!(%error, path = %path.display(), "failed to remove a partially received snapshot");
            }
        }
    }

    /// Writes the chunks to `path`. Returns whether the end marker arrived.
    async fn write(&self, path: &Path, mut chunks: mpsc::Receiver<Chunk>) -> Result<bool, Fault> {
        // A previous process may have left a file with this name.
        let file = self.disk.open(path, Access::WriteOrCreate).await.map_err(Fault::disk("create", path))?;
        file.set_size(0).await.map_err(Fault::disk("truncate", path))?;
        let (mut size, mut synced) = (0, 0);
        while let Some(chunk) = chunks.recv().await {
            match chunk {
                Chunk::Bytes(bytes) => {
                    file.write_all_at(&bytes, size).await.map_err(Fault::disk("write", path))?;
                    size += bytes.len() as u64;
                    if SYNC_BYTES <= size - synced {
                        file.sync_data().await.map_err(Fault::disk("sync", path))?;
                        synced = size;
                    }
                }
                Chunk::End => {
                    file.sync_all().await.map_err(Fault::disk("sync", path))?;
                    self.disk.sync_dir(&self.directory).await.map_err(Fault::disk("sync", &self.directory))?;
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;
    use crate::wal::fuzz::ready;

    fn start_receiver(disk: &MemoryDisk) -> SnapshotReceiverHandle {
        ready(disk.create_dir_all(Path::new("snap"))).unwrap();
        let (receiver, receiver_handle) = receiver(disk.clone(), Path::new("snap"));
        tokio::spawn(receiver.run());
        receiver_handle
    }

    fn files(disk: &MemoryDisk) -> usize {
        ready(disk.list(Path::new("snap"))).unwrap().len()
    }

    #[tokio::test]
    async fn finished_snapshot_file_is_complete_and_synced() {
        let disk = MemoryDisk::new();
        let receiver_handle = start_receiver(&disk);
        let mut incoming = receiver_handle.begin(Index(0x1f)).unwrap();
        assert!(receiver_handle.begin(Index(2)).is_none(), "one at a time");
        for _ in 0..20 {
            incoming.write(Bytes::from(vec![7; 1 << 20])).await.unwrap();
        }
        let (path, permit) = incoming.finish().await.unwrap();
        assert_eq!(path, Path::new("snap/tmp.000000000000001f.1.snap.db"));
        assert_eq!(disk.bytes(&path), Some(vec![7; 20 << 20]));
        assert_eq!(disk.syncs(), 3, "after 8 and 16 MiB, and at the end");
        assert!(receiver_handle.begin(Index(2)).is_none(), "the permit is still held");
        drop(permit);
        assert!(receiver_handle.begin(Index(2)).is_some());
    }

    #[tokio::test]
    async fn aborted_or_failed_snapshot_file_is_removed() {
        let disk = MemoryDisk::new();
        let receiver_handle = start_receiver(&disk);
        let mut aborted = receiver_handle.begin(Index(1)).unwrap();
        aborted.write(Bytes::from_static(b"half")).await.unwrap();
        drop(aborted);
        disk.fail_syncs(1);
        let failing = loop {
            // The permit is released immediately, but the writer becomes free slightly later.
            tokio::task::yield_now().await;
            if let Some(incoming) = receiver_handle.begin(Index(1)) {
                break incoming;
            }
        };
        assert!(matches!(failing.finish().await, Err(ReceiveError::Failed(Fault::Disk { op: "sync", .. }))));
        tokio::task::yield_now().await;
        assert_eq!(files(&disk), 0);
    }

    #[tokio::test]
    async fn write_returns_the_disk_fault() {
        let disk = MemoryDisk::new();
        let receiver_handle = start_receiver(&disk);
        let mut incoming = receiver_handle.begin(Index(1)).unwrap();
        disk.fail_syncs(1);
        let error = loop {
            if let Err(error) = incoming.write(Bytes::from(vec![0; 9 << 20])).await {
                break error;
            }
        };
        assert!(matches!(error, ReceiveError::Failed(Fault::Disk { op: "sync", .. })));
    }
}
