//! Online defragmentation: copies the store into a fresh file that then replaces it, while reads and writes continue.
//!
//! It runs in the committer, because the copy can replace the store only between two commits. Chunks are copied while
//! no job is queued. Each is synced, so a WAL fsync never waits behind many dirty pages of the copy. A pause follows
//! each chunk, and is longer after a recent commit. A failed copy is removed and leaves the store unchanged.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use crate::clock::Instant;
use crate::fault::Fault;
use crate::mutants::mutated;
use crate::stats::CommitStats;
use crate::store::backend::{Backend, Release, Size};
use crate::store::batch::Batch;
use crate::store::online_copy::{Chunk, CopyPause, CopyProgress, Failed, OnlineCopy};

/// How often to check whether a replaced store still has readers.
const UNREAD_PAUSE: Duration = Duration::from_millis(100);

/// The result of a defragmentation, with the cause on failure.
pub type Answer = Result<(), String>;

/// A defragmentation request. The response is sent once the store has switched to the new file.
pub type Request = oneshot::Sender<Answer>;

/// Defragments the store on request. Requests that arrive during a run are served together by the next run.
pub struct Defragmenter<B> {
    asks: mpsc::Receiver<Request>,
    /// How much is copied before the committer checks for jobs again.
    chunk: Chunk,
    under_way: Option<UnderWay<B>>,
    /// Requests whose copy has not started yet.
    waiting: Vec<Request>,
    /// When to free the next chunk of the replaced store.
    release_due: Option<Instant>,
}

struct UnderWay<B> {
    copying: OnlineCopy<B>,
    asks: Vec<Request>,
    /// When the next chunk is due.
    due: Instant,
    /// Time of the last commit during this run.
    committed: Option<Instant>,
    began: Instant,
}

impl<B: Backend> Defragmenter<B> {
    /// Creates a defragmenter that reads from `requests` and copies within `chunk_limits` per step.
    #[must_use]
    pub const fn new(asks: mpsc::Receiver<Request>, chunk: Chunk) -> Self {
        Self { asks, chunk, under_way: None, waiting: Vec::new(), release_due: None }
    }

    /// Whether a copy is running or about to start.
    pub(super) const fn needs_space(&self) -> bool {
        self.under_way.is_some() || !self.waiting.is_empty()
    }

    /// Waits until there is work to do. Cancel safe.
    pub async fn due(&mut self) {
        if let Some(due) = self.release_due.or_else(|| self.under_way.as_ref().map(|under_way| under_way.due)) {
            return tokio::time::sleep_until(due).await;
        }
        if self.waiting.is_empty() {
            match self.asks.recv().await {
                Some(ask) => self.waiting.push(ask),
                // All request senders are gone.
                None => std::future::pending().await,
            }
        }
    }

    /// Performs the next step. Returns the store's new size if it has switched to the new file.
    ///
    /// # Errors
    /// The store itself failed. A failure of the copy is only reported to the requesters.
    pub async fn advance(&mut self, store: &B, stats: &CommitStats) -> Result<Option<Size>, Fault> {
        if self.release_due.is_some() {
            self.release(store).await;
            return Ok(None);
        }
        let advanced = self.work(store, stats).await;
        stats.defragmenting.store(u64::from(self.under_way.is_some()), Ordering::Relaxed);
        advanced
    }

    async fn work(&mut self, store: &B, stats: &CommitStats) -> Result<Option<Size>, Fault> {
        let began = Instant::now();
        let Some(mut under_way) = self.under_way.take() else {
            return self.begin(store).await.map(|()| None);
        };
        match under_way.copying.advance(store, self.chunk).await {
            Ok(CopyProgress::More) => {
                let now = Instant::now();
                let rest = under_way.committed.map_or(CopyPause::Short, |at| CopyPause::since(now - at));
                under_way.due = now + rest.after(now - began);
                self.under_way = Some(under_way);
                Ok(None)
            }
            Ok(CopyProgress::Equal) => {
                let copy = under_way.copying.into_copy();
                // Without a reserve the new file could not even be compacted.
                let gets_reserve = store.size().await?.pays_for_reserve();
                let cause = match copy.fill_minimum_reserve().await {
                    Ok(has_reserve) => (!has_reserve && !gets_reserve).then(|| "no space left on device".to_owned()),
                    Err(fault) => Some(fault.to_string()),
                };
                if let Some(cause) = cause {
                    store.discard(copy).await;
                    return answer_failed(under_way.asks, Failed::Copy(cause)).map(|()| None);
                }
                store.replace(copy).await?;
                self.release_due = Some(Instant::now());
                let size = store.size().await?;
                stats.defragment.observe(under_way.began.elapsed());
                tracing::info!(size = size.allocated, in_use = size.in_use, "finished defragmenting");
                for ask in under_way.asks {
                    let _ = ask.send(Ok(()));
                }
                Ok(Some(size))
            }
            Err(failed) => give_up(store, under_way, failed).await.map(|()| None),
        }
    }

    /// Frees one chunk of the replaced store.
    async fn release(&mut self, store: &B) {
        let began = Instant::now();
        let rest = match store.release().await {
            Release::Done => None,
            Release::More => Some(CopyPause::Long.after(began.elapsed())),
            Release::Read => Some(UNREAD_PAUSE),
        };
        self.release_due = rest.map(|rest| Instant::now() + rest);
    }

    async fn begin(&mut self, store: &B) -> Result<(), Fault> {
        let mut asks = std::mem::take(&mut self.waiting);
        while let Ok(ask) = self.asks.try_recv() {
            asks.push(ask);
        }
        tracing::info!("defragmenting");
        match OnlineCopy::begin(store).await {
            Ok(copying) => {
                let now = Instant::now();
                self.under_way = Some(UnderWay { copying, asks, due: now, committed: None, began: now });
            }
            Err(failed) => answer_failed(asks, failed)?,
        }
        Ok(())
    }

    /// Called when a snapshot replaces the store. A running copy is discarded, and restarts once the old store's space
    /// is freed.
    pub async fn on_replaced(&mut self, store: &B) {
        if let Some(UnderWay { copying, asks, .. }) = self.under_way.take() {
            store.discard(copying.into_copy()).await;
            self.waiting.extend(asks);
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
        let Some(mut under_way) = self.under_way.take() else { return Ok(()) };
        let alive = mutated!(CopyKeepsTheDead).then(|| Batch { dead: Vec::new(), ..batch.clone() });
        match under_way.copying.on_committed(alive.as_ref().unwrap_or(batch)).await {
            Ok(()) => {
                under_way.committed = Some(Instant::now());
                self.under_way = Some(under_way);
                Ok(())
            }
            Err(failed) => give_up(store, under_way, failed).await,
        }
    }
}

async fn give_up<B: Backend>(store: &B, under_way: UnderWay<B>, failed: Failed) -> Result<(), Fault> {
    store.discard(under_way.copying.into_copy()).await;
    answer_failed(under_way.asks, failed)
}

fn answer_failed(asks: Vec<Request>, failed: Failed) -> Result<(), Fault> {
    let cause = match failed {
        Failed::Copy(cause) => cause,
        Failed::Store(fault) => return Err(fault),
    };
    tracing::error!(cause, "failed to defragment; the store is as it was");
    for ask in asks {
        let _ = ask.send(Err(cause.clone()));
    }
    Ok(())
}
