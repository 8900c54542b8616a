//! The committer: commits sealed batches, writes `.snap` files, purges old WAL segments and installs snapshots.
//!
//! Jobs run one at a time, in order. When none is queued, the committer advances a defragmentation. In production it
//! has its own thread, because its jobs block.
//!
//! A batch that fails for lack of disk space is retried, while purges and defragmentation continue to free space. Any
//! other failure is fatal to the member.

use std::sync::Arc;
use std::time::Duration;

use detcd_core::ids::Index;
use detcd_core::raft::LogPosition;
use tokio::sync::mpsc;

use crate::boot::inspect::MemberPaths;
use crate::boot::received;
use crate::clock::{Instant, due};
use crate::disk::Disk;
use crate::disk::shrink::Shrinking;
use crate::fault::Fault;
use crate::snap::{self, Snapshot};
use crate::stats::CommitStats;
use crate::store::Store;
use crate::store::backend::{Backend, Committed, Size};
use crate::store::batch::{Applied, Batch};
use crate::wal::{self, DiskSpace};
use crate::workers::defragment::Defragmenter;

/// Delay between commit attempts on a full disk.
const NO_ROOM_PAUSE: Duration = Duration::from_millis(500);

/// How long excess `.snap` files stay. etcd purges at this interval, and backup scripts may still be reading one.
const SNAP_PURGE_DELAY: Duration = Duration::from_secs(30);

/// A request from the driver.
#[derive(Debug)]
pub enum Job {
    /// Make a batch durable.
    Commit(Arc<Batch>),
    /// Write a `.snap` file. The store must be durable at or beyond its index.
    Snapshot(Snapshot),
    /// Remove the WAL segments released by a durable snapshot record, and old `.snap` files, keeping the newest of
    /// each.
    Purge {
        /// The index of the snapshot record.
        mark: Index,
    },
    /// Switch to the store received from the leader. Its snapshot record must be durable in the WAL.
    Install(LogPosition),
}

/// A report from the committer to the driver.
#[derive(Debug)]
pub enum Completion {
    /// The batch is durable.
    Committed {
        /// The store's durable log position after the batch.
        applied: Applied,
        /// The store's new size.
        size: Size,
    },
    /// The disk space left for the store has changed. `Exhausted` means that a batch is waiting to be retried.
    Space(DiskSpace),
    /// A defragmentation has started and may use the store's reserve (`true`), or has ended (`false`).
    ReserveLent(bool),
    /// The store has switched to its defragmented file.
    Defragmented {
        /// The store's new size.
        size: Size,
    },
    /// There was no disk space for the `.snap` file at this index. A later snapshot replaces it.
    NoRoomToSnapshot {
        index: Index,
    },
    /// The `.snap` file at this index is durable.
    Snapshotted {
        index: Index,
    },
    /// The store received from the leader is installed.
    Installed,
    /// A fatal local error occurred. This is the last report.
    Failed(Fault),
}

/// The locations and retention limits of WAL segments and `.snap` files.
#[derive(Clone, Debug)]
pub struct Places {
    pub paths: MemberPaths,
    /// Number of WAL segments to retain when purging.
    pub wals_max: usize,
    /// Number of `.snap` files to retain.
    pub snaps_max: usize,
}

pub struct Committer<B, D: Disk> {
    store: Store<B>,
    disk: D,
    places: Places,
    jobs: mpsc::Receiver<Job>,
    done: mpsc::Sender<Completion>,
    defragmenter: Defragmenter<B>,
    stats: Arc<CommitStats>,
    /// The snapshot index of a pending purge. WAL segments and `.snap` files not needed from there on are removed.
    purging: Option<Index>,
    /// The most recently purged WAL segment, and when to free the next chunk of its space.
    leaving: Option<(Instant, Shrinking<D::File>)>,
    /// When to purge `.snap` files.
    snap_purge_at: Option<Instant>,
    space: StoreSpace,
}

/// The committer's view of disk space.
#[derive(Default)]
struct StoreSpace {
    /// The state last reported to the driver.
    reported: DiskSpace,
    /// The batch that could not be committed for lack of space.
    stalled: Option<Arc<Batch>>,
    /// When to retry, while space is short.
    retry_at: Option<Instant>,
    /// While a defragmentation runs, whether it uses the reserve.
    is_lent: Option<bool>,
    /// Whether the last .snap write failed for lack of space. Only the first failure in a row is logged.
    has_snap_failed: bool,
}

impl<B: Backend, D: Disk> Committer<B, D> {
    /// Creates a committer that reads from `jobs` and reports to `completions`.
    #[must_use]
    pub fn new(
        store: Store<B>,
        disk: D,
        places: Places,
        jobs: mpsc::Receiver<Job>,
        done: mpsc::Sender<Completion>,
        defragmenter: Defragmenter<B>,
    ) -> Self {
        let (stats, space) = Default::default();
        Self {
            store,
            disk,
            places,
            jobs,
            done,
            defragmenter,
            stats,
            purging: None,
            leaving: None,
            snap_purge_at: None,
            space,
        }
    }

    #[must_use]
    pub const fn stats(&self) -> &Arc<CommitStats> {
        &self.stats
    }

    /// Runs until the job channel is closed or a job fails.
    pub async fn run(mut self) {
        loop {
            if let Err(fault) = self.check_space().await {
                let _ = self.done.send(Completion::Failed(fault)).await;
                return;
            }
            let carried_out = tokio::select! {
                biased;
                job = self.jobs.recv() => match job {
                    Some(job) => self.carry_out(job).await,
                    None => return,
                },
                () = due(self.space.retry_at) => self.retry().await,
                () = self.defragmenter.due() => self.defragment().await,
                () = std::future::ready(()), if self.purging.is_some() => self.purge().await,
                () = due(self.snap_purge_at) => self.purge_snaps().await,
                () = due(self.leaving.as_ref().map(|(due, _)| *due)) => {
                    self.shrink().await;
                    continue;
                }
            };
            let completion = match carried_out {
                Ok(Some(completion)) => completion,
                Ok(None) => continue,
                Err(fault) => Completion::Failed(fault),
            };
            let failed = matches!(completion, Completion::Failed(_));
            if self.done.send(completion).await.is_err() || failed {
                return;
            }
        }
    }

    /// Refills the store's reserve and reports changes in the available space. Send errors are ignored: a closed
    /// channel ends `run` at its next step.
    async fn check_space(&mut self) -> Result<(), Fault> {
        if !self.defragmenter.needs_space() && self.space.is_lent.take().is_some() {
            let _ = self.done.send(Completion::ReserveLent(false)).await;
        }
        let space = if self.space.stalled.is_some() {
            DiskSpace::Exhausted
        } else if self.space.is_lent != Some(true) && self.store.backend().fill_reserve().await? {
            DiskSpace::Enough
        } else {
            DiskSpace::None
        };
        if space == DiskSpace::Enough {
            self.space.retry_at = None;
        } else {
            // Free the rest of a purged segment immediately.
            self.leaving = None;
            self.space.retry_at.get_or_insert_with(|| Instant::now() + NO_ROOM_PAUSE);
        }
        if std::mem::replace(&mut self.space.reported, space) != space {
            let _ = self.done.send(Completion::Space(space)).await;
        }
        Ok(())
    }

    async fn retry(&mut self) -> Result<Option<Completion>, Fault> {
        self.space.retry_at = None;
        match self.space.stalled.take() {
            Some(batch) => self.commit(batch).await,
            None => Ok(None),
        }
    }

    async fn defragment(&mut self) -> Result<Option<Completion>, Fault> {
        if self.defragmenter.needs_space() && self.space.is_lent.is_none() {
            let _ = self.done.send(Completion::ReserveLent(true)).await;
            self.space.is_lent = Some(self.store.backend().release_reserve().await?);
        }
        let size = self.defragmenter.advance(self.store.backend(), &self.stats).await?;
        Ok(size.map(|size| Completion::Defragmented { size }))
    }

    async fn carry_out(&mut self, job: Job) -> Result<Option<Completion>, Fault> {
        match job {
            Job::Commit(batch) => self.commit(batch).await,
            Job::Snapshot(file) => {
                let index = file.mark.index;
                match snap::save_timed(&self.disk, &self.places.paths.snap(), &file, &self.stats).await {
                    Err(fault) if fault.is_no_room() => {
                        if !std::mem::replace(&mut self.space.has_snap_failed, true) {
                            tracing::warn!(%fault, "failed to write a .snap file; retrying after the next commit");
                        }
                        return Ok(Some(Completion::NoRoomToSnapshot { index }));
                    }
                    saved => saved?,
                }
                self.space.has_snap_failed = false;
                Ok(Some(Completion::Snapshotted { index }))
            }
            Job::Purge { mark } => {
                self.purging = self.purging.max(Some(mark));
                Ok(None)
            }
            Job::Install(mark) => self.install(mark).await.map(|()| Some(Completion::Installed)),
        }
    }

    async fn install(&mut self, mark: LogPosition) -> Result<(), Fault> {
        let next = self.store.staged().take().expect("Raft hears only of a store that is staged");
        assert_eq!(next.applied().index, mark.index, "one store is staged at a time");
        self.defragmenter.on_replaced(self.store.backend()).await;
        received::put_in_place(&self.disk, &self.places.paths, mark).await?;
        self.store.install(next).await;
        Ok(())
    }

    /// Removes one WAL segment, so that jobs can run in between. After the last one, schedules the purge of `.snap` files.
    async fn purge(&mut self) -> Result<Option<Completion>, Fault> {
        let Some(mark) = self.purging else { return Ok(None) };
        if let Some(file) = wal::purge_one(&self.disk, &self.places.paths.wal_dir, self.places.wals_max, mark).await? {
            // This frees the rest of the previous segment at once: the WAL must not grow faster than it is freed.
            self.leaving = or_at_once(Shrinking::begin_of_log(file).await).map(|file| (Instant::now(), file));
        } else {
            self.purging = None;
            self.snap_purge_at.get_or_insert_with(|| Instant::now() + SNAP_PURGE_DELAY);
        }
        Ok(None)
    }

    async fn purge_snaps(&mut self) -> Result<Option<Completion>, Fault> {
        self.snap_purge_at = None;
        snap::purge(&self.disk, &self.places.paths.snap(), self.places.snaps_max).await?;
        Ok(None)
    }

    /// Frees one chunk of a purged segment.
    async fn shrink(&mut self) {
        let Some((_, mut file)) = self.leaving.take() else { return };
        self.leaving = or_at_once(file.advance().await).map(|rest| (Instant::now() + rest, file));
    }

    /// Returns `None` if the disk is full. The batch is then kept for a retry.
    async fn commit(&mut self, batch: Arc<Batch>) -> Result<Option<Completion>, Fault> {
        #[cfg(mutants)]
        if let Some(done) = self.commit_in_parts(&batch).await? {
            return Ok(Some(done));
        }
        let began = Instant::now();
        if self.store.backend().commit(&batch).await? == Committed::NoRoom {
            self.space.stalled = Some(batch);
            return Ok(None);
        }
        self.stats.commit.observe(began.elapsed());
        self.defragmenter.on_committed(self.store.backend(), &batch).await?;
        let size = self.store.backend().size().await?;
        Ok(Some(Completion::Committed { applied: batch.applied, size }))
    }
}

/// Logs a failure to shrink a file incrementally. Its space is then freed when the file is closed.
fn or_at_once<T>(shrunk: std::io::Result<Option<T>>) -> Option<T> {
    shrunk
        .inspect_err(|error| tracing::warn!(%error, "cannot give back the room of a log file bit by bit"))
        .ok()
        .flatten()
}

#[cfg(mutants)]
impl<B: Backend, D: Disk> Committer<B, D> {
    /// Injected bugs: commits part of a batch before the rest, or only that part.
    async fn commit_in_parts(&self, batch: &Batch) -> Result<Option<Completion>, Fault> {
        let Some(first) = first_part(self.store.backend(), batch)? else { return Ok(None) };
        self.store.backend().commit(&first).await?;
        let is_index = first.operations() == 0;
        let rest = if !is_index { Batch { applied: batch.applied, ..Batch::default() } } else { batch.clone() };
        self.store.backend().commit(&rest).await?;
        let size = self.store.backend().size().await?;
        Ok(Some(Completion::Committed { applied: batch.applied, size }))
    }
}

/// The part of `batch` that the active injected bug commits on its own, before the rest.
#[cfg(mutants)]
fn first_part<B: Backend>(backend: &B, batch: &Batch) -> Result<Option<Batch>, Fault> {
    use crate::mutants::mutated;
    use crate::store::buckets::{self, Bucket};
    if mutated!(IndexBeforeRows) {
        return Ok(Some(Batch { applied: batch.applied, ..Batch::default() }));
    }
    let mut part = batch.clone();
    if mutated!(RowsBeforeIndex) {
        let index = backend.get(Bucket::Meta, buckets::APPLIED_INDEX)?.unwrap_or_default();
        part.applied.index = Index(index.as_ref().try_into().map_or(0, u64::from_be_bytes));
        return Ok(Some(part));
    }
    part.tables.retain(|(bucket, key), value| {
        let is_decision = *bucket == Bucket::Meta && **key == *buckets::SCHEDULED_COMPACTION;
        let is_lost = is_decision && mutated!(CompactionNotStored)
            || *bucket == Bucket::Alarm && value.is_some() && mutated!(AlarmNotStored);
        !is_lost
    });
    Ok((part.tables.len() < batch.tables.len()).then_some(part))
}
