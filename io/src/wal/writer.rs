//! The active part of the log: takes what waits, writes it at once, syncs at most once for all of it, and says how much is durable.
//!
//! The invariants: a write is reported only after the sync that covers it; reports count writes in the order they were asked for; and
//! after a failure there is one report of it and never another call on the log.
//!
//! While a sync runs, more batches gather in the queue: the slower the disk, the larger the groups.
//!
//! Writes for which no space can be allocated wait here, in order. The driver stops accepting entries meanwhile, which
//! bounds them, and sends empty batches to have them retried.

use std::collections::VecDeque;

use tokio::sync::mpsc;

use detcd_core::ids::Index;
use detcd_core::raft::Write;

use super::space::{mark_bytes_max, write_bytes_max};
use super::{DiskSpace, SnapshotRecord, Wal};
use crate::disk::Disk;
use crate::fault::Fault;
use crate::mutants::mutated;

/// No more than this is gathered for one sync, so that no reply waits for an endless group.
const GATHER_BYTES_MAX: usize = 16 * 1024 * 1024;

/// What the driver asks for at once. An empty batch asks again whether there is room.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Batch {
    /// What the engine wants written, in its order.
    pub writes: Vec<Write>,
    /// A mark to be written behind them. The store is durable at its index or beyond.
    pub mark: Option<SnapshotRecord>,
}

/// What the log answers.
#[derive(Debug)]
pub enum Report {
    /// The oldest `writes` writes are durable.
    Persisted {
        /// How many.
        writes: u32,
    },
    /// A mark is durable, and the files before it are released.
    Marked {
        /// Its index.
        index: Index,
    },
    /// The disk space left for the WAL has changed.
    Room(DiskSpace),
    /// The log failed. This is its last report.
    Failed(Fault),
}

/// The log and its queues. The owner of the other ends never waits to hand in a batch while it leaves reports unread.
pub struct Writer<D: Disk> {
    wal: Wal<D>,
    batches: mpsc::Receiver<Batch>,
    reports: mpsc::Sender<Report>,
    room: DiskSpace,
    /// Batches that wait for disk space, oldest first.
    stalled: VecDeque<Batch>,
}

/// The other end of the reports is gone: nobody needs this log any more.
struct Unheard;

impl<D: Disk> Writer<D> {
    /// A writer of this log. It reads batches until their senders are gone.
    pub const fn new(wal: Wal<D>, batches: mpsc::Receiver<Batch>, reports: mpsc::Sender<Report>) -> Self {
        Self { wal, batches, reports, room: DiskSpace::Enough, stalled: VecDeque::new() }
    }

    /// The disk that it writes to.
    pub fn disk(&self) -> &D {
        self.wal.disk()
    }

    /// Serves until the senders of batches are gone, then closes the log; or until the log fails, which is reported.
    pub async fn run(mut self) {
        // Ahead of the first batch: a member that starts on a full disk learns it before it proposes.
        if self.look_for_room(true).await.is_err() {
            return;
        }
        while let Some(first) = self.batches.recv().await {
            if self.serve(first).await.is_err() {
                return;
            }
        }
        if let Err(fault) = self.wal.close().await {
            let _ = self.reports.send(Report::Failed(fault)).await;
        }
    }

    /// One group: what waits is appended, synced and reported.
    async fn serve(&mut self, first: Batch) -> Result<(), Unheard> {
        let mut writes = 0;
        let mut marked = None;
        let is_retry = match self.persist(first, &mut writes, &mut marked).await {
            Ok(is_retry) => is_retry,
            Err(fault) => return self.fail(fault).await,
        };
        if writes > 0 {
            self.report(Report::Persisted { writes }).await?;
        }
        if let Some(index) = marked {
            self.report(Report::Marked { index }).await?;
        }
        self.look_for_room(is_retry).await
    }

    /// Returns whether the group contained an empty batch.
    async fn persist(&mut self, first: Batch, writes: &mut u32, marked: &mut Option<Index>) -> Result<bool, Fault> {
        let (mut next, mut is_retry) = (Some(first), false);
        while let Some(batch) = next {
            if batch.writes.is_empty() && batch.mark.is_none() {
                is_retry = true;
            } else {
                self.stalled.push_back(batch);
            }
            while let Some(batch) = self.stalled.pop_front() {
                if let Some(rest) = self.append(batch, writes, marked).await? {
                    self.stalled.push_front(rest);
                    break;
                }
            }
            let is_full = self.wal.pending_bytes() >= GATHER_BYTES_MAX;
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
        marked: &mut Option<Index>,
    ) -> Result<Option<Batch>, Fault> {
        for (done, write) in batch.writes.iter().enumerate() {
            if !self.wal.reserve(write_bytes_max(write)).await? {
                batch.writes.drain(..done);
                return Ok(Some(batch));
            }
            self.wal.append(write);
            self.wal.cut_if_full().await?;
            *writes += 1;
        }
        if let Some(mark) = &batch.mark {
            if !self.wal.reserve(mark_bytes_max(mark)).await? {
                batch.writes.clear();
                return Ok(Some(batch));
            }
            self.wal.save_mark(mark).await?;
            *marked = Some(mark.mark.index);
        }
        Ok(None)
    }

    /// Preallocates the next segment, after the responses are on their way, and reports changes of the space left.
    async fn look_for_room(&mut self, is_retry: bool) -> Result<(), Unheard> {
        let room = match self.space(is_retry).await {
            Ok(room) => room,
            Err(fault) => return self.fail(fault).await,
        };
        if room != self.room {
            if self.room == DiskSpace::Enough {
                let (path, bytes) = (self.wal.dir().display(), self.wal.segment_bytes());
                tracing::warn!(%path, bytes, "failed to allocate the next WAL segment");
            }
            self.room = room;
            self.report(Report::Room(room)).await?;
        }
        Ok(())
    }

    async fn space(&mut self, is_retry: bool) -> Result<DiskSpace, Fault> {
        if !self.stalled.is_empty() {
            return Ok(DiskSpace::Exhausted);
        }
        // On a full disk the driver sets the pace of the attempts.
        if self.room == DiskSpace::Enough || is_retry {
            self.wal.prepare().await?;
        }
        if self.wal.room() == DiskSpace::Enough { Ok(DiskSpace::Enough) } else { self.wal.check_reserve().await }
    }

    async fn fail(&self, fault: Fault) -> Result<(), Unheard> {
        tracing::error!(%fault, "the WAL failed; it is not written any more");
        self.report(Report::Failed(fault)).await?;
        Err(Unheard)
    }

    async fn report(&self, report: Report) -> Result<(), Unheard> {
        self.reports.send(report).await.map_err(|_| Unheard)
    }
}
