//! The committer: commits sealed batches, writes `.snap` files, purges old WAL segments and installs snapshots.
//!
//! Jobs run one at a time, in order. When none is queued, the committer advances a defragmentation or the scrub. In
//! production it has its own thread, because its jobs block.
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
use crate::clock::{Instant, sleep_until_deadline};
use crate::disk::Disk;
use crate::disk::shrink::ShrinkingFile;
use crate::failpoints::{self, Failpoint};
use crate::fault::Fault;
use crate::handle::Restore;
use crate::snap::{self, Snapshot};
use crate::stats::CommitStats;
use crate::store::Store;
use crate::store::backend::{Backend, CommitOutcome, RawRow, Size};
use crate::store::batch::{Applied, Batch};
use crate::store::buckets::{self, Bucket};
use crate::store::checked::row::checksum;
use crate::wal::{self, DiskSpace};
use crate::workers::defragment::{self, Defragmenter};
use crate::workers::scrub::Scrubber;
use crate::workers::wal_scrub::WalScrubber;

/// Delay between commit attempts on a full disk.
const NO_SPACE_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long excess `.snap` files stay. etcd purges at this interval, and backup scripts may still be reading one.
const SNAP_PURGE_DELAY: Duration = Duration::from_secs(30);

/// The WAL is kept for followers only while this many more segments fit. Writes continue during a purge.
const FREE_SEGMENTS_MIN: u64 = 4;

/// A request from the driver.
#[derive(Debug)]
pub enum Job {
    /// Make a batch durable.
    Commit(Arc<Batch>),
    /// Make the WAL's watermark durable, in place of a commit.
    SyncWatermark,
    /// Write a `.snap` file. The store must be durable at or beyond its index.
    Snapshot(Snapshot),
    /// Remove the WAL segments released by a durable snapshot record, and old `.snap` files, keeping the newest of
    /// each.
    Purge {
        /// The index of the snapshot record.
        snapshot_index: Index,
        /// The oldest entry that a follower needs. It is kept while the disk has space.
        retained: Option<Index>,
    },
    /// Remove the WAL segments that the last purge kept for a follower.
    ReleaseWal,
    /// Switch to the store received from the leader. Its snapshot record must be durable in the WAL.
    Install(LogPosition),
    Restore(Restore),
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
    /// The watermark is durable.
    WatermarkSynced,
    /// The watermark's file cannot be opened, so only a commit can show how far the WAL is synced.
    WatermarkUnavailable,
    /// The disk space left for the store has changed. `Exhausted` means that a batch is waiting to be retried.
    Space(DiskSpace),
    /// A defragmentation has started and may use the store's reserve (`true`), or has ended (`false`).
    ReserveLent(bool),
    /// The store has switched to its defragmented file.
    Defragmented(defragment::Finished),
    /// There was no disk space for the `.snap` file at this index. A later snapshot replaces it.
    NoSpaceForSnapshot { index: Index },
    /// The `.snap` file at this index is durable.
    Snapshotted { index: Index },
    /// The store received from the leader is installed.
    Installed,
    /// A restart could not read the WAL.
    WalDamaged,
    /// The scrub or a defragmentation has found a corrupt value.
    ValueCorrupt(Fault),
    /// A [`Job::Restore`] has ended.
    ValueRestored,
    /// A fatal local error occurred. This is the last report.
    Failed(Fault),
}

/// The locations and retention limits of WAL segments and `.snap` files.
#[derive(Clone, Debug)]
pub struct CommitterConfig {
    pub paths: MemberPaths,
    /// Number of WAL segments to retain when purging.
    pub wals_max: usize,
    pub wal_segment_bytes: u64,
    /// Number of `.snap` files to retain.
    pub snaps_max: usize,
}

pub struct Committer<B, D: Disk> {
    store: Store<B>,
    disk: D,
    config: CommitterConfig,
    jobs: mpsc::Receiver<Job>,
    completions: mpsc::Sender<Completion>,
    defragmenter: Defragmenter<B>,
    scrubber: Scrubber,
    wal_scrubber: WalScrubber<D::File>,
    stats: Arc<CommitStats>,
    /// The snapshot index of a pending purge. WAL segments and `.snap` files not needed from there on are removed.
    purging: Option<Index>,
    /// The index of the last snapshot, if its purge was limited for a follower.
    deferred_purge: Option<Index>,
    /// The most recently purged WAL segment, and when to free the next chunk of its space.
    shrinking: Option<(Instant, ShrinkingFile<D::File>)>,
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
        config: CommitterConfig,
        jobs: mpsc::Receiver<Job>,
        completions: mpsc::Sender<Completion>,
        defragmenter: Defragmenter<B>,
    ) -> Self {
        let (stats, space) = Default::default();
        Self {
            store,
            disk,
            config,
            jobs,
            completions,
            defragmenter,
            scrubber: Scrubber::DISABLED,
            wal_scrubber: WalScrubber::new(None),
            stats,
            purging: None,
            deferred_purge: None,
            shrinking: None,
            snap_purge_at: None,
            space,
        }
    }

    #[must_use]
    pub fn with_scrubber(self, scrubber: Scrubber) -> Self {
        Self { wal_scrubber: WalScrubber::new(scrubber.interval), scrubber, ..self }
    }

    #[must_use]
    pub const fn stats(&self) -> &Arc<CommitStats> {
        &self.stats
    }

    /// Runs until the job channel is closed or a job fails.
    pub async fn run(mut self) {
        loop {
            if let Err(fault) = self.check_space().await {
                return self.fail(fault).await;
            }
            if self.deferred_purge.is_some() && self.is_wal_nearly_full().await {
                self.release_wal();
            }
            let result = tokio::select! {
                biased;
                job = self.jobs.recv(), if !self.defragmenter.has_turn() => match job {
                    Some(job) => self.execute(job).await,
                    None => return,
                },
                () = sleep_until_deadline(self.space.retry_at) => self.retry().await,
                () = self.defragmenter.due() => self.defragment().await.or_else(report_corrupt_value),
                () = std::future::ready(()), if self.purging.is_some() => self.purge().await,
                () = sleep_until_deadline(self.snap_purge_at) => self.purge_snaps().await,
                () = sleep_until_deadline(self.shrinking.as_ref().map(|(due, _)| *due)) => {
                    self.shrink().await;
                    continue;
                }
                () = self.scrubber.due() => {
                    self.scrubber.advance(self.store.backend(), &self.stats.scrub).map_or_else(report_corrupt_value, |()| Ok(None))
                }
                () = self.wal_scrubber.due() => {
                    let result = self.wal_scrubber.advance(&self.disk, &self.config.paths).await;
                    result.map(|is_damaged| is_damaged.then_some(Completion::WalDamaged))
                }
            };
            let completion = match result {
                Ok(Some(completion)) => completion,
                Ok(None) => continue,
                Err(fault) => return self.fail(fault).await,
            };
            if self.completions.send(completion).await.is_err() {
                return;
            }
        }
    }

    async fn fail(mut self, fault: Fault) {
        let is_store_corrupt = fault.is_store_corrupt();
        let _ = self.completions.send(Completion::Failed(fault)).await;
        // The driver keeps running to transfer leadership, and would take a closed queue for another failure.
        while is_store_corrupt && self.jobs.recv().await.is_some() {}
    }

    /// Refills the store's reserve and reports changes in the available space. Send errors are ignored: a closed
    /// channel ends `run` at its next step.
    async fn check_space(&mut self) -> Result<(), Fault> {
        if !self.defragmenter.needs_space() && self.space.is_lent.take().is_some() {
            let _ = self.completions.send(Completion::ReserveLent(false)).await;
        }
        let space = if self.space.stalled.is_some() {
            DiskSpace::Exhausted
        } else if self.space.is_lent != Some(true) && self.store.backend().fill_reserve().await? {
            DiskSpace::Enough
        } else {
            DiskSpace::Low
        };
        if space == DiskSpace::Enough {
            self.space.retry_at = None;
        } else {
            // Free the rest of a purged segment immediately.
            self.shrinking = None;
            self.space.retry_at.get_or_insert_with(|| Instant::now() + NO_SPACE_RETRY_INTERVAL);
        }
        if std::mem::replace(&mut self.space.reported, space) != space {
            let _ = self.completions.send(Completion::Space(space)).await;
        }
        Ok(())
    }

    /// A follower can catch up from a snapshot, so it must not fill the leader's disk.
    fn release_wal(&mut self) {
        self.purging = self.purging.max(self.deferred_purge.take());
    }

    async fn is_wal_nearly_full(&self) -> bool {
        let available = self.disk.available_bytes(&self.config.paths.wal_dir).await;
        available.is_some_and(|bytes| bytes < FREE_SEGMENTS_MIN * self.config.wal_segment_bytes)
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
            let _ = self.completions.send(Completion::ReserveLent(true)).await;
            self.space.is_lent = Some(self.store.backend().release_reserve().await?);
        }
        Ok(self.defragmenter.advance(self.store.backend(), &self.stats).await?.map(Completion::Defragmented))
    }

    async fn execute(&mut self, job: Job) -> Result<Option<Completion>, Fault> {
        match job {
            Job::Commit(batch) => self.commit(batch).await,
            Job::SyncWatermark => {
                let is_synced = wal::Watermark::sync(&self.disk, &self.config.paths.wal_dir).await?;
                Ok(Some(if is_synced { Completion::WatermarkSynced } else { Completion::WatermarkUnavailable }))
            }
            Job::Snapshot(file) => {
                let index = file.position.index;
                match snap::save_timed(&self.disk, &self.config.paths.snap(), &file, &self.stats).await {
                    Err(fault) if fault.is_no_space() => {
                        if !std::mem::replace(&mut self.space.has_snap_failed, true) {
                            tracing::warn!(%fault, "failed to write a .snap file; retrying after the next commit");
                        }
                        return Ok(Some(Completion::NoSpaceForSnapshot { index }));
                    }
                    result => result?,
                }
                self.space.has_snap_failed = false;
                Ok(Some(Completion::Snapshotted { index }))
            }
            Job::Purge { snapshot_index, retained } => {
                let retained = retained.filter(|retained| *retained < snapshot_index);
                self.deferred_purge = retained.and(Some(snapshot_index));
                self.purging = self.purging.max(retained.or(Some(snapshot_index)));
                Ok(None)
            }
            Job::ReleaseWal => {
                self.release_wal();
                Ok(None)
            }
            Job::Restore(restore) => self.restore(restore).await.map(|()| Some(Completion::ValueRestored)),
            Job::Install(position) => self.install(position).await.map(|()| Some(Completion::Installed)),
        }
    }

    /// The row keeps its checksum, so no digest, scrub or copy of the store needs to know.
    async fn restore(&self, Restore { key, value, responder }: Restore) -> Result<(), Fault> {
        let backend = self.store.backend();
        let is_done = match backend.get(Bucket::Key, &key) {
            // A compaction or a snapshot came first.
            Ok(_) => true,
            Err(fault) => {
                let Some(corrupt) = fault.corrupt_value() else { return Err(fault) };
                backend.check_history_pages(&key)?;
                value.as_ref().is_some_and(|value| checksum(Bucket::Key, &key, value) == corrupt.checksum)
                    && backend.load(&[RawRow { bucket: Bucket::Key, key, value }]).await? == CommitOutcome::Done
            }
        };
        let _ = responder.send(is_done);
        Ok(())
    }

    async fn install(&mut self, position: LogPosition) -> Result<(), Fault> {
        let next = self.store.staged().take().expect("a snapshot is staged before Raft sees it");
        assert_eq!(next.applied().index, position.index, "only one snapshot is staged at a time");
        Failpoint::RaftBeforeApplySnap.hit();
        self.defragmenter.on_replaced(self.store.backend()).await;
        self.scrubber.on_replaced();
        Failpoint::ApplyBeforeOpenSnapshot.hit();
        received::install(&self.disk, &self.config.paths, position).await?;
        tracing::info!("applySnapshot: opened snapshot backend");
        Failpoint::ApplyAfterOpenSnapshot.hit();
        if next.is_partial() {
            return Err(Fault::NeedsReload);
        }
        self.store.install(next).await;
        Ok(())
    }

    /// Removes one WAL segment, so that jobs can run in between. After the last one, schedules the purge of `.snap`
    /// files.
    async fn purge(&mut self) -> Result<Option<Completion>, Fault> {
        let Some(snapshot_index) = self.purging else { return Ok(None) };
        if let Some(file) =
            wal::purge_one(&self.disk, &self.config.paths.wal_dir, self.config.wals_max, snapshot_index).await?
        {
            // This frees the rest of the previous segment at once: the WAL must not grow faster than it is freed.
            self.shrinking =
                log_shrink_error(ShrinkingFile::begin_wal_segment(file).await).map(|file| (Instant::now(), file));
        } else {
            self.purging = None;
            self.snap_purge_at.get_or_insert_with(|| Instant::now() + SNAP_PURGE_DELAY);
        }
        Ok(None)
    }

    async fn purge_snaps(&mut self) -> Result<Option<Completion>, Fault> {
        self.snap_purge_at = None;
        snap::purge(&self.disk, &self.config.paths.snap(), self.config.snaps_max).await?;
        Ok(None)
    }

    /// Frees one chunk of a purged segment.
    async fn shrink(&mut self) {
        let Some((_, mut file)) = self.shrinking.take() else { return };
        self.shrinking = log_shrink_error(file.advance().await).map(|pause| (Instant::now() + pause, file));
    }

    /// Returns `None` if the disk is full. The batch is then kept for a retry.
    async fn commit(&mut self, batch: Arc<Batch>) -> Result<Option<Completion>, Fault> {
        #[cfg(mutants)]
        if let Some(completion) = self.commit_in_parts(&batch).await? {
            return Ok(Some(completion));
        }
        let started = Instant::now();
        let adjustment = self.scrubber.prepare(self.store.backend(), &batch)?;
        let schedules_compaction =
            failpoints::ENABLED && batch.tables.contains_key(&(Bucket::Meta, buckets::SCHEDULED_COMPACTION.into()));
        if schedules_compaction {
            Failpoint::CompactBeforeCommitScheduledCompact.hit();
        }
        if self.store.backend().commit(&batch).await? == CommitOutcome::NoSpace {
            self.space.stalled = Some(batch);
            return Ok(None);
        }
        if schedules_compaction {
            Failpoint::CompactAfterCommitScheduledCompact.hit();
        }
        let duration = started.elapsed();
        self.stats.commit.observe(duration);
        self.scrubber.on_committed(adjustment);
        self.defragmenter.on_committed(self.store.backend(), &batch).await?;
        self.defragmenter.start_turn(&batch, duration);
        let size = self.store.backend().size().await?;
        Ok(Some(Completion::Committed { applied: batch.applied, size }))
    }
}

fn report_corrupt_value(fault: Fault) -> Result<Option<Completion>, Fault> {
    if fault.corrupt_value().is_some() { Ok(Some(Completion::ValueCorrupt(fault))) } else { Err(fault) }
}

/// Logs a failure to shrink a file incrementally. Its space is then freed when the file is closed.
fn log_shrink_error<T>(result: std::io::Result<Option<T>>) -> Option<T> {
    result
        .inspect_err(|error| tracing::warn!(%error, "failed to shrink a purged WAL segment incrementally"))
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
    if mutated!(IndexBeforeRows) {
        return Ok(Some(Batch { applied: batch.applied, ..Batch::default() }));
    }
    let mut part = batch.clone();
    if mutated!(RowsBeforeIndex) {
        let index = backend.get(Bucket::Meta, buckets::APPLIED_INDEX)?.unwrap_or_default();
        part.applied.index = Index(index.as_ref().try_into().map_or(0, u64::from_be_bytes));
        return Ok(Some(part));
    }
    if mutated!(CompactionNotStored) {
        part.tables.retain(|(bucket, key), _| *bucket != Bucket::Meta || **key != *buckets::SCHEDULED_COMPACTION);
    }
    if mutated!(AlarmNotStored) {
        part.tables.retain(|(bucket, _), value| *bucket != Bucket::Alarm || value.is_none());
    }
    Ok((part.tables.len() < batch.tables.len()).then_some(part))
}
