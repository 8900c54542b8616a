//! The watch fan-out: a single task that owns all watchers, reads new revisions, and delivers them to the matching
//! streams.
//!
//! Apply appends to a shared buffer and sends one wakeup per batch; it never waits for this task. The task sends new
//! revisions to synced watchers, catches up unsynced watchers in bounded chunks between those passes, serves requests,
//! and runs timers. A stream whose client stops reading does not affect the others: its outbox fills up, its watchers
//! become unsynced, and they resume from their cursors once it drains.
//!
//! - [`handle`]: the interface for services
//! - [`outbox`]: the queue of one stream
//! - `queued`, `event_writer`: from the queue to the wire
//! - `starvation`: whether heavy writers should wait for the streams
//! - [`detcd_core::watch`]: the watch semantics

pub(crate) mod event_writer;
pub mod handle;
pub mod outbox;
mod pacing;
mod progress;
pub(crate) mod queued;
mod starvation;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use detcd_common::status::{self, Refused};
use detcd_config::watch::Limits;
use detcd_core::health::diversion::LEADERLESS_GRACE;
use detcd_core::ids::Revision;
use detcd_core::reply::Rejected;
use detcd_core::watch::lag::StreamLag;
use detcd_core::watch::{Create, Delivery, LargeRevision, SendResult, StreamId, WatcherId, Watchers};
use detcd_io::clock::{DeadlineTimer, Instant};
use detcd_io::entropy::Entropy;
use detcd_io::fault::Fault;
use detcd_io::handle::DriverHandle;
use detcd_io::limits;
use detcd_io::memory::{Consumer, MemoryBudget};
use detcd_io::mutants::mutated;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use detcd_io::store::buckets::RevisionKey;
use detcd_io::store::health::REREAD_DELAY;
use detcd_io::store::history::{ChunkSize, HistoryRead, Step};
use detcd_io::store::recent_revisions::RevisionsSince;
use tokio::sync::mpsc;

use self::handle::{FanoutHandle, FanoutRequest, StreamCommand};
use self::outbox::{Credit, FanoutShared, Message, Outbox, Registration, WatchRefusal};
use self::pacing::CatchUpPacing;
use self::queued::SharedCharges;
use self::starvation::Sampling;
use crate::request::refusal;

/// Divisor for the chunk size of unsynced watchers while queued events use up the memory budget.
const LOW_MEMORY_CHUNK_DIVISOR: usize = limits::WATCH_CHUNK_BYTES / limits::WATCH_STEP_BYTES;

/// How many revisions are fetched from the store's recent-revision buffer at once.
const REVISIONS_PER_FETCH: usize = 16;

/// A revision with more rows than this many chunks is not held in memory.
const LARGE_REVISION_CHUNKS: usize = 4;
/// The memory of a watcher, apart from its keys.
const WATCHER_BYTES: usize = 1024;

const RANGES_PER_PAGE: usize = 1_000;
/// The watch ID of a response that applies to all watchers of a stream, or to none.
const NO_ID: i64 = -1;

/// The fan-out's configuration.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Settings {
    /// The interval between progress notifications for watchers that request them. Each stream adds up to 10% jitter.
    pub progress_interval: Duration,
    /// The interval between leader checks.
    pub leader_check_interval: Duration,
    pub limits: Limits,
}

/// The owner of all watchers.
pub struct Fanout<B> {
    store: Store<B>,
    driver: DriverHandle,
    watchers: Watchers,
    streams: BTreeMap<StreamId, StreamState>,
    /// The due times of periodic progress notifications, by stream.
    ticks: BTreeSet<(Instant, StreamId)>,
    leader: LeaderCheck,
    requests: mpsc::Receiver<FanoutRequest>,
    shared: Arc<FanoutShared>,
    steps: Steps<B>,
    sampling: Sampling,
    rng: Entropy,
    settings: Settings,
    faults: mpsc::Sender<Fault>,
}

/// Incremental work in progress, and when its next step is due.
struct Steps<B> {
    /// When synced watchers are next sent new revisions.
    sync_due: Instant,
    /// Only a test cluster sets this.
    is_stalled: bool,
    /// The chunk being read for unsynced watchers, and its size limit.
    reading: Option<(HistoryRead<B>, ChunkSize)>,
    /// The large revision that is being scanned instead, and its next row.
    scanning: Option<(LargeRevision, Revision)>,
    pacing: CatchUpPacing,
    /// Pending progress requests, each with the store revision at the time of the request. That revision must be
    /// delivered first.
    progress_requests: VecDeque<(i64, StreamId)>,
    /// Streams whose progress request waits for an unsynced watcher.
    progress_after_catch_up: BTreeSet<StreamId>,
    timer: DeadlineTimer,
}

/// The fan-out's state for one stream.
struct StreamState {
    outbox: Arc<Outbox>,
    require_leader: bool,
    /// The origin and period of the stream's progress ticks.
    opened: Instant,
    interval: Duration,
    next_tick: Option<Instant>,
    /// The last watcher that was sent a progress notification.
    last_notified: i64,
    /// A pending progress request, and the stream's later commands, which wait so that responses stay in request order.
    /// Bounded by the stream's credits.
    deferred: VecDeque<StreamCommand>,
    lag: StreamLag,
}

/// The periodic leader check. Active while any stream requires a leader.
#[derive(Default)]
struct LeaderCheck {
    due: Option<Instant>,
    failed: u32,
}

impl<B: Backend> Fanout<B> {
    /// Creates a fan-out over `store`, and the services' handle to it. Fatal local errors are sent to `faults`.
    #[must_use]
    pub fn new(
        store: Store<B>,
        driver: DriverHandle,
        rng: Entropy,
        settings: Settings,
        faults: mpsc::Sender<Fault>,
    ) -> (Self, FanoutHandle) {
        let (sender, requests) = mpsc::channel(limits::WATCH_REQUESTS_MAX);
        let shared = Arc::new(FanoutShared::default());
        let handle = FanoutHandle::new(sender, Arc::clone(&shared), settings.limits, driver.memory().clone());
        let fanout = Self {
            watchers: Watchers::new(store.current()),
            store,
            driver,
            streams: BTreeMap::new(),
            ticks: BTreeSet::new(),
            leader: LeaderCheck::default(),
            requests,
            shared,
            steps: Steps {
                sync_due: Instant::now(),
                is_stalled: false,
                reading: None,
                scanning: None,
                pacing: CatchUpPacing::default(),
                progress_requests: VecDeque::new(),
                progress_after_catch_up: BTreeSet::new(),
                timer: DeadlineTimer::default(),
            },
            sampling: Sampling::default(),
            rng,
            settings,
            faults,
        };
        (fanout, handle)
    }

    /// Runs until all handles are dropped or a fatal local error occurs.
    pub async fn run(mut self) {
        loop {
            let Some(request) = self.wait().await else { return };
            if let Err(fault) = self.step(request) {
                // If the queue is full, another fault is already stopping the member.
                let _ = self.faults.try_send(fault);
                return;
            }
        }
    }

    /// Waits for work: a request, or anything else (`Some(None)`). Returns `None` once all handles are dropped.
    async fn wait(&mut self) -> Option<Option<FanoutRequest>> {
        let needs_catch_up = self.steps.reading.is_some()
            || self.steps.scanning.is_some()
            || self.watchers.next_catch_up_revision().is_some();
        let has_new_revisions = self.watchers.position() < self.target_revision();
        let is_due =
            |now| has_new_revisions && self.steps.sync_due <= now || needs_catch_up && self.steps.pacing.is_due(now);
        if self.next_recent_cursor().is_some() || (has_new_revisions || needs_catch_up) && is_due(Instant::now()) {
            // Yield between steps.
            tokio::task::yield_now().await;
            return Some(None);
        }
        let tick = self.ticks.first().map(|(due, _)| *due);
        let sync_due = has_new_revisions.then_some(self.steps.sync_due);
        let catch_up_due = needs_catch_up.then_some(self.steps.pacing.due);
        let deadline =
            [tick, self.leader.due, sync_due, catch_up_due, self.sampling.deadline()].into_iter().flatten().min();
        tokio::select! {
            biased;
            request = self.requests.recv() => request.map(Some),
            () = self.shared.wait() => Some(None),
            () = self.store.wait_for_revisions(), if !has_new_revisions && !self.streams.is_empty() => Some(None),
            () = self.steps.timer.until(deadline) => Some(None),
        }
    }

    /// The revision up to which events should be delivered.
    fn target_revision(&self) -> i64 {
        if self.streams.is_empty() || self.steps.is_stalled { self.watchers.position() } else { self.store.current() }
    }

    /// Performs one bounded batch of each kind of work that is ready.
    fn step(&mut self, first: Option<FanoutRequest>) -> Result<(), Fault> {
        self.handle_notifications();
        let mut request = first;
        for _ in 0..limits::WATCH_REQUESTS_MAX {
            let Some(next) = request.take().or_else(|| self.requests.try_recv().ok()) else { break };
            self.on_request(next);
        }
        let now = Instant::now();
        self.sample_streams(now);
        self.advance(now);
        self.serve_progress_requests();
        let unsynced = self.watchers.slow();
        self.catch_up_from_memory();
        // A scan is not paced, because all of the member's watchers may be waiting behind it.
        if let Some((scan, next)) = self.steps.scanning.take() {
            self.scan(scan, next).or_else(|fault| self.on_read_error(fault))?;
        } else {
            self.catch_up_from_store().or_else(|fault| self.on_read_error(fault))?;
        }
        let now = Instant::now();
        if self.watchers.slow() < unsynced {
            self.report_progress_after_catch_up();
        }
        self.tick(now);
        self.check_leader(now);
        self.shared.wake_readers();
        self.update_metrics();
        Ok(())
    }

    /// Watchers that must pass a corrupt value wait until it is restored. If it cannot be, only their streams end.
    fn on_read_error(&mut self, fault: Fault) -> Result<(), Fault> {
        let health = self.driver.state().store_health();
        if health.try_restore(&fault) {
            if !self.watchers.skip_chunk() {
                self.steps.pacing.due = Instant::now() + REREAD_DELAY;
            }
            return Ok(());
        }
        let value = fault.corrupt_value().filter(|_| health.is_read_only());
        let Some((revision, _)) = value.and_then(|value| RevisionKey::parse(&value.key)) else { return Err(fault) };
        for WatcherId { stream, .. } in self.watchers.unsynced_within(i64::MIN, revision.main) {
            self.streams
                .get(&stream)
                .inspect(|state| state.outbox.end(status::status(status::rejected(Rejected::Corrupt))));
            self.close(stream);
        }
        Ok(())
    }

    /// Handles the streams that have closed or drained.
    fn handle_notifications(&mut self) {
        let notifications = self.shared.take();
        for stream in notifications.closed {
            self.close(stream);
        }
        for stream in notifications.drained {
            self.watchers.on_drained(stream);
        }
    }

    fn on_request(&mut self, request: FanoutRequest) {
        let (stream, command) = match request {
            FanoutRequest::Stream { stream, command } => (stream, command),
            FanoutRequest::Stall { is_stalled, reply } => {
                if std::mem::replace(&mut self.steps.is_stalled, is_stalled) && !is_stalled {
                    self.watchers.on_fell_behind(self.store.current());
                }
                let _ = reply.send(());
                return;
            }
            FanoutRequest::Ranges { after, reply } => {
                // The requester may be gone.
                let _ = reply.send(self.watchers.ranges_after(after).take(RANGES_PER_PAGE).collect());
                return;
            }
        };
        if let StreamCommand::Open { outbox, require_leader } = command {
            self.open(stream, outbox, require_leader);
            return;
        }
        let (position, current) = (self.watchers.position(), self.store.current());
        // A closed stream needs no response.
        let Some(state) = self.streams.get_mut(&stream) else { return };
        let is_progress = command.reports_progress();
        if !state.deferred.is_empty() || is_progress && position < current {
            state.deferred.push_back(command);
            if is_progress {
                self.steps.progress_requests.push_back((current, stream));
            }
            return;
        }
        self.execute(stream, command);
    }

    /// Executes a stream's command. Before a progress request gets here, all revisions written before it have been
    /// offered.
    fn execute(&mut self, stream: StreamId, command: StreamCommand) {
        let Some(state) = self.streams.get(&stream) else { return };
        let outbox = Arc::clone(&state.outbox);
        match command {
            StreamCommand::Open { .. } => unreachable!("Open is handled before other commands"),
            StreamCommand::Create(create, credit) => {
                self.create(stream, create.into_inner().map_err(WatchRefusal::Denied), &outbox, credit);
            }
            StreamCommand::Cancel(id, credit) => {
                if self.watchers.cancel(WatcherId { stream, id }) {
                    self.update_metrics();
                    outbox.respond(Message::Cancelled { id, revision: self.store.current() }, credit);
                }
            }
            StreamCommand::Progress(credit) => {
                self.report_progress(stream);
                drop(credit);
            }
            StreamCommand::EndResumably(status) => self.end_resumably(stream, &outbox, status),
        }
    }

    fn create(&mut self, stream: StreamId, create: Result<Create, WatchRefusal>, outbox: &Outbox, credit: Credit) {
        // Read in this order, so that the compacted revision is never above the watcher's starting point.
        let compacted = self.store.compacted_for_watchers();
        let revision = self.store.current();
        let key_bytes = create.as_ref().map_or(0, |create| create.key.len() + create.range_end.len());
        let charge = self.driver.memory().try_charge(Consumer::Watchers, WATCHER_BYTES + key_bytes);
        let Some(charge) = charge.filter(|_| refusal::check_growth(self.driver.memory()).is_ok()) else {
            return outbox.respond(Message::OverBudget { revision }, credit);
        };
        let unsynced = self.watchers.slow();
        let created = create.and_then(|create| {
            let registration =
                Registration { span: create.key_range(), filter: create.options.filter, _charge: charge };
            let created = self.watchers.create(stream, create, revision, compacted).map_err(WatchRefusal::Invalid)?;
            Ok((created, Box::new(registration)))
        });
        if unsynced < self.watchers.slow()
            && let Some(state) = self.streams.get_mut(&stream)
        {
            state.lag.on_history_requested();
        }
        // Before the response, because its client may read the metrics next.
        self.update_metrics();
        match created {
            Ok((created, registration)) => {
                outbox.respond(Message::Created { id: created.id, revision, registration }, credit);
                if let Some(compacted) = created.compacted {
                    outbox.add_compacted(created.id, compacted);
                }
                self.schedule(stream, Instant::now());
            }
            Err(reason) => outbox.respond(Message::Refused { reason, revision }, credit),
        }
    }

    fn open(&mut self, stream: StreamId, outbox: Arc<Outbox>, require_leader: bool) {
        if self.streams.is_empty() {
            self.watchers = Watchers::new(self.store.enable_recent_revisions(self.settings.limits.recent_bytes));
        }
        self.watchers.open(stream);
        let nanos = u64::try_from(self.settings.progress_interval.as_nanos()).unwrap_or(u64::MAX);
        let interval = Duration::from_nanos(nanos.saturating_add(self.rng.draw(0, nanos / 10)));
        let opened = Instant::now();
        if require_leader && self.leader.due.is_none() {
            self.leader.due = Some(opened + self.settings.leader_check_interval);
        }
        let next_tick = None;
        let last_notified = i64::MIN;
        let deferred = VecDeque::new();
        let lag = StreamLag::default();
        self.streams.insert(
            stream,
            StreamState { outbox, require_leader, opened, interval, next_tick, last_notified, deferred, lag },
        );
    }

    fn close(&mut self, stream: StreamId) {
        let Some(state) = self.streams.remove(&stream) else { return };
        self.watchers.close(stream);
        self.steps.progress_after_catch_up.remove(&stream);
        if let Some(tick) = state.next_tick {
            self.ticks.remove(&(tick, stream));
        }
        if self.streams.is_empty() {
            self.store.disable_recent_revisions();
            (self.steps.reading, self.steps.scanning) = (None, None);
            self.steps.progress_requests.clear();
            self.leader = LeaderCheck::default();
        }
    }

    /// Sends new revisions to synced watchers, if that is due.
    fn advance(&mut self, now: Instant) {
        if now < self.steps.sync_due {
            return;
        }
        if mutated!(FollowersWait) && self.watchers.slow() > 0 {
            self.steps.sync_due = now + Duration::from_millis(1);
            return;
        }
        let upto = self.target_revision().min(self.watchers.position() + limits::WATCH_REVISIONS_PER_STEP as i64);
        let from = self.watchers.position();
        let offers = self.advance_to(upto);
        self.steps.sync_due = now + pacing::pause_after(offers, self.watchers.position() - from);
    }

    /// Sends synced watchers all revisions up to `upto`, or as many whole revisions as fit into one batch. Returns the
    /// number of offers.
    fn advance_to(&mut self, upto: i64) -> usize {
        let offers = Cell::new(0);
        let mut offer = offer(&self.streams, self.driver.memory());
        let mut offer = |delivery| {
            offers.set(offers.get() + 1);
            offer(delivery)
        };
        while self.watchers.position() < upto {
            let remaining = usize::try_from(upto - self.watchers.position()).unwrap_or(usize::MAX);
            match self.store.revisions_since(self.watchers.position(), remaining.min(REVISIONS_PER_FETCH)) {
                RevisionsSince::Evicted { current } => self.watchers.on_fell_behind(current),
                RevisionsSince::Next(next) => {
                    for revision in next {
                        self.watchers.on_revision(&revision, &mut offer);
                        if limits::WATCH_DELIVERIES_PER_STEP <= offers.get() {
                            return offers.get();
                        }
                    }
                }
            }
        }
        offers.get()
    }

    /// The lowest cursor of the unsynced watchers whose next revision is still in memory.
    fn next_recent_cursor(&self) -> Option<i64> {
        if self.watchers.slow() == 0 {
            return None;
        }
        let oldest = self.store.oldest_recent_revision()?.max(self.store.compacted_for_watchers());
        self.watchers.lowest_cursor_from(oldest)
    }

    /// Catches up the watchers that are only a little behind. That costs no more than live delivery, so it is not
    /// paced. The lowest cursor goes first, so that its watchers join those ahead of them and then share their chunks.
    fn catch_up_from_memory(&mut self) {
        for _ in 0..limits::WATCH_CATCH_UPS_PER_STEP {
            let Some(from) = self.next_recent_cursor() else { return };
            let Some(chunk) = self.store.recent_chunk(from, self.watchers.position(), self.chunk_size()) else {
                return;
            };
            self.watchers.on_extra_chunk(&chunk, &mut offer(&self.streams, self.driver.memory()));
        }
    }

    /// Performs the catch-up steps that are due.
    fn catch_up_from_store(&mut self) -> Result<(), Fault> {
        for _ in 0..limits::WATCH_CATCH_UPS_PER_STEP {
            let started = Instant::now();
            self.steps.pacing.on_progress(started, self.store.current(), self.watchers.catching_up());
            let has_work = self.steps.reading.is_some() || 0 < self.watchers.catching_up();
            if !has_work || self.steps.scanning.is_some() || !self.steps.pacing.is_due(started) {
                break;
            }
            self.catch_up()?;
            // The pause is for the benefit of writers, who now wait for the watchers instead.
            if !self.sampling.is_any_starved {
                self.steps.pacing.schedule_next(started, Instant::now());
            }
        }
        Ok(())
    }

    /// Performs one catch-up step for unsynced watchers.
    fn catch_up(&mut self) -> Result<(), Fault> {
        self.watchers
            .on_compacted(self.store.compacted_for_watchers(), &mut offer(&self.streams, self.driver.memory()));
        let allowed = self.chunk_size();
        let (mut reading, size) = match self.steps.reading.take() {
            Some((reading, size)) if size.bytes <= allowed.bytes => (reading, size),
            // Also restarts a read that has become too large because more watchers are now unsynced.
            _ => {
                let Some(from) = self.watchers.next_catch_up_revision() else { return Ok(()) };
                let chunk = self.settings.limits.chunk;
                let revision_max = ChunkSize { rows: chunk.rows.saturating_mul(LARGE_REVISION_CHUNKS), ..chunk };
                let reading = HistoryRead::new(&self.store, from, self.watchers.position(), allowed);
                (reading.with_revision_max(revision_max), allowed)
            }
        };
        match reading.advance()? {
            Step::More => self.steps.reading = Some((reading, size)),
            Step::Done(chunk) => {
                self.steps.pacing.on_read(chunk.upto + 1 - chunk.from);
                self.watchers.on_chunk(&chunk, &mut offer(&self.streams, self.driver.memory()));
            }
            Step::TooLarge(revision) => {
                self.steps.scanning = Some((self.watchers.begin_large(revision), Revision::new(revision, 0)));
            }
            // The next step cancels the watchers that needed it.
            Step::Compacted => {}
        }
        Ok(())
    }

    /// Performs one step of scanning a revision that is too large for a chunk.
    fn scan(&mut self, mut scan: LargeRevision, next: Revision) -> Result<(), Fault> {
        let step = ChunkSize { rows: self.settings.limits.chunk.rows, bytes: limits::WATCH_STEP_BYTES };
        let read = self.store.changes(next, Revision::end_of(scan.revision()), step)?;
        // The next catch-up cancels the watchers that needed it.
        if scan.revision() < self.store.compacted_for_watchers() {
            return Ok(());
        }
        read.rows.iter().for_each(|(at, change)| self.watchers.scan_large(&mut scan, *at, change));
        match read.next {
            Some(next) => self.steps.scanning = Some((scan, next)),
            None => self.watchers.on_large(&scan, &mut offer(&self.streams, self.driver.memory())),
        }
        Ok(())
    }

    /// The most that unsynced watchers are sent at once. etcd sends 1000 revisions regardless of their size. Here the
    /// chunk shrinks unless the budget has space for a full chunk per unsynced watcher.
    fn chunk_size(&self) -> ChunkSize {
        if mutated!(ChunkUnbounded) {
            return ChunkSize { rows: usize::MAX, bytes: usize::MAX };
        }
        let chunk = self.settings.limits.chunk;
        let memory = self.driver.memory();
        let free = memory.limit(Consumer::WatchEvents).saturating_sub(memory.used(Consumer::WatchEvents));
        let is_low_on_memory = free < chunk.bytes.saturating_mul(self.watchers.slow());
        ChunkSize {
            bytes: if is_low_on_memory { chunk.bytes / LOW_MEMORY_CHUNK_DIVISOR } else { chunk.bytes },
            ..chunk
        }
    }

    /// Closes the streams that require a leader after a prolonged period without one.
    fn check_leader(&mut self, now: Instant) {
        if self.leader.due.is_none_or(|due| now < due) {
            return;
        }
        let has_leader = self.driver.state().leader().is_some();
        self.leader.failed = if has_leader { 0 } else { self.leader.failed + 1 };
        let mut requiring_leader: Vec<StreamId> = Vec::new();
        for (stream, state) in self.streams.iter().filter(|(_, state)| state.require_leader) {
            requiring_leader.push(*stream);
            if self.leader.failed >= LEADERLESS_GRACE {
                state.outbox.end(Refused::NoLeader.into());
            }
        }
        self.leader.due = (!requiring_leader.is_empty()).then_some(now + self.settings.leader_check_interval);
        if self.leader.failed >= LEADERLESS_GRACE {
            requiring_leader.into_iter().for_each(|stream| self.close(stream));
        }
    }

    fn update_metrics(&self) {
        let counts = &self.shared.counts;
        counts.streams.store(self.streams.len() as u64, Ordering::Relaxed);
        counts.watchers.store(self.watchers.len() as u64, Ordering::Relaxed);
        counts.slow_watchers.store(self.watchers.slow() as u64, Ordering::Relaxed);
    }
}

/// Returns a closure that puts a delivery into its stream's outbox. Deliveries for closed streams are accepted and
/// dropped.
fn offer<'a>(
    streams: &'a BTreeMap<StreamId, StreamState>,
    memory: &'a MemoryBudget,
) -> impl FnMut(Delivery) -> SendResult + 'a {
    let mut sharing = SharedCharges::new(memory);
    move |delivery| match streams.get(&delivery.to.stream) {
        Some(state) => state.outbox.offer(delivery, &mut sharing),
        None => SendResult::Accepted,
    }
}
