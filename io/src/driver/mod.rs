//! The driver: the single task that owns the Raft state machine.
//!
//! Its loop collects events, steps Raft, executes the resulting effects, and applies committed entries. Each wakeup
//! handles everything that is ready. The driver never waits for disk I/O: it sends writes to the WAL writer and the
//! committer, which report back. Apply runs in bounded steps, so a long apply delays a heartbeat by at most one step.
//!
//! The path of a put: [`crate::handle`] (queue) → [`detcd_core::raft`] → `Append` → WAL writer → `Persisted` → `Apply`
//! → [`crate::workers::apply`] → response.

mod durability;
mod full_disk;
mod log_memory;
mod milestones;
mod observer;
mod peers;
mod pending_requests;
mod quiet;
mod snapshots;
mod timers;
mod transfer;
mod trim;
mod wait;

use std::sync::Arc;
use std::time::Duration;

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::role::Role;
use detcd_core::raft::{
    Cause, Change, Effect, Effects, Input, Limits, LogLost, Message, Raft, Received, Refusal, Timer, coalesce,
};
use tokio::sync::{mpsc, oneshot};

use crate::gauges::{Gauges, count};
use crate::limits;
use crate::mutants::mutated;

use self::durability::Durability;
use self::log_memory::LogMemory;
pub use self::observer::EngineObserver;
use self::observer::Observed;
use self::peers::Line;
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
use crate::store::overlay::OverlayMax;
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
    pub election: Duration,
    /// The longest time that an applied change waits to be committed to the store.
    pub batch_interval: Duration,
    /// The number of changes at which a batch is committed immediately.
    pub batch_operations: usize,
    /// The limit on changes that are applied but not yet durable.
    pub overlay_max: OverlayMax,
    /// The limit on apply work between two polls of timers and messages.
    pub apply_turn: ApplyBudget,
    /// Applied entries between two log snapshots.
    pub snapshot_entries: u64,
    /// The number of applied entries kept in memory for slow followers.
    pub catch_up_entries: u64,
    /// The index of the newest snapshot record at startup, which is the base of the log.
    pub marked: Index,
    /// The wall-clock time that seeds request IDs.
    pub wall_millis: u64,
    /// The member's memory budget.
    pub memory: MemoryBudget,
}

/// The driver's ends of its channels to the WAL writer, the committer and the snapshot workers.
#[derive(Debug)]
pub struct WorkerQueues {
    /// To the WAL writer.
    pub log: mpsc::Sender<wal::Batch>,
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
    pub wanted: mpsc::Sender<(MemberId, Format)>,
    /// To the installer.
    pub installs: mpsc::Sender<install_snapshot::Job>,
    /// From both.
    pub carried: mpsc::Receiver<SnapshotEvent>,
}

/// Owns the Raft state machine and executes its effects.
pub struct Driver<B> {
    raft: Raft,
    effects: Effects,
    timers: Timers,
    queues: Queues,
    applier: Applier<B>,
    durable: Durability<B>,
    callers: PendingRequests,
    harvest: ApplyReport,
    line: Line,
    turnover: SnapshotTransfers,
    handle: DriverHandle,
    onlooker: Observed,
}

/// The state of snapshot transfers, elections and this member's removal.
#[derive(Debug, Default)]
struct SnapshotTransfers {
    /// The store copy to send with the next snapshot message.
    shipment: Option<OutgoingSnapshot>,
    /// Until this time, entries are retained for a follower that is being sent a snapshot.
    shipping_until: Option<Instant>,
    /// When this member exits because it was removed from the cluster.
    removed_due: Option<Instant>,
    /// Held from when Raft accepts the leader's snapshot until it is installed.
    installing: Option<InstallGuard>,
    /// The last term in which this member requested votes.
    campaigned: Term,
    /// The earliest time of the next leadership transfer because of a full disk.
    next_transfer: Option<Instant>,
}

/// Why the driver exited without a fault.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Ended {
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
    pub lines: WorkerQueues,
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
        let Parts { raft, store, lines, entry_reads, peers, entropy, settings, stop } = parts;
        let (sender, asks) = mpsc::channel(limits::ASKS_MAX);
        let (urgent_sender, urgent) = mpsc::channel(limits::URGENT_ASKS_MAX);
        let gauges = Arc::new(Gauges::default());
        let tickets = RequestIds::new(settings.member, settings.wall_millis);
        let handle = DriverHandle::new(sender, urgent_sender, Arc::clone(&gauges), tickets, settings.memory.clone());
        let applied = store.applied();
        gauges.tell_applied(applied.index, applied.term);
        let applier = Applier::new(store.clone());
        #[cfg(mutants)]
        let applier = applier.of(settings.member);
        let driver = Self {
            raft,
            effects: Effects::new(),
            timers: Timers::new(settings.tick, settings.election, entropy),
            queues: Queues::new(asks, urgent, stop, LogMemory::new(settings.memory.clone(), entry_reads)),
            applier,
            line: Line::new(peers, transfer::Held::new(&settings.memory, settings.election)),
            durable: Durability::new(store, lines, settings),
            callers: PendingRequests::default(),
            harvest: ApplyReport::default(),
            turnover: SnapshotTransfers::default(),
            handle: handle.clone(),
            onlooker: Observed::default(),
        };
        (driver, handle)
    }

    /// Attaches an observer of the Raft state.
    #[must_use]
    pub fn with_probe(self, probe: Arc<dyn EngineObserver>) -> Self {
        Self { onlooker: Observed::new(probe), ..self }
    }

    /// Runs until shutdown is requested, the member is removed, or a fatal local error occurs.
    ///
    /// # Errors
    /// A fatal local error. Nothing was acknowledged after it, and the member must exit.
    pub async fn run(mut self) -> Result<Ended, Fault> {
        self.durable.store.load_tenants()?;
        self.line.follow(&self.durable.store.membership(), None);
        self.onlooker.on_step();
        self.raft.start(&mut self.effects);
        self.carry_out(Instant::now())?;
        loop {
            let mut urgent = None;
            self.queues.log.request_missing(&self.raft)?;
            match self.wait().await {
                Wake::Stop => return self.durable.finish().await.map(|()| Ended::Stopped),
                Wake::Asks(ask) => self.durable.first_ask = Some(ask),
                Wake::Time | Wake::Sent => {}
                Wake::Arrived(incoming) => self.on_arrived(incoming)?,
                Wake::Carried(SnapshotEvent::Shipment(shipment)) => self.on_shipment(shipment)?,
                Wake::Carried(SnapshotEvent::Staged(staged)) => self.on_staged(staged)?,
                Wake::EntriesRead(result) => self.on_entries_read(result)?,
                Wake::Urgent(ask) => urgent = Some(ask),
                Wake::Report(report) => self.on_report(report)?,
                Wake::Completion(Some(Completion::Installed)) => self.on_installed()?,
                Wake::Completion(completion) => self.durable.on_completion(completion)?,
            }
            let mut now = Instant::now();
            if self.removed_due().is_some_and(|due| due <= now) {
                return self.durable.finish().await.map(|()| Ended::Removed);
            }
            self.take_arrivals()?;
            self.take_asks(urgent, now);
            self.take_reports()?;
            self.expire(now);
            self.release_held()?;
            self.carry_out(now)?;
            if self.line.has_left(self.raft.leader()) {
                self.line.follow(&self.durable.store.membership(), None);
            }
            self.callers.milestones.note(&self.raft, self.applier.applied(), self.durable.has_room_to_apply(), now);
            now = self.apply()?.unwrap_or(now);
            // A ReadIndex request may just have completed, so the next one can be sent.
            self.ask_for_reads();
            self.carry_out(now)?;
            self.durable.hand_on(&self.raft, now)?;
            self.tell();
        }
    }

    fn step(&mut self, input: Input) {
        self.onlooker.on_step();
        self.raft.step(input, &mut self.effects);
    }

    /// Passes a peer's message to Raft.
    fn receive(&mut self, from: MemberId, message: Message) -> Result<Received, Fault> {
        self.onlooker.on_step();
        self.timers.quiet.on_message(&message);
        let resident = self.raft.log().resident_bytes();
        // A member that has lost its log exits, as in etcd.
        let received = self.raft.receive(from, message, &mut self.effects);
        self.queues.log.on_grown(&self.raft, resident);
        received.map_err(|LogLost { leader }| Fault::LogLost { leader })
    }

    /// Processes a bounded number of incoming peer messages.
    fn take_arrivals(&mut self) -> Result<(), Fault> {
        for _ in 0..limits::ARRIVALS_PER_TURN {
            let has_room = self.log_has_room();
            let arrivals = self.line.arrivals();
            arrivals.admit_entries(has_room);
            let Some(incoming) = arrivals.try_recv() else { break };
            self.on_arrived(incoming)?;
        }
        Ok(())
    }

    fn on_arrived(&mut self, incoming: Incoming) -> Result<(), Fault> {
        let input = match incoming {
            Incoming::Message { from, message } => return self.on_message(from, message),
            Incoming::Unreachable { member } => Input::Unreachable { member },
            Incoming::SnapshotSent { to, is_received } => Input::SnapshotSent { to, is_received },
            Incoming::Snapshot { from, message, store, answer } => {
                return self.on_snapshot_received(from, message, store, answer);
            }
            Incoming::Removed { by } => {
                if self.turnover.removed_due.is_none() {
                    tracing::warn!(%by, "another member says that this one was removed from the cluster; it stops");
                    self.turnover.removed_due = Some(Instant::now());
                }
                return Ok(());
            }
        };
        self.step(input);
        Ok(())
    }

    /// Processes a bounded number of queued requests. Urgent ones come first, and are accepted even while the WAL
    /// writer lags.
    fn take_asks(&mut self, mut urgent: Option<Request>, now: Instant) {
        for _ in 0..limits::URGENT_ASKS_MAX {
            let Some(ask) = urgent.take().or_else(|| self.queues.next_urgent()) else { break };
            self.take(ask, limits::UNAPPLIED_URGENT_MAX, now);
        }
        if self.durable.takes_proposals() {
            for _ in 0..limits::ASKS_PER_TURN {
                let Some(ask) = self.durable.first_ask.take().or_else(|| self.queues.next_ask()) else { break };
                self.take(ask, limits::UNAPPLIED_MAX, now);
            }
        }
        self.callers.give_up_overdue(now);
        self.ask_for_reads();
        if self.callers.proposals() > limits::ASKS_MAX * 2 {
            self.callers.sweep();
        }
    }

    /// Sends a ReadIndex request for the batched reads, unless one is already in flight.
    fn ask_for_reads(&mut self) {
        if self.callers.wants_to_ask() {
            let ticket = self.handle.ticket();
            self.callers.ask(ticket, Instant::now());
            self.step(Input::ReadAsked { ticket });
        }
    }

    fn take(&mut self, ask: Request, unapplied_max: u64, now: Instant) {
        match ask {
            Request::Propose { ticket, kind, payload, only_in, answer, queued: _ } => {
                let no_space = (!self.has_space_for(kind, &payload)).then_some(ProposeError::NoSpace);
                if let Some(why) = no_space.or_else(|| self.refusal(unapplied_max)) {
                    let _ = answer.send(Err(why));
                    return;
                }
                self.callers.add_proposal(ticket, answer, now);
                count(&self.handle.gauges().counted().proposals);
                self.propose(Input::Proposed { ticket, kind, payload, only_in });
            }
            Request::Read { answer } => self.callers.add_read(answer, now),
            Request::Progress { of, answer } => drop(answer.send(self.progress(of))),
            Request::Transfer { to } => self.step(Input::TransferAsked { to }),
            Request::AdvanceElection { ticks } => self.advance_election(ticks),
            Request::Flush { answer } => self.durable.flush(answer),
        }
    }

    /// Shortens the election timeout if there is no leader. A campaign in progress keeps its full timeout.
    fn advance_election(&mut self, ticks: u32) {
        if self.raft.leader().is_none() && !matches!(self.raft.role(), Role::Candidate(_)) {
            self.timers.advance(Timer::Election, ticks);
        }
    }

    fn progress(&self, of: MemberId) -> Option<Progress> {
        let Role::Leader(leader) = self.raft.role() else { return None };
        let own = self.raft.persisted();
        let matched = if of == self.raft.id() {
            self.raft.configuration().contains(of).then_some(own)
        } else {
            leader.members.get(&of).map(|progress| progress.matched)
        };
        Some(Progress { own, matched })
    }

    /// Rejects proposals while too many committed entries are unapplied.
    fn refusal(&self, unapplied_max: u64) -> Option<ProposeError> {
        let unapplied = self.raft.commit().distance_from(self.applier.applied());
        (unapplied > unapplied_max).then_some(ProposeError::TooManyRequests)
    }

    fn take_reports(&mut self) -> Result<(), Fault> {
        while let Ok(report) = self.durable.lines.reports.try_recv() {
            self.on_report(Some(report))?;
        }
        self.queues.log.try_read_result().map_or(Ok(()), |result| self.on_entries_read(Some(result)))
    }

    fn on_report(&mut self, report: Option<wal::Report>) -> Result<(), Fault> {
        if matches!(report, Some(wal::Report::Marked { .. })) {
            self.durable.retained = self.oldest_needed();
        }
        if let Some(writes) = self.durable.on_report(report)? {
            self.step(Input::Persisted { writes });
        }
        Ok(())
    }

    fn expire(&mut self, now: Instant) {
        while let Some(timer) = self.timers.expire(now) {
            self.step(Input::Expired(timer));
        }
    }

    /// Executes Raft's effects in order, until there are none left.
    fn carry_out(&mut self, now: Instant) -> Result<(), Fault> {
        loop {
            self.queues.log.evict(&mut self.raft);
            self.onlooker.look(&self.raft);
            if self.effects.is_empty() {
                return Ok(());
            }
            self.carry_out_once(now)?;
        }
    }

    fn carry_out_once(&mut self, now: Instant) -> Result<(), Fault> {
        let mut effects = std::mem::take(&mut self.effects);
        #[cfg(mutants)]
        crate::mutants::reverse_messages(&mut effects);
        coalesce(&mut effects, Limits::DEFAULT.append_bytes_max);
        let mut lost = Vec::new();
        for effect in effects.drain(..) {
            match effect {
                Effect::Append(write) => self.durable.push(write),
                Effect::Arm { timer, within } => self.timers.arm(timer, within, now),
                Effect::Apply { entries } => self.applier.push(entries),
                Effect::ReadReady { ticket, index } => {
                    if !self.callers.read_at(ticket, index, now) {
                        count(&self.handle.gauges().counted().slow_reads);
                    }
                }
                Effect::Refused { ticket, why } => self.callers.refuse(ticket, unanswered(why)),
                Effect::LeaderChanged { term, leader } => {
                    self.timers.forget_heartbeats();
                    if leader.is_some() {
                        count(&self.handle.gauges().counted().leader_changes);
                    }
                    let id = self.raft.id();
                    if leader == Some(id) {
                        tracing::info!("{id} became leader at term {term}");
                    }
                    match leader {
                        Some(leader) => tracing::info!("raft.node: {id} elected leader {leader} at term {term}"),
                        None => tracing::info!("raft.node: {id} lost its leader at term {term}"),
                    }
                }
                Effect::Ignored { from, why } => {
                    tracing::debug!(from = from.map(|id| id.to_string()), ?why, "ignored");
                }
                Effect::MakeSnapshot { to } => lost.extend(self.ask_for_copy(to)),
                Effect::Install { snapshot } => {
                    tracing::info!(index = snapshot.mark.index.0, "applying snapshot");
                    self.durable.install(snapshot.mark);
                }
                Effect::Send { to, message } if matches!(message, Message::Snapshot { .. }) => {
                    lost.extend(self.ship(to, message));
                }
                Effect::Send { to, message } => {
                    match &message {
                        Message::Heartbeat { .. } => self.watch_heartbeat(to, now),
                        Message::VoteRequest { term, cause, .. } => self.tell_campaign(*term, *cause),
                        _ => {}
                    }
                    self.timers.quiet.on_message(&message);
                    self.line.send(to, message);
                }
            }
        }
        self.effects = effects;
        for input in lost {
            self.step(input);
        }
        Ok(())
    }

    /// Logs the cause of a campaign once per term, to distinguish a leadership transfer from a failover.
    fn tell_campaign(&mut self, term: Term, cause: Cause) {
        if std::mem::replace(&mut self.turnover.campaigned, term) != term {
            let why = match cause {
                Cause::Timeout => "no leader was heard",
                Cause::Transfer => "the leader hands over",
            };
            tracing::info!(term = term.0, why, "{} is starting a new election at term {term}", self.raft.id());
        }
    }

    /// Warns about a late heartbeat, which may soon cost this member its leadership.
    fn watch_heartbeat(&mut self, to: MemberId, now: Instant) {
        if let Some(late) = self.timers.late_by(to, now) {
            tracing::warn!(%to, ?late, "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk");
            count(&self.handle.gauges().counted().late_heartbeats);
        }
    }

    /// Runs one apply step, responds to its proposers, and releases the reads that it unblocks. Returns when the step
    /// finished, or `None` if nothing was applied.
    fn apply(&mut self) -> Result<Option<Instant>, Fault> {
        let mut done = None;
        if !self.applier.is_idle() && self.durable.has_room_to_apply() {
            self.applier.work(self.durable.apply_turn(), &mut self.harvest)?;
            self.follow_changes();
            let upto = self.applier.applied();
            if self.applier.is_idle() && self.raft.applied() < upto {
                self.step(Input::Applied { upto });
                self.trim(upto);
            }
            let now = *done.insert(Instant::now());
            self.carry_out(now)?;
            let applied = self.durable.store.applied();
            self.handle.gauges().tell_applied(applied.index, applied.term);
            for (ticket, answer) in self.harvest.answers.drain(..) {
                self.callers.answer(ticket, answer, now);
            }
        }
        if self.durable.may_read() {
            self.callers.release(self.applier.applied());
        }
        Ok(done)
    }

    /// Notifies Raft and the transport of applied membership changes.
    fn follow_changes(&mut self) {
        if self.harvest.changes.is_empty() {
            return;
        }
        for (index, change) in std::mem::take(&mut self.harvest.changes) {
            change.into_iter().for_each(log_change);
            self.step(Input::ConfigurationChanged { index, change });
        }
        let membership = self.durable.store.membership();
        self.line.follow(&membership, self.raft.leader());
        if membership.is_removed(self.raft.id()) && self.turnover.removed_due.is_none() {
            tracing::warn!("this member was removed from the cluster and stops");
            self.turnover.removed_due = Some(Instant::now() + REMOVED_PAUSE);
        }
    }

    /// When this member exits because it was removed. A leader first transfers leadership, which takes at most one
    /// election timeout.
    fn removed_due(&self) -> Option<Instant> {
        self.turnover.removed_due.filter(|_| !self.raft.is_leader())
    }

    /// Trims old entries from the in-memory Raft log, in batches.
    fn trim(&mut self, applied: Index) {
        if mutated!(LogNeverTrimmed) {
            return;
        }
        let mut kept = self.durable.catch_up_entries();
        if self.is_shipping() {
            kept = kept.max(limits::SHIPPING_ENTRIES_MAX);
        }
        if let Some(upto) = trim::next(self.durable.trimmed, applied, kept) {
            self.durable.trimmed = upto;
            self.step(Input::Trimmed { upto });
        }
    }

    fn tell(&self) {
        self.handle.gauges().tell_raft(&self.raft);
        self.handle.gauges().tell_room(self.durable.space(), self.durable.is_stalled());
    }
}

/// How long a removed member keeps running, so that clients waiting for the removal get their response.
const REMOVED_PAUSE: Duration = Duration::from_secs(1);

/// Uses etcd's log messages, because scripts wait for them.
fn log_change(change: Change) {
    match change {
        Change::AddVoter(id) => tracing::info!("added-peer-id" = %id, "added-peer-is-learner" = false, "added member"),
        Change::AddLearner(id) => tracing::info!("added-peer-id" = %id, "added-peer-is-learner" = true, "added member"),
        Change::Remove(id) => tracing::info!("removed-remote-peer-id" = %id, "removed member"),
    }
}

const fn unanswered(why: Refusal) -> ProposeError {
    match why {
        Refusal::LeaderChanged => ProposeError::LeaderChanged,
        Refusal::TooMany => ProposeError::TooManyRequests,
        why => ProposeError::Refused(why),
    }
}
