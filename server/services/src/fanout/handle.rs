//! The services' interface to the fan-out: opens streams and forwards client requests, each holding one of its stream's
//! credits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use detcd_common::status::Refused;
use detcd_config::watch::Limits;
use detcd_core::watch::{StreamId, WatchedRange};
use detcd_io::limits;
use detcd_io::memory::{Consumer, MemoryBudget};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tonic::Status;

use super::outbox::{Credit, FanoutShared, Outbox, WatchMetrics};
use crate::request::caller::{Administrator, CheckedWatch};
use crate::request::refusal;

/// The memory of an idle stream: its tasks, its HTTP/2 state and its outbox.
const STREAM_BYTES: usize = 8 << 10;

/// A request to the fan-out.
#[derive(Debug)]
pub(crate) enum FanoutRequest {
    /// A command from one stream.
    Stream { stream: StreamId, command: StreamCommand },
    /// Lists one page of the watched ranges.
    Ranges { after: u64, reply: oneshot::Sender<Vec<WatchedRange>> },
    /// Stalls or resumes delivery to synced watchers.
    Stall { is_stalled: bool, reply: oneshot::Sender<()> },
}

#[derive(Debug)]
pub(crate) enum StreamCommand {
    /// Registers the stream.
    Open { outbox: Arc<Outbox>, require_leader: bool },
    /// Creates a watcher.
    Create(CheckedWatch, Credit),
    /// Cancels a watcher.
    Cancel(i64, Credit),
    /// Requests a progress notification.
    Progress(Credit),
    /// Ends the stream, after progress notifications that let its watchers resume at a recent revision.
    EndResumably(Status),
}

impl StreamCommand {
    /// Whether the command reports a revision, and so waits until all revisions that precede it have been offered.
    pub(crate) const fn reports_progress(&self) -> bool {
        matches!(self, Self::Progress(_) | Self::EndResumably(_))
    }
}

/// The fan-out has exited because the member is stopping.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct FanoutStopped;

/// The services' handle to the fan-out. Clones refer to the same fan-out.
#[derive(Clone, Debug)]
pub struct FanoutHandle {
    requests: mpsc::Sender<FanoutRequest>,
    shared: Arc<FanoutShared>,
    limits: Limits,
    memory: MemoryBudget,
    last_stream_id: Arc<AtomicU64>,
}

/// The request side of an open watch stream.
#[derive(Debug)]
pub(crate) struct WatchStreamHandle {
    stream: StreamId,
    requests: mpsc::Sender<FanoutRequest>,
    credits: Arc<Semaphore>,
    pub(crate) outbox: Arc<Outbox>,
}

impl FanoutHandle {
    pub(crate) fn new(
        requests: mpsc::Sender<FanoutRequest>,
        shared: Arc<FanoutShared>,
        limits: Limits,
        memory: MemoryBudget,
    ) -> Self {
        Self { requests, shared, limits, memory, last_stream_id: Arc::default() }
    }

    pub(crate) const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// The watch metrics.
    #[must_use]
    pub fn counts(&self) -> &WatchMetrics {
        &self.shared.counts
    }

    /// Follows whether any stream is [starved](detcd_core::watch::lag).
    #[must_use]
    pub fn starvation(&self) -> watch::Receiver<bool> {
        self.shared.is_any_starved.subscribe()
    }

    /// Returns one page of the watched ranges, starting after the range with ID `after`.
    pub(crate) async fn ranges(&self, _: &Administrator, after: u64) -> Result<Vec<WatchedRange>, FanoutStopped> {
        let (reply, receiver) = oneshot::channel();
        self.requests.send(FanoutRequest::Ranges { after, reply }).await.map_err(|_| FanoutStopped)?;
        receiver.await.map_err(|_| FanoutStopped)
    }

    /// For test clusters: stalls or resumes event delivery. Resumed watchers catch up from the store, like slow ones.
    pub async fn set_stalled(&self, is_stalled: bool) {
        let (reply, receiver) = oneshot::channel();
        // A stopped fan-out has no watchers.
        let _ = self.requests.send(FanoutRequest::Stall { is_stalled, reply }).await;
        let _ = receiver.await;
    }

    pub(crate) async fn open(&self, require_leader: bool) -> Result<WatchStreamHandle, Status> {
        refusal::check_growth(&self.memory)?;
        let charge = self.memory.try_charge(Consumer::Watchers, STREAM_BYTES);
        let charge = charge.ok_or_else(|| refusal::over_budget(&self.memory, Consumer::Watchers))?;
        let slots = self.memory.open(Consumer::WatchEvents);
        let stream = StreamId(self.last_stream_id.fetch_add(1, Ordering::Relaxed) + 1);
        let outbox = Arc::new(Outbox::new(stream, self.limits.outbox, Arc::clone(&self.shared), charge, slots));
        let command = StreamCommand::Open { outbox: Arc::clone(&outbox), require_leader };
        self.requests.send(FanoutRequest::Stream { stream, command }).await.map_err(|_| Refused::Stopped)?;
        let credits = Arc::new(Semaphore::new(limits::WATCH_CONTROLS_MAX));
        Ok(WatchStreamHandle { stream, requests: self.requests.clone(), credits, outbox })
    }
}

impl WatchStreamHandle {
    pub(crate) async fn create(&self, create: CheckedWatch) -> Result<(), FanoutStopped> {
        let credit = self.credit().await?;
        self.send(StreamCommand::Create(create, credit)).await
    }

    pub(crate) async fn cancel(&self, id: i64) -> Result<(), FanoutStopped> {
        let credit = self.credit().await?;
        self.send(StreamCommand::Cancel(id, credit)).await
    }

    pub(crate) async fn progress(&self) -> Result<(), FanoutStopped> {
        let credit = self.credit().await?;
        self.send(StreamCommand::Progress(credit)).await
    }

    pub(crate) async fn end_resumably(&self, status: Status) -> Result<(), FanoutStopped> {
        self.send(StreamCommand::EndResumably(status)).await
    }

    async fn credit(&self) -> Result<Credit, FanoutStopped> {
        Arc::clone(&self.credits).acquire_owned().await.map_err(|_| FanoutStopped)
    }

    async fn send(&self, command: StreamCommand) -> Result<(), FanoutStopped> {
        self.requests.send(FanoutRequest::Stream { stream: self.stream, command }).await.map_err(|_| FanoutStopped)
    }
}
