//! Schedules the driver's WAL writes, store commits and snapshot records.
//!
//! Crash safety depends on this order:
//!
//! 1. A batch is committed only after its entries are durable in the WAL. They may be applied in memory before.
//! 2. A snapshot record is written only after the store is durable at its index.
//! 3. WAL segments are released only after that record is durable.

mod log_snapshots;

use std::sync::Arc;
use std::time::Duration;

use detcd_core::ids::Index;
use detcd_core::raft::{LogPosition, Raft, Sync, Write};
use tokio::sync::oneshot;

pub use self::log_snapshots::SnapshotInterval;
use self::log_snapshots::{LogSnapshotState, LogSnapshots};
use super::deferral::{self, DueBatch};
use super::wal_queue::WalQueue;
use super::{Settings, WorkerQueues};
use crate::clock::Instant;
use crate::fault::Fault;
use crate::handle::Request;
use crate::limits;
use crate::marks::Mark;
use crate::mutants::mutated;
use crate::store::Store;
use crate::store::backend::{Backend, Size};
use crate::store::batch::Batch;
use crate::wal::{self, DiskSpace};
use crate::workers::apply::ApplyBudget;
use crate::workers::commit::{Completion, Job};
use crate::workers::defragment;

/// The interval between attempts to allocate space on a full disk.
const SPACE_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long a graceful shutdown waits for the final commit.
pub(super) const FINAL_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Durability<B> {
    pub(super) store: Store<B>,
    pub(super) workers: WorkerQueues,
    /// Writes that have not been sent to the WAL writer yet.
    pub(super) outgoing: wal::Batch,
    wal_queue: WalQueue,
    /// The request that woke the driver. It is processed before those in the queue.
    pub(super) first_request: Option<Request>,
    /// The index up to which the in-memory Raft log was trimmed.
    pub(super) trimmed: Index,
    /// The next purge keeps the WAL from this entry on, for a follower that needs it.
    pub(super) retained: Option<Index>,
    settings: Settings,
    batching: Batching,
    /// When the open batch got its first change.
    opened_at: Instant,
    is_syncing_watermark: bool,
    /// The applied index of the last batch. Entries that change no row advance it only on demand.
    sealed: Index,
    /// The sealed batch, while it waits for the WAL.
    unsynced_batch: Option<Arc<Batch>>,
    space: Space,
    flushes: Flushes,
    snapshots: LogSnapshots,
}

/// Disk space, as the WAL writer and the committer last reported it.
#[derive(Debug, Default)]
struct Space {
    wal: DiskSpace,
    store: DiskSpace,
    /// When the WAL writer should retry its allocation, while it is short of space.
    retry_at: Option<Instant>,
    /// Whether a defragmentation uses the store's reserve, which the next WAL segment must not take.
    is_reserve_lent: bool,
}

/// The committer's next job.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Batching {
    /// There is nothing to commit.
    Idle,
    /// Commit the open batch by this deadline.
    Due(Instant),
    /// The commit of the open batch is [deferred](deferral). The watermark is synced up to this index instead.
    Deferred(Index),
    /// Install the leader's snapshot once no commit is in flight. The snapshot covers any other applied changes.
    Install(LogPosition),
    /// Send nothing until the snapshot is installed.
    Installing,
}

/// Callers that wait for applied changes to become durable in the store.
#[derive(Debug, Default)]
struct Flushes {
    /// Waiting for the open batch.
    open: Vec<oneshot::Sender<()>>,
    /// Waiting for the batch that is being committed.
    sealed: Vec<oneshot::Sender<()>>,
    is_committing: bool,
}

impl<B: Backend> Durability<B> {
    pub(super) fn new(store: Store<B>, workers: WorkerQueues, settings: Settings) -> Self {
        let cluster_version = store.membership().cluster_version();
        let state = LogSnapshotState::Idle(settings.snapshot_index);
        let durable = store.applied();
        Self {
            store,
            workers,
            outgoing: wal::Batch::default(),
            wal_queue: WalQueue::default(),
            first_request: None,
            trimmed: settings.snapshot_index,
            retained: None,
            batching: Batching::Idle,
            opened_at: Instant::now(),
            is_syncing_watermark: false,
            sealed: durable.index,
            unsynced_batch: None,
            space: Space::default(),
            flushes: Flushes::default(),
            snapshots: LogSnapshots {
                state,
                durable,
                installed: Index::ZERO,
                cluster_version,
                force_at: None,
                row_bytes: 0,
                cached_json: None,
            },
            settings,
        }
    }

    /// Queues a WAL write that Raft requested.
    pub(super) fn push(&mut self, write: Write) {
        self.outgoing.writes.push(write);
    }

    /// Starts a new WAL segment and then a snapshot in it, unless a forced snapshot is still waiting for an entry.
    pub(super) fn snapshot_in_new_segment(&mut self) {
        self.outgoing.cuts |= self.snapshots.force_at.is_none();
    }

    /// Whether the WAL writer is keeping up, or the quorum commits without it. The log's memory limit still applies.
    pub(super) fn accepts_proposals(&self, raft: &Raft) -> bool {
        raft.persisted() < raft.commit() || !self.has_urgent_writes()
    }

    /// Whether the committer has a batch.
    pub(super) const fn is_committing(&self) -> bool {
        self.flushes.is_committing
    }

    /// Whether the queued writes justify waking the WAL writer. A commit index update alone does not: a crash may lose
    /// it anyway, so it waits for the next write that needs an fsync.
    pub(super) fn has_urgent_writes(&self) -> bool {
        let wal::Batch { writes, snapshot, cuts } = &self.outgoing;
        *cuts
            || snapshot.is_some()
            || limits::LAZY_WRITES_MAX <= writes.len()
            || writes.iter().any(|write| write.sync == Sync::Required)
    }

    /// The disk space left for entries. While the store cannot commit, entries are accepted until the overlay is full.
    pub(super) fn space(&self) -> DiskSpace {
        let is_buffered = self.space.store == DiskSpace::Exhausted && self.can_apply();
        self.space.wal.max(if is_buffered { DiskSpace::Low } else { self.space.store })
    }

    /// Whether the WAL or the store waits for disk space, so that no snapshot could be installed.
    pub(super) fn is_stalled(&self) -> bool {
        self.space.wal.max(self.space.store) == DiskSpace::Exhausted
    }

    pub(super) const fn election_timeout(&self) -> Duration {
        self.settings.election_timeout
    }

    fn set_space(&mut self, wal: DiskSpace, store: DiskSpace) {
        let before = self.space.wal.max(self.space.store);
        (self.space.wal, self.space.store) = (wal, store);
        self.space.retry_at = (wal != DiskSpace::Enough).then(|| Instant::now() + SPACE_RETRY_INTERVAL);
        if before == DiskSpace::Enough
            && let LogSnapshotState::Idle(last_snapshot) = self.snapshots.state
        {
            // A snapshot record releases WAL segments beyond --max-wals.
            self.snapshots.force_at = self.snapshots.force_at.max(Some(last_snapshot.next()));
        }
        let hint = "free space on the file system of the data directory or WAL directory; no restart is needed";
        let short = match (wal, store) {
            (DiskSpace::Enough, _) => "store",
            (_, DiskSpace::Enough) => "WAL",
            _ => "WAL and store",
        };
        match wal.max(store) {
            space if space == before => {}
            DiskSpace::Enough => tracing::info!("the disk has free space again; accepting writes"),
            DiskSpace::Low => tracing::error!(short, hint, "the disk is full; refusing writes that add data"),
            DiskSpace::Exhausted => tracing::error!(short, hint, "the disk is full and the reserve is used up"),
        }
    }

    /// The number of applied entries kept in memory for slow followers.
    pub(super) const fn catch_up_entries(&self) -> u64 {
        self.settings.catch_up_entries
    }

    /// Whether the overlay has capacity for more changes.
    pub(super) fn can_apply(&self) -> bool {
        if mutated!(OverlayUnbounded) {
            return true;
        }
        self.store.is_overlay_within(self.settings.overlay_max)
    }

    /// The limit on apply work per iteration of the driver loop.
    pub(super) const fn apply_budget(&self) -> ApplyBudget {
        self.settings.apply_budget
    }

    /// Notifies `responder` once everything applied so far is durable in the store.
    pub(super) fn flush(&mut self, responder: oneshot::Sender<()>) {
        let is_sealed = self.store.applied().index <= self.sealed;
        match self.store.batch_status() {
            (0, false) if is_sealed => drop(responder.send(())),
            (0, true) if is_sealed => self.flushes.sealed.push(responder),
            _ => self.flushes.open.push(responder),
        }
    }

    pub(super) fn commit_deadline(&self) -> Option<Instant> {
        match self.batching {
            Batching::Due(due) => Some(due),
            Batching::Deferred(_) => Some(self.opened_at + deferral::AGE_MAX),
            Batching::Idle | Batching::Install(_) | Batching::Installing => None,
        }
    }

    /// Schedules the installation of a snapshot from the leader.
    pub(super) const fn install(&mut self, position: LogPosition) {
        self.batching = Batching::Install(position);
    }

    /// The snapshot is installed and durable at `applied`, which is now the WAL's newest snapshot record.
    pub(super) fn on_installed(&mut self, applied: Index) {
        (self.batching, self.trimmed) = (Batching::Idle, applied);
        self.sealed = applied;
        (self.snapshots.durable, self.snapshots.installed) = (self.store.applied(), applied);
        if let LogSnapshotState::Idle(last_snapshot) = &mut self.snapshots.state {
            *last_snapshot = applied;
        }
        for responder in std::mem::take(&mut self.flushes.open) {
            self.flush(responder);
        }
    }

    /// The next commit deadline, allocation retry or overdue WAL batch.
    pub(super) fn deadline(&self) -> Option<Instant> {
        // While a commit is in flight, its completion wakes the driver, so no timer is needed.
        let (_, committing) = self.store.batch_status();
        [self.commit_deadline().filter(|_| !committing), self.space.retry_at, self.wal_queue.due]
            .into_iter()
            .flatten()
            .min()
    }

    /// Handles a report from the WAL writer. Returns how many writes became durable.
    pub(super) fn on_report(&mut self, report: Option<wal::Report>) -> Result<Option<u32>, Fault> {
        match report {
            Some(wal::Report::Persisted { writes }) => return Ok(Some(writes)),
            Some(wal::Report::SnapshotSaved { index }) => {
                tracing::info!("snapshot-index" = index.0, "saved snapshot to disk");
                self.snapshots.state = LogSnapshotState::Idle(index);
                self.submit_job(Job::Purge { snapshot_index: index, retained: self.retained })?;
            }
            Some(wal::Report::Cut { index }) => self.snapshots.force_at = self.snapshots.force_at.max(Some(index)),
            Some(wal::Report::Space(wal)) => self.set_space(wal, self.space.store),
            Some(wal::Report::Failed(fault)) => return Err(fault),
            None => return Err(Fault::TaskExited("the WAL writer")),
        }
        Ok(None)
    }

    /// Drops the sealed batch from the overlay, because the backend now serves its rows.
    fn retire_committed_batch(&self, size: Size) {
        if mutated!(OverlayDroppedAtSeal) {
            return;
        }
        self.store.retire(size);
    }

    fn on_defragmented(&self, finished: defragment::Finished) {
        self.store.record_size(finished.size);
        for request in finished.requests {
            let _ = request.send(Ok(()));
        }
    }

    /// Handles a completion from the committer.
    pub(super) fn on_completion(&mut self, completion: Option<Completion>) -> Result<(), Fault> {
        match completion {
            Some(Completion::Committed { applied, size }) => {
                self.retire_committed_batch(size);
                (self.snapshots.durable, self.flushes.is_committing) = (applied, false);
                for responder in self.flushes.sealed.drain(..) {
                    let _ = responder.send(());
                }
                if mutated!(MarkBeforeStoreDurable) {
                    return self.maybe_snapshot(self.store.applied());
                }
                self.maybe_snapshot(applied)?;
            }
            Some(Completion::WatermarkSynced) => self.is_syncing_watermark = false,
            Some(Completion::WatermarkUnavailable) => {
                self.is_syncing_watermark = false;
                // Nobody waits for this flush. It only makes the commit start now.
                self.flush(oneshot::channel().0);
            }
            Some(Completion::Space(store)) => self.set_space(self.space.wal, store),
            Some(Completion::ReserveLent(is_reserve_lent)) => self.space.is_reserve_lent = is_reserve_lent,
            Some(Completion::Defragmented(finished)) => self.on_defragmented(finished),
            Some(Completion::NoSpaceForSnapshot { index }) => {
                self.snapshots.state = LogSnapshotState::Idle(index);
                self.snapshots.force_at = self.snapshots.force_at.max(Some(index.next()));
            }
            Some(Completion::Snapshotted { index }) => {
                if let LogSnapshotState::Saving(record) =
                    std::mem::replace(&mut self.snapshots.state, LogSnapshotState::Recording)
                {
                    assert!(record.position.index == index, "one snapshot at a time");
                    self.outgoing.snapshot = Some(record);
                }
            }
            Some(
                Completion::Installed
                | Completion::WalDamaged
                | Completion::ValueCorrupt(_)
                | Completion::ValueRestored,
            ) => unreachable!("handled by the driver loop"),
            Some(Completion::Failed(fault)) => return Err(fault),
            None => return Err(Fault::TaskExited("the committer")),
        }
        Ok(())
    }

    /// Sends queued writes to the WAL writer and, if a commit is due, the open batch to the committer.
    pub(super) fn dispatch(&mut self, raft: &Raft, now: Instant) -> Result<(), Fault> {
        if self.has_urgent_writes() {
            self.wal_queue.offer(&self.workers.wal, &mut self.outgoing, now).map_err(|_| self.wal_writer_fault())?;
        } else {
            self.wal_queue.due = None;
        }
        if self.space.retry_at.is_some_and(|due| due <= now) {
            self.space.retry_at = Some(now + SPACE_RETRY_INTERVAL);
            let has_priority = !self.space.is_reserve_lent && self.space.store != DiskSpace::Exhausted;
            if has_priority || self.space.wal == DiskSpace::Exhausted {
                // An empty batch makes the WAL writer retry. If its queue is full, the next attempt follows soon.
                let _ = self.workers.wal.try_send(wal::Batch::default());
            }
            // No further commit may come to trigger the snapshot.
            if self.batching == Batching::Idle {
                self.maybe_snapshot(self.snapshots.durable)?;
            }
        }
        // Under a quota, the disk fills up although it reports free space. No snapshot record may fit by then.
        if self.space() != DiskSpace::Enough
            && self.workers.jobs.capacity() == self.workers.jobs.max_capacity()
            && self.retained.take().is_some()
        {
            self.submit_job(Job::ReleaseWal)?;
        }
        self.seal_if_due(raft, now)?;
        self.commit_if_synced(raft.persisted())
    }

    pub(super) fn commit_if_synced(&mut self, mut persisted: Index) -> Result<(), Fault> {
        if mutated!(StoreAheadOfWal) {
            persisted = self.sealed;
        }
        let Some(batch) = self.unsynced_batch.take_if(|batch| batch.applied.index <= persisted) else { return Ok(()) };
        self.flushes.is_committing = true;
        self.submit_job(Job::Commit(batch))
    }

    fn seal_if_due(&mut self, raft: &Raft, now: Instant) -> Result<(), Fault> {
        let (operations, committing) = self.store.batch_status();
        let pending = self.store.applied();
        let overdue_entries = self.entries_beyond_snapshot_count(pending.index);
        // A snapshot needs a commit, also after entries that write no rows, such as failed transactions.
        let is_forced = self.snapshots.force_at.is_some_and(|from| self.sealed < from && from <= pending.index)
            || self.sealed < pending.index && overdue_entries.is_some();
        let due = match self.batching {
            Batching::Install(position) if !committing => {
                self.batching = Batching::Installing;
                return self.submit_job(Job::Install(position));
            }
            Batching::Install(_) | Batching::Installing => return Ok(()),
            Batching::Idle | Batching::Due(_) if operations == 0 && self.flushes.open.is_empty() && !is_forced => {
                self.batching = Batching::Idle;
                return Ok(());
            }
            Batching::Idle => {
                self.opened_at = now;
                now + self.settings.batch_interval
            }
            Batching::Due(due) => due,
            Batching::Deferred(synced) if synced == pending.index => self.opened_at + deferral::AGE_MAX,
            Batching::Deferred(_) => (now + self.settings.batch_interval).min(self.opened_at + deferral::AGE_MAX),
        };
        if self.batching != Batching::Deferred(pending.index) {
            self.batching = Batching::Due(due);
        }
        let is_needed = operations >= self.settings.batch_operations
            || !self.flushes.open.is_empty()
            // Committing at the first such entry puts the snapshot where etcd's is.
            || overdue_entries == Some(0)
            || !self.can_apply();
        if committing {
            self.batching = Batching::Due(due.max(now + self.settings.batch_interval));
            return Ok(());
        }
        if !is_needed && due <= now && !is_forced && self.may_defer(raft, now) {
            Mark::CommitDeferred.hit();
            self.batching = Batching::Deferred(pending.index);
            self.is_syncing_watermark = true;
            return self.submit_job(Job::SyncWatermark);
        }
        if is_needed || due <= now {
            assert!(pending.index <= raft.commit(), "only committed entries are applied");
            self.batching = Batching::Idle;
            let batch = self.store.seal();
            self.sealed = batch.applied.index;
            self.snapshots.row_bytes += batch.row_bytes as u64;
            self.flushes.sealed = std::mem::take(&mut self.flushes.open);
            if mutated!(OverlayDroppedAtSeal) {
                self.store.retire(self.store.size());
            }
            self.unsynced_batch = Some(batch);
        }
        Ok(())
    }

    /// Whether a sync of the watermark may replace the commit that is due.
    fn may_defer(&self, raft: &Raft, now: Instant) -> bool {
        // During any trouble the store is kept current, because an operator may soon need its file.
        let is_healthy = self.space() == DiskSpace::Enough && !self.is_syncing_watermark;
        let (operations, row_bytes) = self.store.pending();
        let is_in_wal = self.store.applied().index <= raft.persisted();
        let batch = DueBatch { age: now - self.opened_at, operations, row_bytes, is_in_wal };
        self.settings.defers_commits && is_healthy && batch.may_be_deferred() && self.store.has_only_routine_changes()
    }

    /// The committer's queue has capacity for one job of each kind, so it is never full.
    fn submit_job(&mut self, job: Job) -> Result<(), Fault> {
        self.workers.jobs.try_send(job).map_err(|_| self.committer_fault())
    }

    /// Why the WAL writer exited: the fault in an unread report, if there is one.
    fn wal_writer_fault(&mut self) -> Fault {
        let mut reports = std::iter::from_fn(|| self.workers.reports.try_recv().ok());
        let failure = reports.find_map(|report| match report {
            wal::Report::Failed(fault) => Some(fault),
            _ => None,
        });
        failure.unwrap_or(Fault::TaskExited("the WAL writer"))
    }

    /// Why the committer exited.
    fn committer_fault(&mut self) -> Fault {
        let mut completions = std::iter::from_fn(|| self.workers.completions.try_recv().ok());
        let failure = completions.find_map(|completion| match completion {
            Completion::Failed(fault) => Some(fault),
            _ => None,
        });
        failure.unwrap_or(Fault::TaskExited("the committer"))
    }

    /// Commits all applied changes on graceful shutdown, so that the next start has little to replay. Skipping this
    /// loses no data.
    pub(super) async fn finish(mut self) -> Result<(), Fault> {
        // If the queue is full, this drops no more than a crash would.
        let _ = self.workers.wal.try_send(std::mem::take(&mut self.outgoing));
        if self.space.store == DiskSpace::Exhausted {
            // The next start replays it from the WAL.
            return Ok(());
        }
        if matches!(self.batching, Batching::Install(_) | Batching::Installing) {
            // The applied changes belong to the store that is being replaced.
            return Ok(());
        }
        let timeout = tokio::time::sleep(FINAL_COMMIT_TIMEOUT);
        tokio::pin!(timeout);
        loop {
            let (operations, committing) = self.store.batch_status();
            if !committing && operations == 0 {
                return Ok(());
            }
            if !committing {
                let batch = self.store.seal();
                self.submit_job(Job::Commit(batch))?;
            }
            tokio::select! {
                biased;
                completion = self.workers.completions.recv() => match completion {
                    Some(Completion::Committed { size, .. }) => self.store.retire(size),
                    Some(Completion::Defragmented(finished)) => self.on_defragmented(finished),
                    Some(Completion::Failed(fault)) => return Err(fault),
                    Some(Completion::Space(DiskSpace::Exhausted)) | None => return Ok(()),
                    Some(
                        Completion::Snapshotted { .. }
                        | Completion::NoSpaceForSnapshot { .. }
                        | Completion::Space(_) | Completion::ReserveLent(_)
                        | Completion::WatermarkSynced | Completion::WatermarkUnavailable
                        | Completion::Installed | Completion::WalDamaged
                        | Completion::ValueCorrupt(_) | Completion::ValueRestored,
                    ) => {}
                },
                () = &mut timeout => return Ok(()),
            }
        }
    }
}
