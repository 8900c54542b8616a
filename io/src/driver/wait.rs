//! What the driver waits for.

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

/// While so many proposals wait, more are likely on their way. The runtime would run the driver right after each connection; it lets them all go first, so that their requests share a message
/// to each member, and a sync. A lone client would pay for that with the wake of a second worker.
const BUSY_PROPOSALS: usize = 2;

/// Who asks, and who ends it.
pub(super) struct Queues {
    asks: mpsc::Receiver<Request>,
    urgent: mpsc::Receiver<Request>,
    stop: oneshot::Receiver<()>,
    /// Decides whether proposals and appends are admitted, and reads evicted entries back.
    pub(super) log: LogMemory,
}

/// What a wait ended with.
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

    /// The next request that is there already, unless the Raft log is full.
    pub(super) fn next_ask(&mut self) -> Option<Request> {
        self.log.admits_requests().then(|| self.asks.try_recv().ok())?
    }

    /// The next one that does not wait for others.
    pub(super) fn next_urgent(&mut self) -> Option<Request> {
        self.urgent.try_recv().ok()
    }
}

impl<B: Backend> Driver<B> {
    /// Waits for something to happen; does not wait while there is something to apply.
    pub(super) async fn wait(&mut self) -> Wake {
        if !self.applier.is_idle() && self.durable.has_room_to_apply() {
            // Others, the log's report among them, get their turn between two turns of apply.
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
        // In the order of their importance.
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

/// Waits for room in the log writer's queue and sends what gathered.
async fn send(log: &mpsc::Sender<wal::Batch>, outgoing: &mut wal::Batch) {
    // A closed queue shows as a missing report next.
    if let Ok(permit) = log.reserve().await {
        permit.send(std::mem::take(outgoing));
    }
}
