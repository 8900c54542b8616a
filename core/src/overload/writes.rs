//! Holds writes back while the window of proposals is full, and rejects those that would wait too long.
//!
//! # The model
//!
//! A new write takes the first of these ways that is open to it:
//!
//! 1. It is proposed, if no write waits and the `window` has capacity or allows a burst.
//! 2. It *bypasses* the queue, if its connection is light, unless light connections alone saturate the member.
//! 3. It is rejected, if its connection is heavy, and either memory is low or the wait would be too long.
//! 4. It waits in the `fair_queue`. At the head, it is proposed, unless too little of its timeout is left. If it
//!    belongs to a `burst` that has ended, or has waited for a stall that has ended, it does not wait for the window.
//!
//! During a [hold for watchers](super::watch_hold), a held write skips the first two ways. Only *spared* writes leave
//! the queue: lease requests, writes with a short deadline, and the writes of light connections.
//!
//! Every second turn goes to the oldest write instead, if that has waited long and its connection is not flooding.
//!
//! A connection is *heavy* once over `LIGHT_REQUESTS_MAX` of its writes wait.
//!
//! # Invariants
//!
//! - A rejected write was never proposed.
//! - A light connection's write is not rejected on arrival.
//! - Once no more writes arrive, the waiting ones are not rejected: a finite burst is slowed down, but not cut.
//! - Only a measured wait starts the shedding. A predicted one merely continues it.

use core::net::SocketAddr;
use core::time::Duration;

use super::backlog::Unread;
use super::burst::Burst;
use super::connections::Connections;
use super::fair_queue::{FairQueue, Flow};
pub use super::pipeline::Slot;
use super::watch_hold::{self, WatchHold};
use super::window::{State, Window};
use super::{LIGHT_REQUESTS_MAX, RequestId, SHORT_WAIT_MAX, TIMEOUT_MAX, shows_overload, wait_max};

/// The time between two calls of [`WriteQueue::on_tick`].
pub const TICK_INTERVAL: Duration = Duration::from_millis(20);
/// The fixed cost of a write, in bytes.
const OVERHEAD: u64 = 1 << 10;
/// Light connections may pass a long queue with 125 kB per second in total, and this much of it at once.
const BYPASS_MICROS_PER_BYTE: u64 = 8;
const BYPASS_BURST: Duration = Duration::from_millis(200);
/// The same while no entry waits for a commit or for apply. It lets a light client's retries after a stall pass at
/// once.
const IDLE_BYPASS_BURST: Duration = Duration::from_secs(1);
/// Every write passes during a stall that is no older. The writes of a longer one pile up, and delay the recovery.
const SHORT_STALL_MAX: Duration = Duration::from_millis(3_250);
/// After a longer stall, waiting writes of up to this cost pass together. Almost every pipeline needs under a second.
const STALL_BACKLOG_MAX: u64 = 1 << 20;

#[derive(Clone, Copy, Debug)]
pub struct Write {
    pub id: RequestId,
    pub bytes: u64,
    /// When it reached this queue.
    pub arrived: Duration,
    /// The time that it had left then, up to [`TIMEOUT_MAX`].
    pub timeout: Duration,
    /// A grant or a revocation is never held for watchers.
    pub is_lease: bool,
}

/// The cost of all members' entries that were uncommitted when the commit index last advanced, or when the first of
/// them arrived. The next commit waits only for those.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct LogLoad(pub u64);

impl LogLoad {
    /// While committed entries wait to be applied. A small write can take long to apply, and that is load too.
    pub const HEAVY: Self = Self(u64::MAX);
    const MANY_ENTRIES: Self = Self(u64::MAX - 1);
    /// More entries explain the longest stall, so their bytes need not be counted.
    const ENTRIES_MAX: u64 = 1_024;
    /// To compare two loads, a higher one counts as this, because its size may not be known.
    pub(super) const KNOWN_MAX: u64 = 2 * Self::ENTRIES_MAX * OVERHEAD;

    #[must_use]
    pub fn of(entries: u64, bytes: impl FnOnce() -> u64) -> Self {
        if entries <= Self::ENTRIES_MAX { Self(entries * OVERHEAD + bytes()) } else { Self::MANY_ENTRIES }
    }
}

/// The state of the Raft log between two commits.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogRound {
    pub commit: u64,
    pub load: LogLoad,
    /// How often this member has found a leader, after it had another one or none.
    pub leaders_found: u64,
}

/// How much of the memory for requests is left.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Memory {
    Enough,
    Low,
}

/// The kinds of request that can be shed before their message is read.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Method {
    Read,
    /// Includes all transactions.
    Write,
}

impl Method {
    /// The kind of a gRPC method.
    #[must_use]
    pub fn of(path: &[u8]) -> Option<Self> {
        match path.strip_prefix(b"/etcdserverpb.")? {
            b"KV/Put" | b"KV/Txn" | b"KV/DeleteRange" | b"Lease/LeaseGrant" => Some(Self::Write),
            b"KV/Range" | b"Lease/LeaseTimeToLive" => Some(Self::Read),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Verdict {
    Propose(Slot),
    Reject,
}

/// `T` wakes a write.
#[derive(Debug)]
pub struct WriteQueue<T> {
    queue: FairQueue<(Write, T)>,
    window: Window,
    /// The write that was proposed last.
    newest: Option<RequestId>,
    connections: Connections,
    burst: Burst,
    hold: WatchHold,
    /// Whether the queue was empty when the current hold began, so that its writes wait only for that.
    waits_only_for_hold: bool,
    held_writes: u64,
    /// The write that was held last.
    newest_held: Option<RequestId>,
    /// Whether the last write that left the queue was served in its connection's turn.
    was_fair_turn: bool,
    /// When a write last joined the queue.
    joined_at: Duration,
    /// When the allowance for passing the queue is whole again.
    bypass_full_at: Duration,
    /// `None` while no ticks are needed. A tick that is overdue shows that the member gets no CPU.
    tick_due: Option<Duration>,
    /// As of the last [`LogRound`].
    leaders_found: u64,
}

impl<T> Default for WriteQueue<T> {
    fn default() -> Self {
        Self {
            queue: FairQueue::default(),
            window: Window::default(),
            newest: None,
            connections: Connections::default(),
            burst: Burst::default(),
            hold: WatchHold::default(),
            waits_only_for_hold: false,
            held_writes: 0,
            newest_held: None,
            was_fair_turn: false,
            joined_at: Duration::ZERO,
            bypass_full_at: Duration::ZERO,
            tick_due: None,
            leaders_found: 0,
        }
    }
}

impl<T> WriteQueue<T> {
    #[must_use]
    pub const fn waiting(&self) -> u64 {
        self.queue.length
    }

    /// When a proposal was last applied. The queue drains for as long as that keeps happening.
    #[must_use]
    pub const fn progressed_at(&self) -> Duration {
        self.window.applied_at()
    }

    /// Decides on a new write. Without a verdict, it must [`Self::wait`].
    pub fn admit(&mut self, write: Write, memory: Memory) -> Option<Verdict> {
        assert!(write.timeout <= TIMEOUT_MAX);
        let now = write.arrived;
        self.window.on_offered(now, OVERHEAD + write.bytes, write.timeout);
        if self.waiting() == 0 && self.window.state(now) == State::Open {
            self.burst = Burst::Arriving { start: self.window.progress(now) };
        }
        // The next writes may wait for memory, so a pause would not show that they have ended.
        if memory == Memory::Low {
            self.burst = Burst::None;
        }
        if self.hold.holds(write, OVERHEAD + write.bytes) {
            self.held_writes += 1;
            self.newest_held = Some(write.id);
        } else if let Some(verdict) = self.pass(write) {
            return Some(verdict);
        }
        let flow = self.queue.flow(write.id.connection)?;
        // Light clients would otherwise wait for memory, before they reach this queue.
        let crowds_out_others = memory == Memory::Low && flow.is_heavy && self.queue.has_large_share(flow);
        if crowds_out_others || self.sheds(now, write.id.connection, write.timeout) {
            return Some(Verdict::Reject);
        }
        None
    }

    /// Proposes a write without queueing it, if it may be.
    fn pass(&mut self, write: Write) -> Option<Verdict> {
        let now = write.arrived;
        let is_first = self.head().is_none();
        if is_first && self.may_propose_at_once(write) {
            return Some(self.propose(now, write));
        }
        self.window.on_blocked(now);
        if self.bypasses(write) {
            self.newest = Some(write.id);
            return Some(Verdict::Propose(self.window.send_outside(now)));
        }
        None
    }

    /// The write whose turn it is.
    fn head(&self) -> Option<Write> {
        let head = if self.hold.is_holding() { self.queue.peek_spared() } else { self.queue.peek() };
        head.map(|(_, (write, _))| *write)
    }

    /// Call it when watch streams become starved, and when the last of them has caught up.
    pub fn on_watches(&mut self, now: Duration, are_starved: bool) {
        self.hold.set_starved(are_starved);
        self.advance_hold(now);
    }

    /// How many writes have arrived during a hold, and were subject to it.
    #[must_use]
    pub const fn held_writes(&self) -> u64 {
        self.held_writes
    }

    fn advance_hold(&mut self, now: Duration) {
        let was_holding = self.hold.is_holding();
        self.hold.advance(now);
        if !was_holding && self.hold.is_holding() {
            self.waits_only_for_hold = self.waiting() == 0;
        }
        if was_holding && !self.hold.is_holding() {
            // More writes at once would starve the watchers again, and no hold could stop them.
            let is_backlog_small = (1..=STALL_BACKLOG_MAX).contains(&self.queue.cost);
            self.burst = if self.waits_only_for_hold && is_backlog_small { Burst::Ended } else { Burst::None };
            self.waits_only_for_hold = false;
        }
    }

    fn may_propose_at_once(&self, write: Write) -> bool {
        self.window.has_capacity() || self.allows_burst(write) || self.window.probes().is_early_probe_due()
    }

    /// Whether this write may be proposed although the window is full.
    fn allows_burst(&self, write: Write) -> bool {
        let now = write.arrived;
        // Writes that are slow to apply inflate the base latency, so the window can stay open for seconds. A flood must
        // not pass it then, just because its waiting writes have all timed out or been rejected.
        if self.connections.is_flooding(now, write.id.connection) {
            return false;
        }
        match self.window.state(now) {
            State::Open | State::Stalled => self.may_outlast_stall(now, write),
            State::Draining | State::Limited => false,
        }
    }

    /// A write that is proposed during a stall probably needs as long as the stall has lasted so far.
    fn may_outlast_stall(&self, now: Duration, write: Write) -> bool {
        self.window.time_without_progress(now) < write.timeout.max(SHORT_STALL_MAX)
    }

    /// Whether this write may skip the queue. Light clients may, because even the head of the queue waits for one round
    /// trip, and on a starved CPU that can use up most of a deadline.
    fn bypasses(&mut self, write: Write) -> bool {
        let now = write.arrived;
        let is_queue_long = (LIGHT_REQUESTS_MAX as u64) < self.waiting();
        let is_congested = is_queue_long || self.connections.is_any_heavy(now);
        // If light connections alone saturate the pipeline, they must queue. After a single burst they need not.
        let is_load_of_others = is_congested || self.window.is_unsaturated();

        // At the start of an overload, no connection is heavy yet. Their writes would delay the first drain's sample,
        // and so pass for base latency.
        let causes_queue = |flow: &Flow<_>| flow.is_heavy || is_queue_long && self.queue.has_large_share(flow);
        let is_heavy = self.queue.flow(write.id.connection).is_some_and(causes_queue)
            || self.connections.is_heavy(now, write.id.connection);

        let cost = Duration::from_micros((OVERHEAD + write.bytes) * BYPASS_MICROS_PER_BYTE);
        let full_at = self.bypass_full_at.max(now) + cost;
        let burst = if self.window.is_log_idle() && !is_congested { IDLE_BYPASS_BURST } else { BYPASS_BURST };
        let has_allowance = full_at <= now + burst;

        let bypasses = is_load_of_others && !is_heavy && has_allowance;
        if bypasses {
            self.bypass_full_at = full_at;
        }
        bypasses
    }

    /// Whether a new write of this connection would wait too long, whatever its size.
    pub fn sheds(&mut self, now: Duration, connection: SocketAddr, timeout: Duration) -> bool {
        let Some(flow) = self.queue.flow(connection).filter(|flow| flow.is_heavy) else {
            return false;
        };
        let is_shedding = self.connections.is_shedding(now, connection);
        let limit = wait_max(timeout, is_shedding);
        let (_, (oldest, _)) = flow.requests.values().next().expect("no flow is empty");
        let has_waited_too_long = oldest.arrived + limit < now;
        let predicted_wait = self.window.time_for(now, self.queue.cost_ahead(flow));
        let would_wait_too_long = predicted_wait.is_some_and(|wait| limit < wait);

        let sheds = (is_shedding || has_waited_too_long) && would_wait_too_long;
        self.connections.on_heavy(now, connection);
        if sheds {
            self.on_shed(now, connection);
        }
        sheds
    }

    /// Whether a request of any kind has waited too long in its connection.
    pub fn sheds_unread(
        &mut self,
        now: Duration,
        connection: SocketAddr,
        unread: Unread,
        timeout: Duration,
        method: Method,
    ) -> bool {
        let is_shedding = self.connections.is_shedding(now, connection);
        let is_late_upload = method == Method::Write && unread.has_late_uploads(timeout, is_shedding);
        let sheds = is_late_upload || unread.is_too_late(timeout, is_shedding);
        if sheds {
            self.connections.on_heavy(now, connection);
            self.on_shed(now, connection);
        }
        sheds
    }

    pub fn wait(&mut self, write: Write, waiter: T) {
        self.joined_at = write.arrived;
        self.queue.push(write.id, OVERHEAD + write.bytes, (write, waiter));
        let is_spared = if self.hold.is_holding() {
            self.newest_held != Some(write.id)
        } else {
            let is_heavy = self.queue.flow(write.id.connection).is_some_and(|flow| flow.is_heavy);
            !is_heavy || watch_hold::is_exempt(write)
        };
        if is_spared {
            self.queue.spare(write.id);
        }
    }

    /// The caller has left, before or after its write was proposed.
    pub fn cancel(&mut self, id: RequestId) {
        if self.queue.remove(id).is_some() {
            self.connections.on_gave_up(id.connection);
        }
        if self.newest == Some(id) {
            self.window.on_abandoned();
        }
    }

    /// Call it before [`Self::admit`].
    pub fn observe(&mut self, now: Duration, log_round: LogRound) {
        self.check_starvation(now);
        self.advance_hold(now);
        let is_backlog_small = self.queue.cost <= STALL_BACKLOG_MAX;
        let has_new_leader = self.leaders_found < log_round.leaders_found;
        self.leaders_found = self.leaders_found.max(log_round.leaders_found);
        let has_stall_ended = has_new_leader || self.window.ends_stall(now, log_round.commit, SHORT_STALL_MAX);
        if has_stall_ended && is_backlog_small && self.window.is_unsaturated() {
            // The proposals from before the stall may be lost, and the writes have not waited because of any load.
            self.window.forget_load(now);
            if 0 < self.waiting() {
                self.burst = Burst::Ended;
            }
        }
        self.window.observe(now, log_round.commit, log_round.load.0);
    }

    fn check_starvation(&mut self, now: Duration) {
        if let Some(due) = self.tick_due.filter(|due| *due + TICK_INTERVAL < now) {
            self.window.on_starved(now, now - due);
            self.tick_due = Some(now);
        }
    }

    /// Call it after a write has arrived. Returns whether to start calling [`Self::on_tick`].
    pub fn start_ticks(&mut self, now: Duration) -> bool {
        let starts = self.tick_due.is_none() && self.needs_ticks(now);
        if starts {
            self.tick_due = Some(now + TICK_INTERVAL);
        }
        starts
    }

    /// Returns whether another tick must follow.
    pub fn on_tick(&mut self, now: Duration, log_round: LogRound) -> bool {
        self.observe(now, log_round);
        self.tick_due = self.needs_ticks(now).then_some(now + TICK_INTERVAL);
        self.tick_due.is_some()
    }

    fn needs_ticks(&self, now: Duration) -> bool {
        let is_bursting =
            || !self.window.has_capacity() && matches!(self.window.state(now), State::Open | State::Stalled);
        0 < self.waiting() || is_bursting()
    }

    pub fn on_applied(&mut self, now: Duration, slot: Slot) {
        self.check_starvation(now);
        // Writes that wait for a hold do not show that the pipeline is saturated.
        let waiting = if self.waits_only_for_hold { 0 } else { self.waiting() };
        self.window.on_completed(now, slot, waiting);
    }

    /// A proposal was refused or lost. Its latency says nothing about the pipeline.
    pub fn on_failed(&mut self, now: Duration, slot: Slot) {
        self.window.on_failed(now, slot);
    }

    /// Returns the next verdict. Call it after [`Self::on_applied`], [`Self::on_tick`] and [`Self::on_watches`].
    pub fn poll(&mut self, now: Duration) -> Option<(T, Verdict)> {
        let head = self.head()?;
        let head_id = head.id;
        self.check_burst(now, head);
        if self.burst == Burst::Ended {
            if self.waiting() == 1 {
                self.burst = Burst::None;
            }
            return self.serve(now, head_id);
        }
        let is_stalled = self.window.state(now) == State::Stalled && self.may_outlast_stall(now, head);
        if !self.window.has_capacity() && !is_stalled {
            let probe_id = self.due_probe(now, head_id.connection)?;
            return self.serve(now, probe_id);
        }
        if let Some(id) = self.overtaken_write(now).filter(|id| *id != head_id) {
            self.was_fair_turn = false;
            let (write, waiter) = self.queue.remove(id)?;
            return Some((waiter, self.propose(now, write)));
        }
        self.was_fair_turn = true;
        if self.is_too_late(now, head) {
            self.window.on_too_late(now.saturating_sub(head.arrived));
            self.on_shed(now, head_id.connection);
            return self.queue.remove(head_id).map(|(_, waiter)| (waiter, Verdict::Reject));
        }
        self.serve(now, head_id)
    }

    /// The oldest write, if it gets this turn. Fair turns alone would starve a steady client on one connection beside a
    /// closed loop on a hundred, although the order of arrival serves both. A connection that floods gets no such
    /// turns.
    fn overtaken_write(&self, now: Duration) -> Option<RequestId> {
        if self.hold.is_holding() {
            return None;
        }
        let (id, &(write, _)) = self.queue.oldest()?;
        let has_waited_long = write.arrived + SHORT_WAIT_MAX < now;
        let is_flooding =
            self.connections.is_shedding(now, id.connection) || self.connections.is_flooding(now, id.connection);
        (self.was_fair_turn && has_waited_long && !is_flooding && !self.is_too_late(now, write)).then_some(id)
    }

    /// Decides whether the rest of a burst that has ended is proposed together, or counts as an overload.
    fn check_burst(&mut self, now: Duration, head: Write) {
        // If apply is the limit, the window keeps it busy, and a burst of costly writes could occupy it for minutes.
        if self.window.log_load() == LogLoad::HEAVY.0 {
            return;
        }
        let Some(start) = self.burst.start_if_ended(now, self.joined_at, self.waiting()) else { return };
        let could_complete = self.window.could_complete(start, self.queue.cost, head.timeout);
        self.burst = if could_complete { Burst::Ended } else { Burst::None };
    }

    fn on_shed(&mut self, now: Duration, connection: SocketAddr) {
        self.connections.on_shed(now, connection);
        self.window.on_rejected(now);
        self.burst = Burst::None;
    }

    /// The connection's newest write, because only a write whose caller still waits reports its completion.
    fn due_probe(&self, now: Duration, connection: SocketAddr) -> Option<RequestId> {
        let (&number, &(cost, _)) = self.queue.flow(connection)?.requests.last_key_value()?;
        self.window.probes().is_due(now, cost).then_some(RequestId { connection, number })
    }

    /// Whether the write at the head has too little time left. Under overload it is always about to time out, and
    /// serving it would help no client.
    fn is_too_late(&self, now: Duration, write: Write) -> bool {
        let waited = now.saturating_sub(write.arrived);
        let is_shedding = self.connections.is_shedding(now, write.id.connection);
        // A rejection only makes room for younger writes. Without any, this one had better use its last chance.
        let has_burst_ended = !is_shedding && self.joined_at + write.timeout / 2 < now;
        if has_burst_ended {
            return false;
        }
        let is_saturated = self.window.time_for(now, 0).is_some();
        if is_saturated || is_shedding {
            let time_needed = (3 * self.window.target()).min(write.timeout / 2);
            return write.timeout < waited + time_needed;
        }
        write.timeout * 7 / 8 < waited && shows_overload(waited, self.waiting())
    }

    fn serve(&mut self, now: Duration, id: RequestId) -> Option<(T, Verdict)> {
        let (write, waiter) = self.queue.serve(id)?;
        Some((waiter, self.propose(now, write)))
    }

    /// Call it after [`Self::poll`]. If it returns a slot, propose a no-op. Once that is applied, the slot's proposal
    /// is no longer in flight: pass the slot to [`Self::on_failed`].
    pub fn poll_noop_probe(&mut self, now: Duration) -> Option<Slot> {
        if self.waiting() == 0 { None } else { self.window.send_noop_probe(now) }
    }

    fn propose(&mut self, now: Duration, write: Write) -> Verdict {
        self.newest = Some(write.id);
        Verdict::Propose(self.window.send(now, OVERHEAD + write.bytes))
    }
}
