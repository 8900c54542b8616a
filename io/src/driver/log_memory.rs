//! Keeps the Raft log within its share of the memory budget.
//!
//! | part of the share | holds | when it is full |
//! |---|---|---|
//! | a half | resident entries | the oldest durable entries are evicted, applied or not |
//! | a quarter | entries that are not durable yet | proposals and appends wait for the WAL writer |
//! | the rest | the WAL writer's buffer, and one batch that is read back | |
//!
//! One fsync can make only those entries durable that are in memory, so the quarter limits the bandwidth of a disk with
//! slow fsyncs. When it is full, the log therefore asks for a loan. With the loan, entries that are not durable may
//! fill three quarters of the share, and the loan pays for their copy in the WAL writer's buffer.
//!
//! A message is admitted whenever any budget is left, so an entry that is larger than the share still gets through.

use detcd_core::ids::{Index, MemberId};
use detcd_core::raft::progress::{ProgressState, SnapshotState};
use detcd_core::raft::role::Role;
use detcd_core::raft::{EntryRange, Input, Raft};

use super::Driver;
use crate::fault::Fault;
use crate::marks::Mark;
use crate::memory::{Consumer, MemoryBudget};
use crate::mutants::mutated;
use crate::store::backend::Backend;
use crate::wal::{DiskSpace, WalError};
use crate::workers::read_entries::{EntryReadQueues, ReadResult};

/// The size limit of a batch that is read back from the WAL. It is lower if the share is very small.
const READ_BYTES_MAX: u64 = 1 << 20;
/// The limit on entries that wait for the WAL writer, regardless of the share. More would only add latency.
const PINNED_BYTES_MAX: u64 = 64 << 20;

pub(super) struct LogMemory {
    budget: MemoryBudget,
    share: u64,
    /// Bytes by which the log may grow before the pinned entries are counted again.
    credit: u64,
    /// Whether the log has had capacity at some point since a local proposal filled it. Without this flag, a flood of
    /// forwarded proposals would starve local clients.
    admits_requests: bool,
    reader: EntryReadQueues,
    reading: Option<EntryRange>,
    /// The follower that was served last. Followers are served round-robin.
    last_served: MemberId,
}

impl LogMemory {
    pub(super) fn new(budget: MemoryBudget, reader: EntryReadQueues) -> Self {
        let share = budget.limit(Consumer::RaftLog) as u64;
        Self { budget, share, credit: 0, admits_requests: true, reader, reading: None, last_served: MemberId(0) }
    }

    /// Whether the driver may accept another client request.
    pub(super) const fn admits_requests(&self) -> bool {
        self.admits_requests
    }

    /// Accounts for the growth of the log since it had `resident_before` bytes.
    pub(super) fn on_grown(&mut self, raft: &Raft, resident_before: u64) {
        // An append that overwrites entries may shrink the log and still add non-durable entries.
        self.credit = match raft.log().resident_bytes().checked_sub(resident_before) {
            Some(grown) => self.credit.saturating_sub(grown),
            None => 0,
        };
    }

    /// The limit on entries that are not durable yet, while the log has no loan.
    fn pinned_bytes_floor(&self) -> u64 {
        (self.share / 4).clamp(1, PINNED_BYTES_MAX)
    }

    /// The limit on entries that are not durable yet. Asks for a loan if `pinned` bytes fill the floor.
    fn pinned_bytes_max(&self, pinned: u64) -> u64 {
        let floor = self.pinned_bytes_floor();
        let with_loan = (self.share / 4 * 3).min(PINNED_BYTES_MAX);
        if 0 < self.budget.loan(Consumer::RaftLog) {
            return with_loan;
        }
        let needs_loan = floor <= pinned && floor < with_loan;
        if needs_loan && self.budget.try_borrow(Consumer::RaftLog, with_loan as usize) { with_loan } else { floor }
    }

    /// Evicts entries that exceed the limit, repays a loan that is no longer needed, and records the memory usage.
    pub(super) fn evict(&mut self, raft: &mut Raft) {
        if 0 < self.budget.loan(Consumer::RaftLog) && raft.pinned_bytes() < self.pinned_bytes_floor() {
            self.budget.repay(Consumer::RaftLog);
            self.credit = 0;
        }
        let mut resident_bytes_max = self.share / 2;
        if mutated!(LogBoundedInEntriesOnly) {
            resident_bytes_max = u64::MAX;
        }
        raft.evict(resident_bytes_max);
        let bytes = raft.log().resident_bytes() + self.reading.map_or(0, |_| self.read_bytes_max());
        self.budget.record(Consumer::RaftLog, usize::try_from(bytes).unwrap_or(usize::MAX));
    }

    /// Starts to read the next batch that apply or a follower waits for, unless a read is in progress.
    pub(super) fn request_missing(&mut self, raft: &Raft) -> Result<(), Fault> {
        if self.reading.is_some() || raft.log().resident_base() == raft.log().base() {
            return Ok(());
        }
        let Some(range) = raft.missing_for_apply().or_else(|| self.next_follower(raft)) else { return Ok(()) };
        self.reading = Some(range);
        self.reader.requests.try_send((range, self.read_bytes_max())).map_err(|_| Fault::TaskExited("the WAL reader"))
    }

    fn next_follower(&mut self, raft: &Raft) -> Option<EntryRange> {
        let (member, range) =
            raft.missing_for_followers().min_by_key(|(member, _)| (*member <= self.last_served, *member))?;
        self.last_served = member;
        Some(range)
    }

    /// Waits for the read in progress, or forever if there is none. `None` if the worker has exited.
    pub(super) async fn read_result(&mut self) -> Option<ReadResult> {
        if self.reading.is_none() {
            return std::future::pending().await;
        }
        self.reader.results.recv().await
    }

    /// The result of the read in progress, if it has finished.
    pub(super) fn try_read_result(&mut self) -> Option<ReadResult> {
        self.reading.and_then(|_| self.reader.results.try_recv().ok())
    }

    fn read_bytes_max(&self) -> u64 {
        (self.share / 8).min(READ_BYTES_MAX)
    }
}

impl<B: Backend> Driver<B> {
    /// Whether proposals and appends may be dequeued. On a full disk they are dequeued and rejected, so that reads do
    /// not wait behind them.
    pub(super) fn log_has_capacity(&mut self) -> bool {
        let log = &mut self.queues.log;
        if log.credit == 0 {
            let pinned = self.raft.pinned_bytes();
            log.credit = log.pinned_bytes_max(pinned).saturating_sub(pinned);
        }
        let has_capacity = log.credit > 0 || self.durability.space() == DiskSpace::Exhausted;
        log.admits_requests |= has_capacity;
        has_capacity
    }

    /// Submits a local proposal. Requests pause if it fills the log.
    pub(super) fn propose(&mut self, proposal: Input) {
        let resident = self.raft.log().resident_bytes();
        self.step(proposal);
        self.queues.log.on_grown(&self.raft, resident);
        self.queues.log.admits_requests = self.log_has_capacity();
    }

    /// Passes entries that were read from the WAL to Raft. If the read failed, followers that need them get a snapshot.
    pub(super) fn on_entries_read(&mut self, result: Option<ReadResult>) -> Result<(), Fault> {
        let range = self.queues.log.reading.take().expect("a result follows a request");
        let error = match result.ok_or(Fault::TaskExited("the WAL reader"))? {
            Ok(entries) => {
                self.observer.on_step();
                Mark::EvictedEntriesReloaded.hit();
                self.raft.reload(entries, &mut self.effects);
                return Ok(());
            }
            Err(error) => error,
        };
        let log = self.raft.log();
        if range.first <= log.base().index || log.term_at(range.first) != Some(range.term) {
            // The log was trimmed or replaced during the read.
            return Ok(());
        }
        if self.raft.applied() < range.first {
            return Err(unreadable(range, error));
        }
        if matches!(error, WalError::FileNotFound { .. }) {
            tracing::info!(
                index = range.first.0,
                "entries for a follower were purged from the WAL; sending a snapshot"
            );
        } else {
            tracing::warn!(index = range.first.0, %error, "failed to read entries from the WAL; sending a snapshot");
        }
        self.step(Input::Trimmed { upto: range.first });
        Ok(())
    }

    /// The oldest entry of the log that a connected follower still needs. The WAL keeps it if it fits: otherwise a
    /// follower that is sent a snapshot under load could need the next snapshot at once, and never catch up.
    pub(super) fn oldest_needed(&self) -> Option<Index> {
        let Role::Leader(leader) = self.raft.role() else { return None };
        let connected = leader.members.iter().filter(|(id, _)| self.network.transport().active_since(**id).is_some());
        let needed = connected.map(|(_, progress)| match progress.flow {
            ProgressState::Snapshot(SnapshotState::Sent(index)) => index,
            ProgressState::Snapshot(SnapshotState::Asked) => self.raft.applied(),
            ProgressState::Stream(_) => progress.matched,
            ProgressState::Probe(_) => Index(progress.next.0 - 1),
        });
        needed.filter(|index| self.raft.log().base().index <= *index).min()
    }
}

/// A committed entry cannot be applied without its payload.
fn unreadable(range: EntryRange, error: WalError) -> Fault {
    match error {
        WalError::Fault(fault) => fault,
        WalError::Corrupt(corruption) => {
            Fault::Corrupt { file: corruption.file, offset: corruption.offset, cause: corruption.kind.to_string() }
        }
        error => Fault::Entry { index: range.first, term: range.term, cause: error.to_string() },
    }
}
