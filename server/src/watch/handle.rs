//! The services' interface to the fan-out: opens streams and forwards client requests, each holding one of its stream's
//! credits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use detcd_core::watch::{StreamId, WatchedRange};
use detcd_io::limits;
use detcd_io::memory::{Consumer, MemoryBudget};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tonic::Status;

use crate::auth::{Administrator, JudgedWatch};
use crate::overload;
use crate::status::Refused;

use super::Limits;
use super::outbox::{Counts, Credit, Line, Outbox};

/// The memory of an idle stream: its tasks, its HTTP/2 state and its outbox.
const STREAM_BYTES: usize = 8 << 10;

/// A request to the fan-out.
#[derive(Debug)]
pub(super) enum FanoutRequest {
    /// A command from one stream.
    Stream { stream: StreamId, wish: StreamCommand },
    /// Lists one page of the watched ranges.
    Ranges { after: u64, answer: oneshot::Sender<Vec<WatchedRange>> },
}

#[derive(Debug)]
pub(super) enum StreamCommand {
    /// Registers the stream.
    Open { outbox: Arc<Outbox>, wants_leader: bool },
    /// Creates a watcher.
    Create(JudgedWatch, Credit),
    /// Cancels a watcher.
    Cancel(i64, Credit),
    /// Requests a progress notification.
    Progress(Credit),
}

/// The fan-out has exited because the member is stopping.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct FanoutStopped;

/// The services' handle to the fan-out. Clones refer to the same fan-out.
#[derive(Clone, Debug)]
pub struct FanoutHandle {
    asks: mpsc::Sender<FanoutRequest>,
    line: Arc<Line>,
    limits: Limits,
    memory: MemoryBudget,
    last: Arc<AtomicU64>,
}

/// The request side of an open watch stream.
#[derive(Debug)]
pub(crate) struct WatchStreamHandle {
    stream: StreamId,
    asks: mpsc::Sender<FanoutRequest>,
    credits: Arc<Semaphore>,
    pub(crate) outbox: Arc<Outbox>,
}

impl FanoutHandle {
    pub(super) fn new(
        asks: mpsc::Sender<FanoutRequest>,
        line: Arc<Line>,
        limits: Limits,
        memory: MemoryBudget,
    ) -> Self {
        Self { asks, line, limits, memory, last: Arc::default() }
    }

    pub(super) const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// The watch metrics.
    #[must_use]
    pub fn counts(&self) -> &Counts {
        &self.line.counts
    }

    /// Returns one page of the watched ranges, starting after the range with ID `after`.
    pub(crate) async fn ranges(&self, _: &Administrator, after: u64) -> Result<Vec<WatchedRange>, FanoutStopped> {
        let (answer, answered) = oneshot::channel();
        self.asks.send(FanoutRequest::Ranges { after, answer }).await.map_err(|_| FanoutStopped)?;
        answered.await.map_err(|_| FanoutStopped)
    }

    pub(crate) async fn open(&self, wants_leader: bool) -> Result<WatchStreamHandle, Status> {
        let charge = self.memory.try_charge(Consumer::Watchers, STREAM_BYTES);
        let charge = charge.ok_or_else(|| overload::over_budget(&self.memory, Consumer::Watchers))?;
        let slots = self.memory.open(Consumer::WatchEvents);
        let stream = StreamId(self.last.fetch_add(1, Ordering::Relaxed) + 1);
        let outbox = Arc::new(Outbox::new(stream, self.limits.outbox, Arc::clone(&self.line), charge, slots));
        let wish = StreamCommand::Open { outbox: Arc::clone(&outbox), wants_leader };
        self.asks.send(FanoutRequest::Stream { stream, wish }).await.map_err(|_| Refused::Stopped)?;
        let credits = Arc::new(Semaphore::new(limits::WATCH_CONTROLS_MAX));
        Ok(WatchStreamHandle { stream, asks: self.asks.clone(), credits, outbox })
    }
}

impl WatchStreamHandle {
    pub(crate) async fn create(&self, create: JudgedWatch) -> Result<(), FanoutStopped> {
        let credit = self.credit().await?;
        self.ask(StreamCommand::Create(create, credit)).await
    }

    pub(crate) async fn cancel(&self, id: i64) -> Result<(), FanoutStopped> {
        let credit = self.credit().await?;
        self.ask(StreamCommand::Cancel(id, credit)).await
    }

    pub(crate) async fn progress(&self) -> Result<(), FanoutStopped> {
        let credit = self.credit().await?;
        self.ask(StreamCommand::Progress(credit)).await
    }

    async fn credit(&self) -> Result<Credit, FanoutStopped> {
        Arc::clone(&self.credits).acquire_owned().await.map_err(|_| FanoutStopped)
    }

    async fn ask(&self, wish: StreamCommand) -> Result<(), FanoutStopped> {
        self.asks.send(FanoutRequest::Stream { stream: self.stream, wish }).await.map_err(|_| FanoutStopped)
    }
}
