//! Limits the proposals in flight to what completes within a target latency, much as TCP's BBR does.
//!
//! # The problem
//!
//! A proposal cannot be withdrawn, and everything after it waits for it. If a flood were proposed at once, light
//! clients, lease grants and linearizable reads would time out behind it. But a slow fsync or a long round trip also
//! makes proposals late, and holding writes back then only harms them.
//!
//! # The model
//!
//! A proposal takes `base + ahead / bandwidth`. The *base latency* is that of a nearly empty pipeline, and `ahead` is
//! the cost in flight before it. Only the second term is load. The control law keeps it at the [`Allowance`]:
//!
//! ```text
//! target = allowance + BASE_FACTOR * base
//! window = throughput * target
//! ```
//!
//! The window is in one of four [`State`]s. It is `Open` while proposals are on time. When one is late, the load of its
//! round tells why. If the load cannot explain the delay, the pipeline is `Stalled` and the base latency has risen, so
//! writes still pass. Otherwise they wait, and the window is `Draining` until a proposal has measured the base latency
//! alone. It is then `Limited` by the control law, and drains again every few seconds while writes wait.
//!
//! [`stall`] decides whether the load explains a delay.
//!
//! # Invariants
//!
//! - A load that ended [`QUIET_MIN`] ago holds back no write.
//! - A delay without load holds back no write, for up to [`STALL_MAX`].
//! - A write's wait is predicted only while the saturation is confirmed and proposals still complete.
//! - A full window always lets a [probe](super::probes) through eventually.

mod stall;

use core::time::Duration;

use self::stall::LogView;
use super::allowance::{Allowance, QUEUEING_MIN};
use super::pipeline::{Pipeline, Round, Slot};
use super::probes::Probes;
use super::starvation::Starvation;
use super::throughput::{SMOOTHING, Saturation, Throughput, scale};
use crate::mutants::mutated;

/// With no more queueing, the window is open. An overload adds several times as much before it shows.
const ON_TIME_MAX: Duration = QUEUEING_MIN.checked_div(3).unwrap();
/// Under group commit, a proposal also waits for the syncs in progress on the leader and on a follower.
const BASE_FACTOR: u32 = 3;
/// The smallest window.
const SIZE_MIN: u64 = 32 << 10;
/// After this long without a proposal, the load before it says nothing about the next one. A flood pauses for less.
const QUIET_MIN: Duration = Duration::from_secs(3);
/// With less in flight, the pipeline counts as empty. It leaves the rest of [`SIZE_MIN`] for probes and light clients.
const DRAINED: u64 = SIZE_MIN * 3 / 8;
/// As in TCP, an additive increase lets the members' windows converge to equal shares.
const INCREMENT: u64 = SIZE_MIN / 8;
/// Per round trip.
const GROWTH_MAX: u64 = 4;
/// A drain idles the pipeline for about one base latency, so this keeps its cost at a few percent.
const DRAIN_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The request timeout. With longer rounds no write finishes in time, whatever the window does.
const STALL_MAX: Duration = Duration::from_secs(7);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum State {
    /// No proposal is late, so a burst need not wait for the window to grow.
    Open,
    /// A proposal is late, but not because of load.
    Stalled,
    /// Writes wait until the pipeline is nearly empty.
    Draining,
    /// Writes wait while the window is full.
    Limited,
}

/// How far the pipeline had come at one time.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Progress {
    pub(super) at: Duration,
    position: u64,
}

#[derive(Clone, Copy, Debug)]
struct Drain {
    since: Duration,
    /// The completed position when it began.
    from: u64,
    /// A base latency that was too high to believe after one sample.
    unconfirmed_base: Option<Duration>,
    /// Whether the whole log had little load during such a sample.
    was_slow_without_load: bool,
}

#[derive(Debug, Default)]
pub(super) struct Window {
    size: u64,
    base: Duration,
    pipeline: Pipeline,
    log: LogView,
    throughput: Throughput,
    probes: Probes,
    allowance: Allowance,
    starvation: Starvation,
    drain: Option<Drain>,
    drained_at: Option<Duration>,
    applied_at: Duration,
    /// How many writes waited then.
    waiting_at_completion: u64,
}

impl Window {
    /// The target with the smallest allowance. It also sets the intervals of probes, drains and measurements.
    pub(super) fn target(&self) -> Duration {
        QUEUEING_MIN + self.unloaded_latency_max()
    }

    fn unloaded_latency_max(&self) -> Duration {
        if mutated!(WindowIgnoresBaseLatency) {
            return Duration::ZERO;
        }
        // Without CPU, a proposal waits for turns and not for syncs, and the base latency already includes those.
        if self.starvation.is_starved() { self.base } else { BASE_FACTOR * self.base }
    }

    fn on_time_latency_max(&self) -> Duration {
        ON_TIME_MAX + self.unloaded_latency_max()
    }

    /// A base latency above this is a change of the disk or the network, and not noise.
    fn usual_base_max(&self) -> Duration {
        2 * self.base + ON_TIME_MAX
    }

    pub(super) fn is_unsaturated(&self) -> bool {
        self.throughput.saturation() == Saturation::None
    }

    pub(super) const fn log_load(&self) -> u64 {
        self.log.round.load
    }

    pub(super) const fn is_log_idle(&self) -> bool {
        self.log.round.load == 0
    }

    pub(super) fn state(&self, now: Duration) -> State {
        let round = self.pipeline.round();
        let makes_progress = self.time_without_progress(now) < STALL_MAX;
        let is_on_time = makes_progress && self.pipeline.age(now) < self.on_time_latency_max();
        let is_on_time = is_on_time || self.may_become_stall(now, round);
        if self.is_stall(now, round) {
            State::Stalled
        } else if self.drain.is_some() {
            State::Draining
        } else if is_on_time && self.is_unsaturated() {
            State::Open
        } else {
            State::Limited
        }
    }

    /// How long the proposals in flight have waited for a commit or a completion.
    pub(super) fn time_without_progress(&self, now: Duration) -> Duration {
        now.saturating_sub(self.pipeline.round().since.max(self.log.committed_at))
    }

    pub(super) const fn applied_at(&self) -> Duration {
        self.applied_at
    }

    /// Follows the Raft log, which has the proposals of all members, and raises the base latency during a stall. The
    /// writes that pass meanwhile make the next round heavy, so that round could not show it.
    pub(super) fn observe(&mut self, now: Duration, commit: u64, log_load: u64) {
        self.starvation.advance(now);
        if log_load == 0 && self.is_quiet(now) {
            self.forget_load(now);
        }
        if commit != self.log.commit {
            self.log.on_committed(now, self.base);
        }
        if commit != self.log.commit || self.log.round.load == 0 {
            self.log.round.since = now;
            self.log.base = self.base;
            self.log.follows_pause = self.log.round.load == 0;
        }
        self.log.commit = commit;
        self.log.round.load = log_load;
        // The log shows slow syncs even to a member that has no proposal in the first of them.
        self.raise_base(now, self.log.round);

        // Only a member's own round shows a long round trip to the leader.
        if 0 < self.pipeline.in_flight() && self.pipeline.round().since + ON_TIME_MAX <= now {
            self.pipeline.raise_round_load(log_load);
            self.raise_base(now, self.pipeline.round());
        }
    }

    /// Whether the last load is over. No completion shows that if its proposals were lost, or their callers left.
    fn is_quiet(&self, now: Duration) -> bool {
        let awaits_completion = 0 < self.pipeline.in_flight() && !self.probes.is_abandoned();
        !awaits_completion && self.pipeline.newest().sent_at + QUIET_MIN < now
    }

    pub(super) fn forget_load(&mut self, now: Duration) {
        self.pipeline.acknowledge(now, self.pipeline.newest());
        self.throughput.end_saturation();
        self.drain = None;
    }

    /// The member has not run for `lag`, as under a CPU quota. That delay is load, so it is no part of a stall.
    pub(super) fn on_starved(&mut self, now: Duration, lag: Duration) {
        self.starvation.on_paused(now, lag);
        self.pipeline.shorten_round(now, lag);
        self.log.round.shorten(now, lag);
    }

    fn raise_base(&mut self, now: Duration, round: Round) {
        if 0 < round.load && self.is_stall(now, round) {
            self.base = self.base.max(now - round.since);
            self.drain = None;
        }
    }

    pub(super) fn has_capacity(&self) -> bool {
        if mutated!(WindowUnbounded) {
            return true;
        }
        let limit = if self.drain.is_some() { DRAINED } else { self.size.max(SIZE_MIN) };
        self.pipeline.in_flight() < limit
    }

    pub(super) const fn probes(&self) -> &Probes {
        &self.probes
    }

    /// If a no-op is due, returns the proposal that its completion acknowledges.
    pub(super) fn send_noop_probe(&mut self, now: Duration) -> Option<Slot> {
        self.probes.take_noop(now, self.target()).then(|| self.pipeline.newest())
    }

    /// The caller of the newest proposal has left, and will not report its completion.
    pub(super) fn on_abandoned(&mut self) {
        self.probes.on_abandoned();
    }

    /// The time that this cost needs. `None` unless the pipeline is working at its capacity: a stall is no overload.
    pub(super) fn time_for(&self, now: Duration, cost: u64) -> Option<Duration> {
        let is_working = now < self.pipeline.last_completion().at + SMOOTHING + 2 * self.target();
        let is_saturated = Saturation::Confirmed <= self.throughput.saturation();
        (is_working && is_saturated).then(|| self.throughput.time_for(cost))
    }

    /// The time and the completed cost so far, from which [`Self::could_complete`] measures.
    pub(super) const fn progress(&self, now: Duration) -> Progress {
        Progress { at: now, position: self.pipeline.last_completion().slot.position }
    }

    /// Whether this cost and all that is in flight could complete within `time`, at the bandwidth that the pipeline has
    /// shown since `start`. A proposal that takes longer than [`STALL_MAX`] fails, whatever its caller's deadline.
    pub(super) fn could_complete(&self, start: Progress, cost: u64, time: Duration) -> bool {
        let last = self.pipeline.last_completion();
        let transfer_time = last.at.saturating_sub(start.at + self.base);
        if transfer_time.is_zero() {
            return true;
        }
        let capacity = scale(last.slot.position - start.position, time.min(STALL_MAX), transfer_time);
        self.pipeline.in_flight() + cost <= capacity
    }

    /// A write has arrived, whatever becomes of it.
    pub(super) fn on_offered(&mut self, now: Duration, cost: u64, timeout: Duration) {
        self.pipeline.on_offered(cost);
        self.allowance.on_write(now, timeout);
    }

    pub(super) fn on_rejected(&mut self, now: Duration) {
        self.allowance.on_rejected(now);
    }

    /// A write has to wait.
    pub(super) fn on_blocked(&mut self, now: Duration) {
        let is_due = self.drained_at.is_none_or(|at| at + self.drain_interval(self.target()) <= now);
        if is_due && self.drain.is_none() {
            let from = self.pipeline.last_completion().slot.position;
            self.drain = Some(Drain { since: now, from, unconfirmed_base: None, was_slow_without_load: false });
        }
    }

    fn drain_interval(&self, latency: Duration) -> Duration {
        DRAIN_INTERVAL_MIN + BASE_FACTOR * latency.max(self.target())
    }

    /// A write has waited for nearly all of its timeout. If that was short, it proves no overload.
    pub(super) fn on_too_late(&mut self, waited: Duration) {
        if self.target() < waited {
            self.throughput.confirm_saturation();
        }
    }

    /// Sends a proposal that neither keeps the window from draining nor replaces a probe.
    pub(super) fn send_outside(&mut self, now: Duration) -> Slot {
        self.count_probe();
        self.pipeline.send(now, 1)
    }

    pub(super) fn send(&mut self, now: Duration, cost: u64) -> Slot {
        self.count_probe();
        self.probes.restart(now, cost, self.target());
        self.pipeline.send(now, cost)
    }

    fn count_probe(&mut self) {
        if self.has_capacity() {
            self.probes.on_sent_within_window();
        } else {
            self.probes.on_sent_beyond_window();
        }
    }

    /// A proposal is no longer in flight, but its latency says nothing about the pipeline.
    pub(super) fn on_failed(&mut self, now: Duration, slot: Slot) {
        self.pipeline.acknowledge(now, slot);
    }

    /// `waiting` is the number of waiting writes.
    pub(super) fn on_completed(&mut self, now: Duration, slot: Slot, waiting: u64) {
        self.applied_at = now;
        let round = self.pipeline.round();
        let was_stall = self.is_stall(now, round);
        let Some(interval) = self.pipeline.acknowledge(now, slot) else { return };
        let latency = now.saturating_sub(slot.sent_at);
        self.probes.on_completed(now, self.target());
        self.base = self.base.min(latency);

        let had_little_ahead = slot.ahead < SIZE_MIN;
        let round_time = latency.min(now.saturating_sub(round.since));
        let was_alone = slot.ahead == 0 && self.pipeline.in_flight() == 0;
        let shows_base = was_stall || was_alone && self.was_idle_before(round);
        match self.drain {
            Some(drain) if drain.since <= slot.sent_at && had_little_ahead => {
                self.on_drained(now, drain, latency, round)
            }
            _ if shows_base && self.usual_base_max() < round_time => {
                self.base = round_time;
                self.drain = None;
                self.throughput.restart(self.pipeline.last_completion());
            }
            // Slowly, because the first batches of an overload look the same.
            _ if had_little_ahead && waiting == 0 && self.is_unsaturated() => {
                self.base = latency.min(self.base + interval.min(latency) / 8);
            }
            _ => {}
        }
        self.waiting_at_completion = waiting;
        assert!(self.base <= latency, "no proposal is faster than the base latency");

        if self.drain.is_none() {
            self.throughput.measure(self.pipeline.last_completion(), 2 * self.target(), waiting);
            self.resize(now, slot);
        }
    }

    /// Takes the latency of a proposal that was sent into a drained pipeline.
    fn on_drained(&mut self, now: Duration, drain: Drain, latency: Duration, round: Round) {
        let base = latency.min(drain.unconfirmed_base.unwrap_or(latency));
        let last = self.pipeline.last_completion();
        let has_risen = self.usual_base_max() < base;
        // A single stall or another member's backlog looks the same, and a larger window would add to either. So keep
        // draining until the other members have drained too. From then on, they drain at the same times.
        // Two slow rounds in which the whole log had little load are neither a stall nor a backlog.
        let had_little_load = round.load < self.throughput.bytes_in(now.saturating_sub(round.since)) / 2;
        let is_confirmed = had_little_load && drain.was_slow_without_load;
        if has_risen && !self.is_unsaturated() && !is_confirmed && now < drain.since + self.drain_interval(base) {
            let was_slow_without_load = drain.was_slow_without_load || had_little_load;
            self.drain = Some(Drain { unconfirmed_base: Some(base), was_slow_without_load, ..drain });
            return;
        }
        self.drain = None;
        self.drained_at = Some(now);
        if has_risen {
            // Load did not cause this delay, so the earlier throughput still holds.
            self.throughput.restart(last);
        }
        if has_risen || self.is_unsaturated() {
            self.base = base;
        }
        if self.is_unsaturated() {
            // After an idle period, only the burst that has just drained shows what the pipeline can do.
            self.throughput.raise(last.slot.position - drain.from, ON_TIME_MAX + now.saturating_sub(drain.since), last);
        }
    }

    /// Applies the control law, with the higher of two estimates of the throughput: the average, and the rate at which
    /// the proposals ahead of `slot` have completed. The average gets the smallest allowance, because it is too high
    /// for a while after a loss of bandwidth.
    fn resize(&mut self, now: Duration, slot: Slot) {
        let unloaded = self.unloaded_latency_max();
        let target = self.allowance.queueing(now, unloaded) + unloaded;
        let by_average = self.throughput.bytes_in(self.target());
        let by_sample = scale(slot.ahead, target, now.saturating_sub(slot.ahead_since));
        self.size = by_average.max(by_sample.min(GROWTH_MAX * slot.ahead)) + INCREMENT;
        // One burst of a throttled disk would multiply the window. With long round trips, it gets more time to grow.
        let capped_from = if self.base < ON_TIME_MAX { Saturation::Suspected } else { Saturation::Confirmed };
        if capped_from <= self.throughput.saturation() {
            self.size = self.size.min(2 * self.throughput.bytes_in(target));
        }
    }
}
