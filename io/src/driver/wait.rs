//! Waits for the driver's next event.

use tokio::sync::{mpsc, oneshot};

use super::Driver;
use super::log_memory::LogMemory;
use super::wal_queue::send_wal_batch;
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
    requests: mpsc::Receiver<Request>,
    /// Linearizable reads and flushes add nothing to the log, so they must not wait behind queued proposals.
    reads: mpsc::Receiver<Request>,
    urgent: mpsc::Receiver<Request>,
    stop: oneshot::Receiver<()>,
    /// Decides whether proposals and appends are admitted, and reads evicted entries back.
    pub(super) log: LogMemory,
}

/// The event that woke the driver.
pub(super) enum Wake {
    Request(Request),
    Read(Request),
    Peer(Incoming),
    Snapshot(SnapshotEvent),
    Urgent(Request),
    Report(Option<wal::Report>),
    Completion(Option<Completion>),
    EntriesRead(Option<ReadResult>),
    WalBatchSent,
    Prefetched,
    Deadline,
    Stop,
}

impl Queues {
    pub(super) fn new(
        requests: mpsc::Receiver<Request>,
        reads: mpsc::Receiver<Request>,
        urgent: mpsc::Receiver<Request>,
        stop: oneshot::Receiver<()>,
        log: LogMemory,
    ) -> Self {
        Self { requests, reads, urgent, stop, log }
    }

    /// The next queued request, unless the Raft log is full.
    pub(super) fn next_request(&mut self) -> Option<Request> {
        self.log.admits_requests().then(|| self.requests.try_recv().ok())?
    }

    /// The next queued read.
    pub(super) fn next_read(&mut self) -> Option<Request> {
        self.reads.try_recv().ok()
    }

    /// The next queued urgent request.
    pub(super) fn next_urgent(&mut self) -> Option<Request> {
        self.urgent.try_recv().ok()
    }
}

impl<B: Backend> Driver<B> {
    /// Waits for the next event. Only yields if there are entries to apply.
    pub(super) async fn wait(&mut self) -> Wake {
        if self.has_entries_to_apply() {
            // Lets other tasks, such as the WAL writer, run between two apply steps.
            tokio::task::yield_now().await;
            return Wake::Deadline;
        }
        let deadlines = [
            self.timers.next_deadline(),
            self.durability.deadline(),
            self.pending.read_index_deadline(),
            self.removal_deadline(),
        ];
        let deadline = deadlines.into_iter().flatten().min();
        let accepts_proposals = self.durability.accepts_proposals(&self.raft) && !self.waits_for_silent_leader();
        let has_writes = self.durability.has_urgent_writes();
        let admits_entries = self.admits_peer_entries();
        let Queues { requests, reads, urgent, stop, log } = &mut self.queues;
        let workers = &mut self.durability.workers;
        let inbox = self.network.inbox();
        inbox.admit_entries(admits_entries);
        let admits_requests = log.admits_requests();
        // In order of priority.
        let wake = tokio::select! {
            biased;
            report = workers.reports.recv() => Wake::Report(report),
            completion = workers.completions.recv() => Wake::Completion(completion),
            _ = stop => Wake::Stop,
            () = self.applier.prefetched() => Wake::Prefetched,
            request = urgent.recv() => request.map_or(Wake::Stop, Wake::Urgent),
            Some(incoming) = inbox.recv() => Wake::Peer(incoming),
            result = log.read_result() => Wake::EntriesRead(result),
            Some(event) = workers.snapshot_workers.events.recv() => Wake::Snapshot(event),
            request = requests.recv(), if accepts_proposals && admits_requests => request.map_or(Wake::Stop, Wake::Request),
            request = reads.recv() => request.map_or(Wake::Stop, Wake::Read),
            () = send_wal_batch(&workers.wal, &mut self.durability.outgoing), if has_writes => Wake::WalBatchSent,
            () = self.timers.wakeup.until(deadline) => Wake::Deadline,
        };
        if matches!(wake, Wake::Request(_) | Wake::Read(_)) && BUSY_PROPOSALS <= self.pending.proposals() {
            tokio::task::yield_now().await;
        }
        wake
    }
}
