//! Online defragmentation: copies the store into a fresh file that then replaces it, while reads and writes continue.
//!
//! It runs in the committer, because the copy can replace the store only between two commits. Chunks are copied while
//! no job is queued. Each is written to the disk, so a WAL fsync never waits behind many dirty pages of the copy. A
//! pause follows each chunk, and grows with clients' latency. A failed copy is removed and leaves the store unchanged.
//!
//! If fsyncs are slow, even a light load always has a commit queued, and the copy would advance by one chunk per
//! commit. So after a small commit, the copy gets a *turn* of the same duration, in which jobs wait. A large commit
//! gives it none, because clients may be waiting for the memory that the next commit frees.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use crate::clock::Instant;
use crate::failpoints::Failpoint;
use crate::fault::Fault;
use crate::marks::Mark;
use crate::member_state::MemberState;
use crate::mutants::mutated;
use crate::pacing::Pace;
use crate::stats::CommitStats;
use crate::store::backend::{Backend, Release, Size};
use crate::store::batch::Batch;
use crate::store::online_copy::{ChunkLimits, CopyPause, CopyProgress, OnlineCopy, OnlineCopyError};

/// How often to check whether a replaced store still has readers.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest turn. A commit that has hung must not delay the next one for as long again.
const TURN_MAX: Duration = Duration::from_secs(1);

/// The result of a defragmentation, with the cause on failure.
pub type Response = Result<(), String>;

/// A defragmentation request. The response is sent once the store has switched to the new file.
pub type Request = oneshot::Sender<Response>;

/// A successful defragmentation. The driver publishes the size and then responds, so that a status request that follows
/// the response reports the new size.
#[derive(Debug)]
pub struct Finished {
    pub size: Size,
    pub requests: Vec<Request>,
}

/// Defragments the store on request. Requests that arrive during a run are served together by the next run.
pub struct Defragmenter<B> {
    requests: mpsc::Receiver<Request>,
    /// How much is copied before the committer checks for jobs again.
    chunk_limits: ChunkLimits,
    state: Arc<MemberState>,
    running: Option<Run<B>>,
    /// Requests whose copy has not started yet.
    waiting: Vec<Request>,
    /// When to free the next chunk of the replaced store.
    release_due: Option<Instant>,
}

struct Run<B> {
    copier: OnlineCopy<B>,
    requests: Vec<Request>,
    /// When the next chunk is due.
    due: Instant,
    /// Chunks that are due before this time come before the committer's jobs.
    turn_end: Instant,
    pace: Pace,
    started: Instant,
}

impl<B: Backend> Defragmenter<B> {
    /// Creates a defragmenter that reads from `requests` and copies within `chunk_limits` per step.
    #[must_use]
    pub const fn new(requests: mpsc::Receiver<Request>, chunk_limits: ChunkLimits, state: Arc<MemberState>) -> Self {
        Self { requests, chunk_limits, state, running: None, waiting: Vec::new(), release_due: None }
    }

    /// Whether a copy is running or about to start.
    pub(super) const fn needs_space(&self) -> bool {
        self.running.is_some() || !self.waiting.is_empty()
    }

    /// Whether the committer's jobs wait for the next chunk.
    pub(super) fn has_turn(&self) -> bool {
        self.running.as_ref().is_some_and(|run| run.due < run.turn_end)
    }

    /// Gives a running copy its turn, if the commit of `batch` was small.
    pub(super) fn start_turn(&mut self, batch: &Batch, commit_duration: Duration) {
        let is_small = batch.row_bytes < self.chunk_limits.bytes && batch.operations() < self.chunk_limits.rows;
        if is_small && let Some(run) = &mut self.running {
            run.turn_end = Instant::now() + commit_duration.min(TURN_MAX);
        }
    }

    /// Waits until there is work to do. Cancel safe.
    pub async fn due(&mut self) {
        if let Some(due) = self.release_due.or_else(|| self.running.as_ref().map(|run| run.due)) {
            return tokio::time::sleep_until(due).await;
        }
        if self.waiting.is_empty() {
            match self.requests.recv().await {
                Some(request) => self.waiting.push(request),
                // All request senders are gone.
                None => std::future::pending().await,
            }
        }
    }

    /// Performs the next step. Returns a result if the store has switched to the new file.
    ///
    /// # Errors
    /// The store itself failed. A failure of the copy is only reported to the requesters.
    pub async fn advance(&mut self, store: &B, stats: &CommitStats) -> Result<Option<Finished>, Fault> {
        if self.release_due.is_some() {
            self.release(store).await;
            return Ok(None);
        }
        let result = self.work(store, stats).await;
        stats.defragmenting.store(u64::from(self.running.is_some()), Ordering::Relaxed);
        result
    }

    async fn work(&mut self, store: &B, stats: &CommitStats) -> Result<Option<Finished>, Fault> {
        let started = Instant::now();
        let Some(mut run) = self.running.take() else {
            return self.begin(store).await.map(|()| None);
        };
        match run.copier.advance(store, run.pace.scale(self.chunk_limits)).await {
            Ok(CopyProgress::More) => {
                let now = Instant::now();
                run.due = now + run.pace.pause_after(now - started);
                self.running = Some(run);
                Ok(None)
            }
            Ok(CopyProgress::CaughtUp) => {
                let copy = run.copier.into_copy();
                // Without a reserve the new file could not even be compacted.
                let gets_reserve = store.size().await?.defrag_frees_reserve(store.reserve());
                let cause = match copy.fill_minimum_reserve().await {
                    Ok(has_reserve) => (!has_reserve && !gets_reserve).then(|| "no space left on device".to_owned()),
                    Err(fault) => Some(fault.to_string()),
                };
                if let Some(cause) = cause {
                    store.discard(copy).await;
                    return fail_requests(run.requests, OnlineCopyError::Copy(cause)).map(|()| None);
                }
                Failpoint::DefragBeforeRename.hit();
                store.replace(copy).await?;
                // The new file has no free pages. Without its reserve, the first write after the response would fail.
                while !store.fill_reserve().await? && store.release().await == Release::More {}
                self.release_due = Some(Instant::now());
                let size = store.size().await?;
                stats.defragment.observe(run.started.elapsed());
                Mark::DefragmentationFinished.hit();
                tracing::info!(size = size.allocated, in_use = size.in_use, "finished defragmenting");
                Ok(Some(Finished { size, requests: run.requests }))
            }
            Err(error) => abort_run(store, run, error).await.map(|()| None),
        }
    }

    /// Frees one chunk of the replaced store.
    async fn release(&mut self, store: &B) {
        let started = Instant::now();
        let pause = match store.release().await {
            Release::Done => None,
            Release::More => Some(CopyPause::Long.after(started.elapsed())),
            Release::InUse => Some(READER_POLL_INTERVAL),
        };
        self.release_due = pause.map(|pause| Instant::now() + pause);
    }

    async fn begin(&mut self, store: &B) -> Result<(), Fault> {
        let mut requests = std::mem::take(&mut self.waiting);
        while let Ok(request) = self.requests.try_recv() {
            requests.push(request);
        }
        tracing::info!("defragmenting");
        match OnlineCopy::begin(store).await {
            Ok(copier) => {
                Failpoint::DefragBeforeCopy.hit();
                let (now, pace) = (Instant::now(), Pace::start(Arc::clone(&self.state)));
                self.running = Some(Run { copier, requests, due: now, turn_end: now, pace, started: now });
            }
            Err(error) => fail_requests(requests, error)?,
        }
        Ok(())
    }

    /// Called when a snapshot replaces the store. A running copy is discarded, and restarts once the old store's space
    /// is freed.
    pub async fn on_replaced(&mut self, store: &B) {
        if let Some(Run { copier, requests, .. }) = self.running.take() {
            store.discard(copier.into_copy()).await;
            self.waiting.extend(requests);
        }
        self.release_due = Some(Instant::now());
    }

    /// Applies a batch that the store has just committed to the running copy.
    ///
    /// # Errors
    /// The store itself failed. A failure of the copy is only reported to the requesters.
    pub async fn on_committed(&mut self, store: &B, batch: &Batch) -> Result<(), Fault> {
        if mutated!(CopyMissesBatches) {
            return Ok(());
        }
        if mutated!(CopyKeepsTheDead) {
            return self.apply_to_copy(store, &Batch { compacted_rows: Vec::new(), ..batch.clone() }).await;
        }
        self.apply_to_copy(store, batch).await
    }

    async fn apply_to_copy(&mut self, store: &B, batch: &Batch) -> Result<(), Fault> {
        let Some(mut run) = self.running.take() else { return Ok(()) };
        match run.copier.on_committed(batch).await {
            Ok(()) => {
                self.running = Some(run);
                Ok(())
            }
            Err(error) => abort_run(store, run, error).await,
        }
    }
}

async fn abort_run<B: Backend>(store: &B, run: Run<B>, error: OnlineCopyError) -> Result<(), Fault> {
    store.discard(run.copier.into_copy()).await;
    fail_requests(run.requests, error)
}

fn fail_requests(requests: Vec<Request>, error: OnlineCopyError) -> Result<(), Fault> {
    let cause = match error {
        OnlineCopyError::Copy(cause) => cause,
        OnlineCopyError::Store(fault) => return Err(fault),
    };
    tracing::error!(cause, "failed to defragment; the store is unchanged");
    for request in requests {
        let _ = request.send(Err(cause.clone()));
    }
    Ok(())
}
