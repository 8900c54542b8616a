//! The driver: the single task that owns the Raft state machine.
//!
//! Its loop collects events, steps Raft, executes the resulting effects, and applies committed entries. Each wakeup
//! handles everything that is ready. The driver never waits for disk I/O: it sends writes to the WAL writer and the
//! committer, which report back. Apply runs in bounded steps, so a long apply delays a heartbeat by at most one step.
//!
//! The path of a put: [`crate::handle`] (queue) → [`detcd_core::raft`] → `Append` → WAL writer → `Persisted` → `Apply`
//! → [`crate::workers::apply`] → response.
//!
//! This file has the loop. Its stages are `incoming`, `requests`, `timers`, `effects`, `apply` and `durability`.

mod apply;
mod conf_changes;
mod deferral;
mod durability;
mod effects;
mod failover;
mod full_disk;
mod halt;
mod idle;
mod incoming;
mod log_memory;
mod logging;
mod milestones;
mod observer;
mod peers;
mod pending_requests;
mod requests;
mod reused_leases;
mod shutdown;
mod snapshots;
mod timers;
mod transfer;
mod trim;
mod vitals;
mod wait;
mod wal_queue;

use std::sync::Arc;
use std::time::Duration;

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::policy::Policies;
use detcd_core::raft::{Effects, Input, Raft, Timer};
use tokio::sync::{mpsc, oneshot};

use crate::limits;
use crate::member_state::MemberState;

use self::durability::Durability;
pub use self::durability::SnapshotInterval;
use self::log_memory::LogMemory;
pub use self::observer::EngineObserver;
use self::observer::ObserverSlot;
use self::peers::PeerNetwork;
pub use self::peers::Peers;
use self::pending_requests::PendingRequests;
use self::reused_leases::ReusedLeases;
use self::timers::Timers;
use self::wait::{Queues, Wake};
use crate::clock::Instant;
use crate::copier::Format;
use crate::entropy::Entropy;
use crate::fault::Fault;
use crate::handle::{DriverHandle, RequestIds};
use crate::memory::MemoryBudget;
use crate::snapshots::{InstallGuard, OutgoingSnapshot, SnapshotEvent};
use crate::store::Store;
use crate::store::backend::Backend;
use crate::store::overlay::OverlayLimits;
use crate::wal;
use crate::workers::apply::{Applier, ApplyBudget, ApplyReport};
use crate::workers::commit::{Completion, Job};
use crate::workers::install_snapshot;
use crate::workers::prefetch::Prefetcher;
use crate::workers::read_entries::EntryReadQueues;

/// The driver's configuration.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This member's ID.
    pub member: MemberId,
    /// The heartbeat interval, which is one Raft tick.
    pub tick: Duration,
    pub election_timeout: Duration,
    /// The longest time that an applied change waits to be committed to the store, unless that commit is deferred.
    pub batch_interval: Duration,
    /// Whether the commit of a small batch may be deferred for a few seconds.
    pub defers_commits: bool,
    /// The number of changes at which a batch is committed immediately.
    pub batch_operations: usize,
    /// The limit on changes that are applied but not yet durable.
    pub overlay_max: OverlayLimits,
    /// The limit on apply work between two polls of timers and messages.
    pub apply_budget: ApplyBudget,
    pub snapshot_interval: SnapshotInterval,
    /// The number of applied entries kept in memory for slow followers.
    pub catch_up_entries: u64,
    /// The index of the newest snapshot record at startup, which is the base of the log.
    pub snapshot_index: Index,
    /// The wall-clock time that seeds request IDs.
    pub wall_millis: u64,
    /// The member's memory budget.
    pub memory: MemoryBudget,
    pub policies: Policies,
}

/// The driver's ends of its channels to the WAL writer, the committer and the snapshot workers.
#[derive(Debug)]
pub struct WorkerQueues {
    /// To the WAL writer.
    pub wal: mpsc::Sender<wal::Batch>,
    /// From the WAL writer.
    pub reports: mpsc::Receiver<wal::Report>,
    /// To the committer.
    pub jobs: mpsc::Sender<Job>,
    /// From the committer.
    pub completions: mpsc::Receiver<Completion>,
    pub snapshot_workers: SnapshotQueues,
}

/// The driver's ends of its channels to the snapshot sender and the installer.
#[derive(Debug)]
pub struct SnapshotQueues {
    /// To the snapshot sender: the member that needs a snapshot, and its format.
    pub requests: mpsc::Sender<(MemberId, Format)>,
    /// To the installer.
    pub installs: mpsc::Sender<install_snapshot::Job>,
    /// From both.
    pub events: mpsc::Receiver<SnapshotEvent>,
}

/// Owns the Raft state machine and executes its effects.
pub struct Driver<B> {
    raft: Raft,
    effects: Effects,
    timers: Timers,
    queues: Queues,
    applier: Applier<B>,
    durability: Durability<B>,
    pending: PendingRequests,
    reused_leases: ReusedLeases,
    apply_report: ApplyReport,
    network: PeerNetwork,
    transitions: Transitions,
    handle: DriverHandle,
    observer: ObserverSlot,
}

/// The state of snapshot transfers, elections and this member's removal.
#[derive(Debug, Default)]
struct Transitions {
    /// The store copy to send with the next snapshot message.
    outgoing_snapshot: Option<OutgoingSnapshot>,
    /// Until this time, entries are retained for a follower that is being sent a snapshot.
    retain_until: Option<Instant>,
    /// When this member exits because it was removed from the cluster.
    removal_deadline: Option<Instant>,
    /// Held from when Raft accepts the leader's snapshot until it is installed.
    installing: Option<InstallGuard>,
    /// The leader that was last logged.
    leader: Option<MemberId>,
    /// The last term in which this member requested votes.
    campaign_term: Term,
    /// The earliest time of the next leadership transfer because of a full disk.
    next_transfer: Option<Instant>,
}

/// Why the driver exited without a fault.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ExitReason {
    /// Shutdown was requested.
    Stopped,
    /// The member was permanently removed from its cluster.
    Removed,
}

/// The driver's dependencies.
pub struct Parts<B> {
    /// Restored, but not started yet.
    pub raft: Raft,
    pub store: Store<B>,
    pub workers: WorkerQueues,
    /// To and from the worker that reads evicted entries.
    pub entry_reads: EntryReadQueues,
    pub peers: Peers,
    /// Randomizes timer delays.
    pub entropy: Entropy,
    pub settings: Settings,
    /// The shutdown signal. Dropping the sender also requests shutdown.
    pub stop: oneshot::Receiver<()>,
}

impl<B: Backend> Driver<B> {
    /// Creates a driver and the handle through which services send it requests.
    #[must_use]
    pub fn new(parts: Parts<B>) -> (Self, DriverHandle) {
        let Parts { raft, store, workers, entry_reads, peers, entropy, settings, stop } = parts;
        let (sender, requests) = mpsc::channel(limits::QUEUED_REQUESTS_MAX);
        let (read_sender, reads) = mpsc::channel(limits::QUEUED_REQUESTS_MAX);
        let (urgent_sender, urgent) = mpsc::channel(limits::URGENT_REQUESTS_MAX);
        let state = Arc::new(MemberState::new(settings.policies));
        // The clock alone would repeat after it was set back.
        let seed = settings.wall_millis ^ entropy.fork(3).draw(0, u64::MAX);
        let request_ids = RequestIds::new(settings.member, seed);
        let handle = DriverHandle::new(
            sender,
            read_sender,
            urgent_sender,
            Arc::clone(&state),
            request_ids,
            settings.memory.clone(),
        );
        let applied = store.applied();
        state.set_applied(applied.index, applied.term);
        let applier = Applier::new(store.clone());
        #[cfg(mutants)]
        let applier = applier.with_member_id(settings.member);
        let driver = Self {
            raft,
            effects: Effects::new(),
            timers: Timers::new(settings.tick, settings.election_timeout, entropy),
            queues: Queues::new(requests, reads, urgent, stop, LogMemory::new(settings.memory.clone(), entry_reads)),
            applier,
            network: PeerNetwork::new(
                peers,
                transfer::TransferBuffer::new(&settings.memory, settings.election_timeout),
            ),
            durability: Durability::new(store, workers, settings),
            pending: PendingRequests::default(),
            reused_leases: ReusedLeases::default(),
            apply_report: ApplyReport::default(),
            transitions: Transitions::default(),
            handle: handle.clone(),
            observer: ObserverSlot::default(),
        };
        (driver, handle)
    }

    /// Attaches an observer of the Raft state.
    pub fn set_observer(&mut self, observer: Arc<dyn EngineObserver>) {
        self.observer = ObserverSlot::new(observer);
    }

    /// Returns a worker that the caller must run. Without it, a read of a cold page in apply blocks the driver.
    pub fn prefetcher(&mut self) -> Prefetcher<B> {
        self.applier.prefetcher()
    }

    /// Runs until shutdown is requested, the member is removed, or a fatal local error occurs.
    ///
    /// # Errors
    /// A fatal local error. Nothing was acknowledged after it, and the member must exit.
    pub async fn run(mut self) -> Result<ExitReason, Fault> {
        self.durability.store.load_tenants()?;
        self.network.update_membership(&self.durability.store.membership(), None);
        self.observer.on_step();
        self.raft.start(&mut self.effects);
        self.execute_effects(Instant::now())?;
        loop {
            let mut urgent = None;
            self.queues.log.request_missing(&self.raft)?;
            match self.wait().await {
                Wake::Stop if self.is_halted() => return Ok(ExitReason::Stopped),
                Wake::Stop => return self.finish().await.map(|()| ExitReason::Stopped),
                Wake::Request(request) => self.durability.first_request = Some(request),
                Wake::Deadline | Wake::WalBatchSent | Wake::Prefetched => {}
                Wake::Peer(incoming) => self.on_incoming(incoming)?,
                Wake::Snapshot(SnapshotEvent::Created(outgoing)) => self.on_snapshot_created(outgoing)?,
                Wake::Snapshot(SnapshotEvent::Staged(staged)) => self.on_staged(staged)?,
                Wake::EntriesRead(result) => self.on_entries_read(result)?,
                Wake::Urgent(request) | Wake::Read(request) => urgent = Some(request),
                Wake::Report(report) => self.on_report(report)?,
                Wake::Completion(completion) => self.on_completion(completion)?,
            }
            let mut now = Instant::now();
            if self.removal_deadline().is_some_and(|due| due <= now) {
                return self.finish().await.map(|()| ExitReason::Removed);
            }
            self.drain_inbox()?;
            self.drain_requests(urgent, now);
            self.drain_reports()?;
            self.fire_timers(now);
            self.report_new_connections();
            self.release_held()?;
            self.execute_effects(now)?;
            if self.network.should_drop_removed_leader(self.raft.leader()) {
                self.network.update_membership(&self.durability.store.membership(), None);
            }
            self.pending.milestones.record(&self.raft, self.applier.applied(), self.durability.can_apply(), now);
            let applied_at = self.apply();
            now = self.halt_on_corruption(applied_at)?.unwrap_or(now);
            // A ReadIndex request may just have completed, so the next one can be sent.
            self.request_read_index();
            self.execute_effects(now)?;
            self.durability.dispatch(&self.raft, now)?;
            self.check_invariants();
            self.publish_state();
            self.track_disks(now);
            self.track_log_load();
        }
    }

    fn step(&mut self, input: Input) {
        self.observer.on_step();
        self.raft.step(input, &mut self.effects);
    }

    fn drain_reports(&mut self) -> Result<(), Fault> {
        while let Ok(report) = self.durability.workers.reports.try_recv() {
            self.on_report(Some(report))?;
        }
        self.queues.log.try_read_result().map_or(Ok(()), |result| self.on_entries_read(Some(result)))
    }

    fn on_completion(&mut self, completion: Option<Completion>) -> Result<(), Fault> {
        match completion {
            Some(Completion::Installed) => self.on_installed()?,
            Some(Completion::WalDamaged) => self.on_wal_damaged(),
            Some(Completion::ValueCorrupt(fault)) => self.handle.state().store_health().on_read_error(&fault),
            Some(Completion::ValueRestored) => self.applier.resume(),
            completion => {
                if matches!(completion, Some(Completion::Committed { .. })) {
                    self.timers.meters.store.finish(self.timers.epoch.elapsed());
                }
                let result = self.durability.on_completion(completion);
                self.halt_on_corruption(result)?;
            }
        }
        Ok(())
    }

    fn on_report(&mut self, report: Option<wal::Report>) -> Result<(), Fault> {
        if matches!(report, Some(wal::Report::SnapshotSaved { .. })) {
            self.durability.retained = self.oldest_needed();
        }
        if let Some(writes) = self.durability.on_report(report)? {
            if let Some(latency) = self.timers.meters.wal.finish(self.timers.epoch.elapsed()) {
                self.handle.state().on_wal_synced(latency);
            }
            self.step(Input::Persisted { writes });
        }
        Ok(())
    }

    fn fire_timers(&mut self, now: Instant) {
        self.poll_failover(now);
        while let Some(timer) = self.timers.pop_expired(now) {
            if self.ignores_timer(timer) {
                continue;
            }
            if timer != Timer::Election {
                self.step(Input::Expired(timer));
            } else if !self.skip_campaign() {
                self.observer.on_step();
                self.timers.campaigns.on_election_timeout(&mut self.raft, &mut self.effects);
            }
        }
    }

    /// Runs before the driver waits again, while the published state is still that of the previous round.
    fn check_invariants(&self) {
        let published = self.handle.state();
        assert!(self.effects.is_empty(), "an effect would wait for the next wakeup");
        assert!(published.term() <= self.raft.term(), "the term went back");
        assert!(published.committed() <= self.raft.commit(), "the commit index went back");
        assert!(self.is_halted() || self.apply_report.responses.is_empty(), "an applied request has no response");
        assert!(self.is_halted() || self.apply_report.changes.is_empty(), "Raft has missed a membership change");
    }

    fn publish_state(&self) {
        self.handle.state().update_raft(&self.raft);
        self.handle.state().set_disk_space(self.durability.space(), self.durability.is_stalled());
    }
}
