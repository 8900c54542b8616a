//! Waits for the driver's next event.

use tokio::sync::{mpsc, oneshot};

use super::Driver;
use super::log_memory::LogMemory;
use crate::handle::Request;
use crate::peer::Incoming;
use crate::snapshots::SnapshotEvent;
use crate::store::backend::Backend;
use crate::wal;
use crate::workers::commit::Completion;
use crate::workers::read_entries::ReadResult;

/// With this many proposals pending, more are likely to follow. The runtime would otherwise run the driver right after
/// each connection task. Yielding lets all connections run first, so that their requests share one message per follower
/// and one fsync. A single client would only pay for it, by waking a second worker thread.
const BUSY_PROPOSALS: usize = 2;

/// The request queues and the shutdown signal.
pub(super) struct Queues {
    asks: mpsc::Receiver<Request>,
    urgent: mpsc::Receiver<Request>,
    stop: oneshot::Receiver<()>,
    /// Decides whether proposals and appends are admitted, and reads evicted entries back.
    pub(super) log: LogMemory,
}

/// The event that woke the driver.
pub(super) enum Wake {
    Asks(Request),
    Arrived(Incoming),
    Carried(SnapshotEvent),
    Urgent(Request),
    Report(Option<wal::Report>),
    Completion(Option<Completion>),
    EntriesRead(Option<ReadResult>),
    Sent,
    Time,
    Stop,
}

impl Queues {
    pub(super) fn new(
        asks: mpsc::Receiver<Request>,
        urgent: mpsc::Receiver<Request>,
        stop: oneshot::Receiver<()>,
        log: LogMemory,
    ) -> Self {
        Self { asks, urgent, stop, log }
    }

    /// The next queued request, unless the Raft log is full.
    pub(super) fn next_ask(&mut self) -> Option<Request> {
        self.log.admits_requests().then(|| self.asks.try_recv().ok())?
    }

    /// The next queued urgent request.
    pub(super) fn next_urgent(&mut self) -> Option<Request> {
        self.urgent.try_recv().ok()
    }
}

impl<B: Backend> Driver<B> {
    /// Waits for the next event. Only yields if there are entries to apply.
    pub(super) async fn wait(&mut self) -> Wake {
        if !self.applier.is_idle() && self.durable.has_room_to_apply() {
            // Lets other tasks, such as the WAL writer, run between two apply steps.
            tokio::task::yield_now().await;
            return Wake::Time;
        }
        let moments = [self.timers.nearest(), self.durable.deadline(), self.callers.reads_due(), self.removed_due()];
        let deadline = moments.into_iter().flatten().min();
        let (takes_asks, has_room) = (self.durable.takes_proposals(), self.log_has_room());
        let Queues { asks, urgent, stop, log } = &mut self.queues;
        let (lines, arrivals) = (&mut self.durable.lines, self.line.arrivals());
        arrivals.admit_entries(has_room);
        let admits_requests = log.admits_requests();
        // In order of priority.
        let wake = tokio::select! {
            biased;
            report = lines.reports.recv() => Wake::Report(report),
            completion = lines.completions.recv() => Wake::Completion(completion),
            _ = stop => Wake::Stop,
            ask = urgent.recv() => ask.map_or(Wake::Stop, Wake::Urgent),
            Some(incoming) = arrivals.recv() => Wake::Arrived(incoming),
            result = log.read_result() => Wake::EntriesRead(result),
            Some(carried) = lines.snapshot_workers.carried.recv() => Wake::Carried(carried),
            ask = asks.recv(), if takes_asks && admits_requests => ask.map_or(Wake::Stop, Wake::Asks),
            () = send(&lines.log, &mut self.durable.outgoing), if !takes_asks => Wake::Sent,
            () = self.timers.alarm.until(deadline) => Wake::Time,
        };
        if matches!(wake, Wake::Asks(_)) && BUSY_PROPOSALS <= self.callers.proposals() {
            tokio::task::yield_now().await;
        }
        wake
    }
}

/// Waits for capacity in the WAL writer's queue and sends the pending writes.
async fn send(log: &mpsc::Sender<wal::Batch>, outgoing: &mut wal::Batch) {
    // A closed queue is detected by the next receive of a report.
    if let Ok(permit) = log.reserve().await {
        permit.send(std::mem::take(outgoing));
    }
}
