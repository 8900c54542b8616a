//! The committer: sealed batches into the backend, log snapshots into `.snap` files, old log files out of the way, a leader's store into its place. One job at a time, in order; when there is none, the next bit
//! of a defragmentation.
//!
//! It owns a thread in production because its jobs block. A batch that finds no disk space is retried, while purges and defragmentation, which free space, continue; any other failure ends the member.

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

/// How long a batch waits between two attempts on a full disk.
const NO_ROOM_PAUSE: Duration = Duration::from_millis(500);

/// How long excess `.snap` files stay. etcd purges at this interval, and backup scripts may still be reading one.
const SNAP_PURGE_DELAY: Duration = Duration::from_secs(30);

/// What the driver asks for.
#[derive(Debug)]
pub enum Job {
    /// Make a batch durable.
    Commit(Arc<Batch>),
    /// Write a `.snap` file; the store is durable at its index or beyond.
    Snapshot(Snapshot),
    /// Remove log files that a durable mark released and `.snap` files, but for the newest ones.
    Purge {
        /// The mark.
        mark: Index,
    },
    /// Go on with the store that a leader sent; the log's record of it is durable.
    Install(LogPosition),
}

/// What came of it.
#[derive(Debug)]
pub enum Completion {
    /// The batch is durable.
    Committed {
        /// The log position it brought the store to.
        applied: Applied,
        /// The store's size now.
        size: Size,
    },
    /// The disk space left for the store has changed. `Exhausted` means that a batch waits and is retried.
    Space(DiskSpace),
    /// A defragmentation has begun, and may use the store's reserve, or has ended.
    ReserveLent(bool),
    /// The store lies in another file now.
    Defragmented {
        /// Its size now.
        size: Size,
    },
    /// The disk has no room for the `.snap` file of this index; another one is made later.
    NoRoomToSnapshot {
        /// Its index.
        index: Index,
    },
    /// The `.snap` file of this index is durable.
    Snapshotted {
        /// Its index.
        index: Index,
    },
    /// The store is the one that a leader sent.
    Installed,
    /// The machine failed. Nothing follows.
    Failed(Fault),
}

/// Where log files and `.snap` files are.
#[derive(Clone, Debug)]
pub struct Places {
    /// The member's directories.
    pub paths: MemberPaths,
    /// How many released log files stay.
    pub wals_max: usize,
    /// How many `.snap` files stay.
    pub snaps_max: usize,
}

/// The task that commits.
pub struct Committer<B, D: Disk> {
    store: Store<B>,
    disk: D,
    places: Places,
    jobs: mpsc::Receiver<Job>,
    done: mpsc::Sender<Completion>,
    defragmenter: Defragmenter<B>,
    stats: Arc<CommitStats>,
    /// Files of the log and `.snap` files are removed that nobody needs from this mark on.
    purging: Option<Index>,
    /// The file of the log that was removed last, and when the next piece of its room is given back.
    leaving: Option<(Instant, Shrinking<D::File>)>,
    /// When to purge `.snap` files.
    snap_purge_at: Option<Instant>,
    space: StoreSpace,
}

/// The committer's view of disk space.
#[derive(Default)]
struct StoreSpace {
    /// What was last reported to the driver.
    reported: DiskSpace,
    /// The batch that found no space.
    stalled: Option<Arc<Batch>>,
    /// When to retry, while space is short.
    retry_at: Option<Instant>,
    /// While a defragmentation runs, whether it uses the reserve.
    is_lent: Option<bool>,
    /// Whether the last .snap file found no space. Only the first failure in a row is logged.
    has_snap_failed: bool,
}

impl<B: Backend, D: Disk> Committer<B, D> {
    /// A committer fed by `jobs` that reports to `done`.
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

    /// What is counted.
    #[must_use]
    pub const fn stats(&self) -> &Arc<CommitStats> {
        &self.stats
    }

    /// Works until its feeder is gone or a job fails.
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

    /// Refills the store's reserve and reports changes of the space left. A closed queue ends `run` at its next step.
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
            // A purged segment is released at once.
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
            // An earlier one goes at once: the log must not grow faster than it leaves.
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

    /// Gives back a piece of a removed file.
    async fn shrink(&mut self) {
        let Some((_, mut file)) = self.leaving.take() else { return };
        self.leaving = or_at_once(file.advance().await).map(|rest| (Instant::now() + rest, file));
    }

    /// `None`: the disk is full, and the batch is kept for a retry.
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

/// Where giving back room bit by bit fails, it comes back when the file is closed.
fn or_at_once<T>(shrunk: std::io::Result<Option<T>>) -> Option<T> {
    shrunk
        .inspect_err(|error| tracing::warn!(%error, "cannot give back the room of a log file bit by bit"))
        .ok()
        .flatten()
}

#[cfg(mutants)]
impl<B: Backend, D: Disk> Committer<B, D> {
    /// Commits a part of a batch ahead of the rest, or nothing but that part, if such a bug is planted.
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

/// What a committer with such a bug makes durable on its own, ahead of the rest of a batch.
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
