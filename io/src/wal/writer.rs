//! The WAL writer task: appends queued batches, syncs at most once per group, and reports what is durable.
//!
//! Invariants:
//!
//! - A write is reported only after the fsync that covers it.
//! - Reports count writes in submission order.
//! - A failure is reported once, and the WAL is never used again.
//!
//! More batches queue up during an fsync, so a slower disk yields larger groups.
//!
//! Writes for which no space can be allocated wait here, in order. Meanwhile the driver stops accepting entries, which
//! bounds their number, and sends empty batches to trigger retries.
//!
//! The writer has its own thread. Syncing on a runtime worker saves little CPU, and a slow disk would stall requests.

use std::collections::VecDeque;

use tokio::sync::mpsc;

use detcd_core::ids::Index;
use detcd_core::raft::Write;

use super::space::{snapshot_bytes_max, write_bytes_max};
use super::{DiskSpace, SnapshotRecord, Wal};
use crate::disk::Disk;
use crate::failpoints::Failpoint;
use crate::fault::Fault;
use crate::marks::Mark;
use crate::mutants::mutated;

/// A group is closed at this size, which bounds how long a response waits for its fsync.
const GROUP_BYTES_MAX: usize = 16 * 1024 * 1024;

/// One request from the driver. An empty batch retries the allocation of disk space.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Batch {
    /// Raft's writes, in order.
    pub writes: Vec<Write>,
    /// A snapshot record to append after the writes. The store must be durable at or beyond its index.
    pub snapshot: Option<SnapshotRecord>,
    /// Whether to start a new segment first.
    pub cuts: bool,
}

/// A report from the writer to the driver.
#[derive(Debug)]
pub enum Report {
    /// The oldest `writes` writes are durable.
    Persisted { writes: u32 },
    /// A snapshot record is durable, and the segments before it are released.
    SnapshotSaved { index: Index },
    /// A requested segment has started. A replay from this index on reads no earlier one.
    Cut { index: Index },
    /// The disk space left for the WAL has changed.
    Space(DiskSpace),
    /// The WAL failed. This is the last report.
    Failed(Fault),
}

/// The WAL and its channels. To avoid deadlock, the driver never blocks on sending a batch while it leaves reports
/// unread.
pub struct Writer<D: Disk> {
    wal: Wal<D>,
    batches: mpsc::Receiver<Batch>,
    reports: mpsc::Sender<Report>,
    disk_space: DiskSpace,
    /// Batches waiting for disk space, oldest first.
    stalled: VecDeque<Batch>,
}

/// The writer must stop: the report receiver was dropped, or the WAL failed.
struct Stopped;

impl<D: Disk> Writer<D> {
    pub const fn new(wal: Wal<D>, batches: mpsc::Receiver<Batch>, reports: mpsc::Sender<Report>) -> Self {
        Self { wal, batches, reports, disk_space: DiskSpace::Enough, stalled: VecDeque::new() }
    }

    pub fn disk(&self) -> &D {
        self.wal.disk()
    }

    /// Runs until all batch senders are dropped, then closes the WAL. If the WAL fails, reports that and returns.
    pub async fn run(mut self) {
        // Check before the first batch, so that a member that starts on a full disk knows before it proposes.
        if self.update_disk_space(true).await.is_err() {
            return;
        }
        while let Some(first) = self.batches.recv().await {
            if self.write_group(first).await.is_err() {
                return;
            }
        }
        if let Err(fault) = self.wal.close().await {
            let _ = self.reports.send(Report::Failed(fault)).await;
        }
    }

    /// Appends, syncs and reports one group of batches.
    async fn write_group(&mut self, first: Batch) -> Result<(), Stopped> {
        let mut writes = 0;
        let mut snapshot_index = None;
        let is_retry = match self.persist(first, &mut writes, &mut snapshot_index).await {
            Ok(is_retry) => is_retry,
            Err(fault) => return self.fail(fault).await,
        };
        if writes > 0 {
            Failpoint::RaftAfterSave.hit();
            self.report(Report::Persisted { writes }).await?;
        }
        if let Some(index) = snapshot_index {
            self.report(Report::SnapshotSaved { index }).await?;
        }
        self.update_disk_space(is_retry).await
    }

    /// Returns whether the group contained an empty batch.
    async fn persist(
        &mut self,
        first: Batch,
        writes: &mut u32,
        snapshot_index: &mut Option<Index>,
    ) -> Result<bool, Fault> {
        let mut next = Some(first);
        let mut is_retry = false;
        while let Some(batch) = next {
            if batch.cuts
                && let Some(index) = self.wal.cut_early().await?
            {
                // If the receiver is gone, so is the sender of batches.
                let _ = self.report(Report::Cut { index }).await;
            }
            if batch.writes.is_empty() && batch.snapshot.is_none() {
                is_retry = true;
            } else {
                self.stalled.push_back(batch);
            }
            while let Some(batch) = self.stalled.pop_front() {
                if let Some(rest) = self.append(batch, writes, snapshot_index).await? {
                    self.stalled.push_front(rest);
                    break;
                }
            }
            let is_full = self.wal.pending_bytes() >= GROUP_BYTES_MAX;
            next = if is_full { None } else { self.batches.try_recv().ok() };
        }
        if mutated!(ReportBeforeSync) && *writes > 0 {
            self.wal.flush().await?;
            let _ = self.report(Report::Persisted { writes: std::mem::take(writes) }).await;
        }
        self.wal.sync().await.map(|()| is_retry)
    }

    /// Appends a batch. Returns the rest of it if the disk is full.
    async fn append(
        &mut self,
        mut batch: Batch,
        writes: &mut u32,
        snapshot_index: &mut Option<Index>,
    ) -> Result<Option<Batch>, Fault> {
        for (written, write) in batch.writes.iter().enumerate() {
            if !self.wal.reserve(write_bytes_max(write)).await? {
                batch.writes.drain(..written);
                return Ok(Some(batch));
            }
            self.wal.append(write);
            self.wal.cut_if_full().await?;
            *writes += 1;
        }
        if let Some(snapshot) = &batch.snapshot {
            if !self.wal.reserve(snapshot_bytes_max(snapshot)).await? {
                batch.writes.clear();
                return Ok(Some(batch));
            }
            Failpoint::RaftBeforeWALSaveSnaphot.hit();
            self.wal.save_snapshot(snapshot).await?;
            *snapshot_index = Some(snapshot.position.index);
        }
        Ok(None)
    }

    /// Refills the reserve and reports changes in the available space. Runs after the group's reports are
    /// sent.
    async fn update_disk_space(&mut self, is_retry: bool) -> Result<(), Stopped> {
        let space = match self.check_disk_space(is_retry).await {
            Ok(space) => space,
            Err(fault) => return self.fail(fault).await,
        };
        if space != self.disk_space {
            if self.disk_space == DiskSpace::Enough {
                let path = self.wal.dir().display();
                let bytes = self.wal.segment_bytes();
                Mark::WalOutOfSpace.hit();
                tracing::warn!(%path, bytes, "failed to allocate the next WAL segment");
            }
            self.disk_space = space;
            self.report(Report::Space(space)).await?;
        }
        Ok(())
    }

    async fn check_disk_space(&mut self, is_retry: bool) -> Result<DiskSpace, Fault> {
        if !self.stalled.is_empty() {
            return Ok(DiskSpace::Exhausted);
        }
        // On a full disk, the driver paces the retries.
        if self.disk_space == DiskSpace::Enough || is_retry {
            self.wal.fill_reserve().await?;
        }
        if self.wal.disk_space() == DiskSpace::Enough { Ok(DiskSpace::Enough) } else { self.wal.check_reserve().await }
    }

    async fn fail(&self, fault: Fault) -> Result<(), Stopped> {
        tracing::error!(%fault, "failed to write the WAL; no further writes will be attempted");
        self.report(Report::Failed(fault)).await?;
        Err(Stopped)
    }

    async fn report(&self, report: Report) -> Result<(), Stopped> {
        self.reports.send(report).await.map_err(|_| Stopped)
    }
}
