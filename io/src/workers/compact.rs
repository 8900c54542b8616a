//! The compactor: removes compacted rows in the background, without blocking the applier or clients.
//!
//! One sweep runs at a time. It yields between batches of visited keys and pauses after each batch of removed rows. It
//! also computes etcd's compaction hash, which members compare. A crash during a sweep loses nothing: the scheduled
//! compaction is in the store, and the sweep restarts at the next startup.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::clock::{Instant, wall_millis};
use crate::fault::Fault;
use crate::handle::{DriverHandle, ProposeError};
use crate::mutants::mutated;
use crate::stats::add;
use crate::store::Store;
use crate::store::backend::Backend;
use crate::store::buckets::RevisionKey;
use crate::store::compaction::{Due, READERS_PATIENCE, READERS_PAUSE};
use crate::store::hash::{HashKeys, Hashed, KeysHash};
use crate::turn;

/// Keys visited or rows found per step. The index is locked for one step, which always finishes its current key.
const WORK_PER_STEP: usize = 500;
/// Number of batches of rows that are taken from the index together and sorted. The rows of a frequently written key
/// are scattered over the store, so unsorted batches would repeatedly rewrite one page per row.
const STEPS_AT_ONCE: usize = 256;
/// Upper bound on the rows sorted together, regardless of the batch size. The history of the last key may exceed it.
const ROWS_AT_ONCE_MAX: usize = 256_000;

/// Throttling of a sweep.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct CompactionPace {
    /// Rows hashed or removed between two pauses (`--compaction-batch-limit`).
    pub rows: usize,
    /// The pause between batches (`--compaction-sleep-interval`).
    pub pause: Duration,
}

pub struct Compactor<B> {
    store: Store<B>,
    driver: DriverHandle,
    pace: CompactionPace,
    faults: mpsc::Sender<Fault>,
}

/// The reason a sweep was interrupted.
enum Ended {
    /// The member is stopping.
    Stopped,
    /// A fatal local error occurred.
    Faulted(Fault),
}

impl From<ProposeError> for Ended {
    fn from(_: ProposeError) -> Self {
        Self::Stopped
    }
}

impl From<Fault> for Ended {
    fn from(fault: Fault) -> Self {
        Self::Faulted(fault)
    }
}

impl<B: Backend> Compactor<B> {
    /// Creates a compactor that makes its changes durable through `driver` and sends fatal errors to `faults`.
    #[must_use]
    pub fn new(store: Store<B>, driver: DriverHandle, pace: CompactionPace, faults: mpsc::Sender<Fault>) -> Self {
        assert!(0 < pace.rows, "a step without budget would never end");
        Self { store, driver, pace, faults }
    }

    /// Runs until the driver stops or a fatal error occurs.
    pub async fn run(self) {
        loop {
            match self.store.unless_replaced(self.sweep_all()).await {
                // A snapshot replaced the store. Start over with the new store's pending sweeps.
                None => {}
                Some(Ended::Stopped) => return,
                // If the channel is full, another fault is already queued.
                Some(Ended::Faulted(fault)) => return drop(self.faults.try_send(fault)),
            }
        }
    }

    async fn sweep_all(&self) -> Ended {
        loop {
            while let Some(due) = self.store.sweep_due() {
                if let Err(ended) = self.sweep(due).await {
                    return ended;
                }
            }
            tokio::select! {
                biased;
                () = self.driver.stopped() => return Ended::Stopped,
                () = self.store.compaction_applied() => {}
            }
        }
    }

    async fn sweep(&self, due: Due) -> Result<(), Ended> {
        let began = Instant::now();
        while self.store.has_earlier_readers() && Instant::now() < began + READERS_PATIENCE {
            tokio::time::sleep(READERS_PAUSE).await;
        }
        let hash = match due.hashed_from {
            Some(previous) => Some(self.hash(due.revision, previous).await?),
            None => None,
        };
        let revision = due.revision;
        self.store.begin_sweep(revision);
        let (mut from, mut is_done, mut rows) = (None::<Bytes>, false, 0);
        let stats = &self.store.stats().sweeps;
        let mut in_index = Duration::ZERO;
        while !is_done {
            let mut dead = Vec::new();
            (from, is_done) = self.gather(revision, from, &mut dead, &mut in_index).await;
            // Sort into storage order, so that adjacent rows are removed together.
            dead.sort_unstable();
            rows += dead.len();
            for part in dead.chunks(if mutated!(SweepUnbounded) { usize::MAX } else { self.pace.rows }) {
                let step = Instant::now();
                self.store.remove(part);
                self.driver.flush().await?;
                stats.step.observe(step.elapsed());
                tokio::time::sleep(self.pace.pause).await;
            }
        }
        let step = Instant::now();
        let ended = self.store.end_sweep(revision, hash);
        self.driver.flush().await?;
        drop(ended);
        stats.step.observe(step.elapsed());
        stats.index.observe(in_index);
        stats.sweep.observe(began.elapsed());
        add(&stats.rows, rows as u64);
        stats.last_seconds.store(wall_millis() / 1000, Ordering::Relaxed);
        tracing::info!(
            revision,
            rows,
            took = ?(Instant::now() - began),
            hash = hash.map(|hash| hash.hash),
            "finished scheduled compaction"
        );
        Ok(())
    }

    /// Takes dead rows out of the index, starting at key `from`, until enough are collected for one sort. Returns the
    /// key to resume at and whether the sweep is complete.
    async fn gather(
        &self,
        revision: i64,
        mut from: Option<Bytes>,
        dead: &mut Vec<RevisionKey>,
        in_index: &mut Duration,
    ) -> (Option<Bytes>, bool) {
        let floor = if mutated!(SweepOneTooFar) { revision + 1 } else { revision };
        let most = self.pace.rows.saturating_mul(STEPS_AT_ONCE).min(ROWS_AT_ONCE_MAX);
        loop {
            // Honor a batch limit that is smaller than the default step.
            let work = WORK_PER_STEP.min(self.pace.rows);
            let visit = Instant::now();
            let (more, resume) = self.store.sweep(floor, from.as_deref(), work);
            *in_index += visit.elapsed();
            dead.extend(more);
            if resume.is_none() || most <= dead.len() {
                let is_done = resume.is_none();
                return (resume, is_done);
            }
            from = resume;
            turn::end().await;
        }
    }

    async fn hash(&self, revision: i64, previous: i64) -> Result<KeysHash, Fault> {
        let mut hashing = HashKeys::of_compaction(&self.store, revision, previous)?;
        loop {
            match hashing.advance(self.pace.rows)? {
                Hashed::Done(hash) => return Ok(hash),
                Hashed::Overtaken => unreachable!("nobody else sweeps"),
                Hashed::More => tokio::time::sleep(self.pace.pause).await,
            }
        }
    }
}
