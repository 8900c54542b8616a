//! The driver: the single task that owns the Raft state machine.
//!
//! Its loop collects events, steps Raft, executes the resulting effects, and applies committed entries. Each wakeup
//! handles everything that is ready. The driver never waits for disk I/O: it sends writes to the WAL writer and the
//! committer, which report back. Apply runs in bounded steps, so a long apply delays a heartbeat by at most one step.
//!
//! The path of a put: [`crate::handle`] (queue) → [`detcd_core::raft`] → `Append` → WAL writer → `Persisted` → `Apply`
//! → [`crate::workers::apply`] → response.

mod durability;
mod failover;
mod full_disk;
mod halt;
mod idle;
mod log_memory;
mod logging;
mod milestones;
mod observer;
mod peers;
mod pending_requests;
mod snapshots;
mod timers;
mod transfer;
mod trim;
mod wait;

use std::sync::Arc;
use std::time::Duration;

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::role::Role;
use detcd_core::raft::{Effect, Effects, Input, Limits, LogLost, Message, Raft, Received, Refusal, Timer, coalesce};
use tokio::sync::{mpsc, oneshot};

use crate::failpoints::{self, Failpoint};
use crate::limits;
use crate::member_state::MemberState;
use crate::mutants::mutated;
use crate::stats::driver::increment;

use self::durability::Durability;
pub use self::durability::SnapshotInterval;
use self::log_memory::LogMemory;
pub use self::observer::EngineObserver;
use self::observer::ObserverSlot;
use self::peers::PeerNetwork;
pub use self::peers::Peers;
use self::pending_requests::PendingRequests;
use self::timers::Timers;
use self::wait::{Queues, Wake};
use crate::clock::Instant;
use crate::copier::Format;
use crate::entropy::Entropy;
use crate::fault::Fault;
use crate::handle::{DriverHandle, Progress, ProposeError, Request, RequestIds};
use crate::memory::MemoryBudget;
use crate::peer::Incoming;
use crate::snapshots::{InstallGuard, OutgoingSnapshot, SnapshotEvent};
use crate::store::Store;
use crate::store::backend::Backend;
use crate::store::overlay::OverlayLimits;
use crate::wal;
use crate::workers::apply::{Applier, ApplyBudget, ApplyReport};
use crate::workers::commit::{Completion, Job};
use crate::workers::install_snapshot;
use crate::workers::read_entries::EntryReadQueues;

/// The driver's configuration.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This member's ID.
    pub member: MemberId,
    /// The heartbeat interval, which is one Raft tick.
    pub tick: Duration,
    pub election_timeout: Duration,
    /// The longest time that an applied change waits to be committed to the store.
    pub batch_interval: Duration,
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
        let (urgent_sender, urgent) = mpsc::channel(limits::URGENT_REQUESTS_MAX);
        let state = Arc::new(MemberState::default());
        let request_ids = RequestIds::new(settings.member, settings.wall_millis);
        let handle = DriverHandle::new(sender, urgent_sender, Arc::clone(&state), request_ids, settings.memory.clone());
        let applied = store.applied();
        state.set_applied(applied.index, applied.term);
        let applier = Applier::new(store.clone());
        #[cfg(mutants)]
        let applier = applier.with_member_id(settings.member);
        let driver = Self {
            raft,
            effects: Effects::new(),
            timers: Timers::new(settings.tick, settings.election_timeout, entropy),
            queues: Queues::new(requests, urgent, stop, LogMemory::new(settings.memory.clone(), entry_reads)),
            applier,
            network: PeerNetwork::new(
                peers,
                transfer::TransferBuffer::new(&settings.memory, settings.election_timeout),
            ),
            durability: Durability::new(store, workers, settings),
            pending: PendingRequests::default(),
            apply_report: ApplyReport::default(),
            transitions: Transitions::default(),
            handle: handle.clone(),
            observer: ObserverSlot::default(),
        };
        (driver, handle)
    }

    /// Attaches an observer of the Raft state.
    #[must_use]
    pub fn with_observer(self, observer: Arc<dyn EngineObserver>) -> Self {
        Self { observer: ObserverSlot::new(observer), ..self }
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
                Wake::Stop => return self.durability.finish().await.map(|()| ExitReason::Stopped),
                Wake::Request(request) => self.durability.first_request = Some(request),
                Wake::Deadline | Wake::WalBatchSent => {}
                Wake::Peer(incoming) => self.on_incoming(incoming)?,
                Wake::Snapshot(SnapshotEvent::Created(outgoing)) => self.on_snapshot_created(outgoing)?,
                Wake::Snapshot(SnapshotEvent::Staged(staged)) => self.on_staged(staged)?,
                Wake::EntriesRead(result) => self.on_entries_read(result)?,
                Wake::Urgent(request) => urgent = Some(request),
                Wake::Report(report) => self.on_report(report)?,
                Wake::Completion(Some(Completion::Installed)) => self.on_installed()?,
                Wake::Completion(completion) => {
                    let result = self.durability.on_completion(completion);
                    self.halt_on_corruption(result)?;
                }
            }
            let mut now = Instant::now();
            if self.removal_deadline().is_some_and(|due| due <= now) {
                return self.durability.finish().await.map(|()| ExitReason::Removed);
            }
            self.drain_inbox()?;
            self.drain_requests(urgent, now);
            self.drain_reports()?;
            self.fire_timers(now);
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
            self.update_gauges();
        }
    }

    fn step(&mut self, input: Input) {
        self.observer.on_step();
        self.raft.step(input, &mut self.effects);
    }

    /// Passes a peer's message to Raft.
    fn receive(&mut self, from: MemberId, message: Message) -> Result<Received, Fault> {
        self.observer.on_step();
        self.timers.idle.on_message(&message);
        self.timers.failover.on_message(&mut self.raft, from, &message, &mut self.effects);
        let resident = self.raft.log().resident_bytes();
        // A member that has lost its log exits, as in etcd.
        let received = self.raft.receive(from, message, &mut self.effects);
        self.queues.log.on_grown(&self.raft, resident);
        received.map_err(|LogLost { leader }| Fault::LogLost { leader })
    }

    /// Processes a bounded number of incoming peer messages.
    fn drain_inbox(&mut self) -> Result<(), Fault> {
        for _ in 0..limits::PEER_MESSAGES_PER_STEP {
            let has_capacity = self.log_has_capacity();
            let inbox = self.network.inbox();
            inbox.admit_entries(has_capacity);
            let Some(incoming) = inbox.try_recv() else { break };
            self.on_incoming(incoming)?;
        }
        Ok(())
    }

    fn on_incoming(&mut self, incoming: Incoming) -> Result<(), Fault> {
        let input = match incoming {
            Incoming::Message { from, message } => return self.on_message(from, message),
            Incoming::Unreachable { member } => Input::Unreachable { member },
            Incoming::Refused { member } => {
                self.on_refused(member);
                return Ok(());
            }
            Incoming::SnapshotSent { to, is_received } => Input::SnapshotSent { to, is_received },
            Incoming::Snapshot { from, message, store, responder } => {
                return self.on_snapshot_received(from, message, store, responder);
            }
            Incoming::Removed { by } => {
                if self.transitions.removal_deadline.is_none() {
                    tracing::warn!(%by, "a peer reports that this member was removed from the cluster; stopping");
                    self.transitions.removal_deadline = Some(Instant::now());
                }
                return Ok(());
            }
        };
        self.step(input);
        Ok(())
    }

    /// Processes a bounded number of queued requests. Urgent ones come first, and are accepted even while the WAL
    /// writer lags.
    fn drain_requests(&mut self, mut urgent: Option<Request>, now: Instant) {
        for _ in 0..limits::URGENT_REQUESTS_MAX {
            let Some(request) = urgent.take().or_else(|| self.queues.next_urgent()) else { break };
            self.on_request(request, limits::UNAPPLIED_URGENT_MAX, now);
        }
        if self.durability.accepts_proposals() {
            for _ in 0..limits::REQUESTS_PER_STEP {
                let Some(request) = self.durability.first_request.take().or_else(|| self.queues.next_request()) else {
                    break;
                };
                self.on_request(request, limits::UNAPPLIED_MAX, now);
            }
        }
        self.pending.retry_expired_reads(now);
        self.request_read_index();
        if self.pending.proposals() > limits::QUEUED_REQUESTS_MAX * 2 {
            self.pending.remove_cancelled();
        }
    }

    /// Sends a ReadIndex request for the batched reads, unless one is already in flight.
    fn request_read_index(&mut self) {
        if self.pending.needs_read_index() {
            let ticket = self.handle.ticket();
            self.pending.start_read_index(ticket, Instant::now());
            self.step(Input::read_index(ticket));
        }
    }

    fn on_request(&mut self, request: Request, unapplied_max: u64, now: Instant) {
        let Some(request) = self.reject_if_halted(request) else { return };
        match request {
            Request::Propose { ticket, kind, payload, only_in, responder, queued: _ } => {
                let no_space = (!self.has_space_for(kind, &payload)).then_some(ProposeError::NoSpace);
                if let Some(error) = no_space.or_else(|| self.check_apply_backlog(unapplied_max)) {
                    let _ = responder.send(Err(error));
                    return;
                }
                self.pending.add_proposal(ticket, responder, now);
                increment(&self.handle.counters().proposals);
                self.propose(Input::Proposed { ticket, kind, payload, only_in });
            }
            Request::Read { responder } => self.pending.add_read(responder, None, now),
            Request::ConfirmLeadership { term, responder } => self.pending.add_read(responder, Some(term), now),
            Request::Progress { member, responder } => drop(responder.send(self.progress(member))),
            Request::Transfer { to } => self.step(Input::transfer_leader(to)),
            Request::AdvanceElection { ticks } => self.advance_election(ticks),
            Request::Flush { responder } => self.durability.flush(responder),
        }
    }

    /// Shortens the election timeout if there is no leader. A campaign in progress keeps its full timeout.
    fn advance_election(&mut self, ticks: u32) {
        if self.raft.leader().is_none() && !matches!(self.raft.role(), Role::Candidate(_)) {
            self.timers.advance(Timer::Election, ticks);
        }
    }

    fn progress(&self, member: MemberId) -> Option<Progress> {
        let Role::Leader(leader) = self.raft.role() else { return None };
        let persisted = self.raft.persisted();
        let matched = if member == self.raft.id() {
            self.raft.configuration().contains(member).then_some(persisted)
        } else {
            leader.members.get(&member).map(|progress| progress.matched)
        };
        Some(Progress { leader_persisted: persisted, matched })
    }

    /// Rejects proposals while too many committed entries are unapplied.
    fn check_apply_backlog(&self, unapplied_max: u64) -> Option<ProposeError> {
        let unapplied = self.raft.commit().distance_from(self.applier.applied());
        (unapplied > unapplied_max).then_some(ProposeError::TooManyRequests)
    }

    fn drain_reports(&mut self) -> Result<(), Fault> {
        while let Ok(report) = self.durability.workers.reports.try_recv() {
            self.on_report(Some(report))?;
        }
        self.queues.log.try_read_result().map_or(Ok(()), |result| self.on_entries_read(Some(result)))
    }

    fn on_report(&mut self, report: Option<wal::Report>) -> Result<(), Fault> {
        if matches!(report, Some(wal::Report::SnapshotSaved { .. })) {
            self.durability.retained = self.oldest_needed();
        }
        if let Some(writes) = self.durability.on_report(report)? {
            self.step(Input::Persisted { writes });
        }
        Ok(())
    }

    fn fire_timers(&mut self, now: Instant) {
        self.poll_failover(now);
        while let Some(timer) = self.timers.pop_expired(now) {
            if !self.ignores_timer(timer) {
                self.step(Input::Expired(timer));
            }
        }
    }

    /// Executes Raft's effects in order, until there are none left.
    fn execute_effects(&mut self, now: Instant) -> Result<(), Fault> {
        loop {
            self.queues.log.evict(&mut self.raft);
            self.observer.notify(&self.raft);
            if self.effects.is_empty() {
                return Ok(());
            }
            self.execute_effects_once(now)?;
        }
    }

    fn execute_effects_once(&mut self, now: Instant) -> Result<(), Fault> {
        let mut effects = std::mem::take(&mut self.effects);
        #[cfg(mutants)]
        crate::mutants::reverse_messages(&mut effects);
        coalesce(&mut effects, Limits::DEFAULT.append_bytes_max);
        // The counterpart of a `Ready` in etcd's Raft loop.
        let is_ready =
            failpoints::ENABLED && effects.iter().any(|e| matches!(e, Effect::Append(_) | Effect::Send { .. }));
        if is_ready && self.raft.is_leader() {
            Failpoint::RaftBeforeLeaderSend.hit();
        } else if is_ready {
            Failpoint::RaftBeforeFollowerSend.hit();
        }
        let mut failures = Vec::new();
        for effect in effects.drain(..) {
            match effect {
                Effect::Append(write) => self.durability.push(write),
                Effect::Arm { timer, within } => self.timers.arm(timer, within, now),
                Effect::Apply { entries } => self.applier.push(entries),
                Effect::ReadReady { ticket, index } => {
                    let leader_term = self.raft.is_leader().then(|| self.raft.term());
                    if !self.pending.on_read_index(ticket, index, leader_term, now) {
                        increment(&self.handle.counters().slow_reads);
                    }
                }
                Effect::Refused { ticket, why } => self.pending.reject(ticket, to_propose_error(why)),
                Effect::LeaderChanged { term, leader } => self.on_leader_changed(term, leader),
                Effect::Ignored { from, why } => {
                    tracing::debug!(from = from.map(|id| id.to_string()), ?why, "ignored");
                }
                Effect::MakeSnapshot { to } => failures.extend(self.request_snapshot(to)),
                Effect::Install { snapshot } => {
                    Failpoint::RaftAfterSaveSnap.hit();
                    tracing::info!(index = snapshot.mark.index.0, "applying snapshot");
                    self.durability.install(snapshot.mark);
                }
                Effect::Send { to, message } if matches!(message, Message::Snapshot { .. }) => {
                    failures.extend(self.send_snapshot(to, message));
                }
                Effect::Send { to, message } => {
                    match &message {
                        Message::Heartbeat { .. } => self.check_heartbeat_delay(to, now),
                        Message::VoteRequest { term, cause, .. } => self.log_campaign(*term, *cause),
                        _ => {}
                    }
                    self.timers.idle.on_message(&message);
                    self.network.send(to, message);
                }
            }
        }
        if is_ready {
            Failpoint::RaftBeforeSave.hit();
        }
        self.effects = effects;
        for input in failures {
            self.step(input);
        }
        Ok(())
    }

    fn has_entries_to_apply(&self) -> bool {
        !self.applier.is_idle() && self.durability.can_apply() && !self.is_halted()
    }

    /// Runs one apply step, responds to its proposers, and releases the reads that it unblocks. Returns when the step
    /// finished, or `None` if nothing was applied.
    fn apply(&mut self) -> Result<Option<Instant>, Fault> {
        let mut finished_at = None;
        if self.has_entries_to_apply() {
            self.applier.work(self.durability.apply_budget(), &mut self.apply_report)?;
            self.propagate_membership_changes();
            let upto = self.applier.applied();
            if self.applier.is_idle() && self.raft.applied() < upto {
                Failpoint::RaftBeforeAdvance.hit();
                self.step(Input::Applied { upto });
                self.trim(upto);
            }
            let now = *finished_at.insert(Instant::now());
            self.execute_effects(now)?;
            let applied = self.durability.store.applied();
            self.handle.state().set_applied(applied.index, applied.term);
            for (ticket, response) in self.apply_report.responses.drain(..) {
                self.pending.respond(ticket, response, now);
            }
        }
        if mutated!(ReadsWaitForBatch) && self.durability.commit_deadline().is_some() {
            return Ok(finished_at);
        }
        self.pending.release(self.applier.applied());
        Ok(finished_at)
    }

    /// Notifies Raft and the transport of applied membership changes.
    fn propagate_membership_changes(&mut self) {
        if self.apply_report.changes.is_empty() {
            return;
        }
        for (index, change) in std::mem::take(&mut self.apply_report.changes) {
            change.into_iter().for_each(logging::log_change);
            self.step(Input::ConfigurationChanged { index, change });
        }
        let membership = self.durability.store.membership();
        self.network.update_membership(&membership, self.raft.leader());
        if membership.is_removed(self.raft.id()) && self.transitions.removal_deadline.is_none() {
            tracing::warn!("this member was removed from the cluster; stopping");
            self.transitions.removal_deadline = Some(Instant::now() + REMOVAL_GRACE_PERIOD);
        }
    }

    /// When this member exits because it was removed. A leader first transfers leadership, which takes at most one
    /// election timeout.
    fn removal_deadline(&self) -> Option<Instant> {
        self.transitions.removal_deadline.filter(|_| !self.raft.is_leader())
    }

    /// Trims old entries from the in-memory Raft log, in batches.
    fn trim(&mut self, applied: Index) {
        if mutated!(LogNeverTrimmed) {
            return;
        }
        let mut retained = self.durability.catch_up_entries();
        if self.should_retain_for_snapshot() {
            retained = retained.max(limits::SNAPSHOT_RETAINED_ENTRIES_MAX);
        }
        if let Some(upto) = trim::next_trim_index(self.durability.trimmed, applied, retained) {
            self.durability.trimmed = upto;
            self.step(Input::Trimmed { upto });
        }
    }

    fn update_gauges(&self) {
        self.handle.state().update_raft(&self.raft);
        self.handle.state().set_disk_space(self.durability.space(), self.durability.is_stalled());
    }
}

/// How long a removed member keeps running, so that clients waiting for the removal get their response.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(1);

const fn to_propose_error(refusal: Refusal) -> ProposeError {
    match refusal {
        Refusal::LeaderChanged => ProposeError::LeaderChanged,
        Refusal::TooMany => ProposeError::TooManyRequests,
        refusal => ProposeError::Refused(refusal),
    }
}
