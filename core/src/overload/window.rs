//! Limits the proposals in flight to what completes within a target latency, much as TCP's BBR does.
//!
//! A slow fsync or a long round trip is no overload, and needs a larger window, not a smaller one. So the target grows
//! with the *base latency*, that of a nearly empty pipeline. While requests wait, the pipeline is drained from time to
//! time to measure it.
//!
//! The Raft log is a FIFO queue, so a completion acknowledges all earlier proposals too. If the newest was lost or
//! abandoned, no completion may follow, so a *probe* is sent beyond the window: a waiting write, or a no-op if that is
//! large. Costs are in bytes.

use core::time::Duration;

use crate::mutants::mutated;

const SIZE_MIN: u64 = 32 << 10;
/// With less in flight, the pipeline counts as empty.
const DRAINED: u64 = 12 << 10;
const QUEUEING_MAX: Duration = Duration::from_millis(150);
/// With no more queueing, the window does not apply. An overload adds several times as much before it shows.
const ON_TIME_MAX: Duration = Duration::from_millis(50);
/// Cloud disks and CPU quotas serve in bursts, so the throughput is averaged over about this time.
const SMOOTHING: Duration = Duration::from_secs(1);
/// Under group commit, a proposal also waits for the syncs in progress on the leader and on a follower.
const BASE_FACTOR: u32 = 3;
/// Per round trip.
const GROWTH_MAX: u64 = 4;
/// As in TCP, an additive increase lets the members' windows converge to equal shares.
const INCREMENT: u64 = 4 << 10;
const DRAIN_INTERVAL_MIN: Duration = Duration::from_secs(2);
const PROBE_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// How many abandoned proposals are followed by a probe at once, until the window has capacity again.
const EARLY_PROBES_MAX: u32 = 4;

/// A proposal in flight.
#[derive(Clone, Copy, Debug, Default)]
pub struct Slot {
    sent_at: Duration,
    /// The cost of all proposals up to this one.
    position: u64,
    /// The cost that was in flight before it.
    ahead: u64,
    /// Since when the pipeline had been working on that cost.
    ahead_since: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct Completion {
    slot: Slot,
    at: Duration,
}

#[derive(Debug, Default)]
struct Throughput {
    per_second: u64,
    /// The start of the current measurement.
    since: Completion,
    /// Rises with each measurement that ends with requests waiting, and falls with any other.
    saturated: u32,
}

#[derive(Debug, Default)]
pub(super) struct Window {
    size: u64,
    newest: Slot,
    last: Completion,
    /// No proposal in flight is older.
    oldest: Duration,
    probe_at: Duration,
    large_probe_at: Duration,
    noop_probe_at: Duration,
    /// No caller waits for the newest proposal.
    is_abandoned: bool,
    early_probes: u32,
    base: Duration,
    unconfirmed_base: Option<Duration>,
    draining_since: Option<Duration>,
    drained_at: Option<Duration>,
    /// The completed position when the drain began.
    drained_from: u64,
    throughput: Throughput,
}

/// `amount * numerator / denominator`
fn scale(amount: u64, numerator: Duration, denominator: Duration) -> u64 {
    amount.saturating_mul(numerator.as_micros() as u64) / (denominator.as_micros() as u64).max(1)
}

impl Window {
    pub(super) fn target(&self) -> Duration {
        QUEUEING_MAX + self.unloaded_latency_max()
    }

    fn unloaded_latency_max(&self) -> Duration {
        if mutated!(WindowIgnoresBaseLatency) {
            return Duration::ZERO;
        }
        BASE_FACTOR * self.base
    }

    const fn in_flight(&self) -> u64 {
        self.newest.position - self.last.slot.position
    }

    pub(super) fn has_capacity(&self) -> bool {
        if mutated!(WindowUnbounded) {
            return true;
        }
        self.in_flight() < if self.draining_since.is_some() { DRAINED } else { self.size.max(SIZE_MIN) }
    }

    /// Whether no proposal is late. A burst then need not wait for the window to grow.
    pub(super) fn is_on_time(&self, now: Duration) -> bool {
        self.draining_since.is_none()
            && self.throughput.saturated == 0
            && now < self.oldest + ON_TIME_MAX + self.unloaded_latency_max()
    }

    /// Whether to send one more proposal of this cost, because all in flight may be lost or already applied.
    pub(super) fn needs_probe(&self, now: Duration, cost: u64) -> bool {
        self.needs_early_probe() || self.probe_at <= now && (cost < DRAINED || self.large_probe_at <= now)
    }

    pub(super) const fn needs_early_probe(&self) -> bool {
        self.is_abandoned && self.early_probes < EARLY_PROBES_MAX
    }

    /// If a no-op is due, returns the proposal that its completion acknowledges.
    pub(super) fn send_noop_probe(&mut self, now: Duration) -> Option<Slot> {
        if mutated!(LostWriteFillsWindow) {
            return None;
        }
        if now < self.probe_at.max(self.noop_probe_at) {
            return None;
        }
        self.noop_probe_at = now + self.target().min(PROBE_INTERVAL_MAX);
        Some(self.newest)
    }

    /// The caller of the newest proposal has left, and will not report its completion.
    pub(super) fn on_abandoned(&mut self) {
        if mutated!(AbandonedWriteFillsWindow) {
            return;
        }
        self.is_abandoned = true;
    }

    /// The time that this cost needs. `None` unless the pipeline is working at its capacity: a stall is no overload.
    pub(super) fn time_for(&self, now: Duration, cost: u64) -> Option<Duration> {
        let is_known = 2 <= self.throughput.saturated && now < self.last.at + SMOOTHING + 2 * self.target();
        is_known.then(|| Duration::from_millis(cost.saturating_mul(1_000) / self.throughput.per_second.max(1)))
    }

    /// A request has to wait.
    pub(super) fn on_blocked(&mut self, now: Duration) {
        let is_due = self.drained_at.is_none_or(|at| at + DRAIN_INTERVAL_MIN + 3 * self.target() <= now);
        if is_due && self.draining_since.is_none() {
            (self.draining_since, self.drained_from) = (Some(now), self.last.slot.position);
        }
    }

    /// A request has waited for nearly all of its timeout. If that was short, it proves no overload.
    pub(super) fn on_too_late(&mut self, waited: Duration) {
        if self.target() < waited {
            self.throughput.saturated = self.throughput.saturated.max(2);
        }
    }

    /// Sends a proposal that neither keeps the window from draining nor replaces a probe.
    pub(super) fn send_outside(&mut self, now: Duration) -> Slot {
        let probe_times = (self.probe_at, self.large_probe_at);
        let slot = self.send(now, 1);
        (self.probe_at, self.large_probe_at) = probe_times;
        slot
    }

    pub(super) fn send(&mut self, now: Duration, cost: u64) -> Slot {
        let ahead = self.in_flight();
        if ahead == 0 {
            self.oldest = now;
        }
        self.early_probes =
            if self.has_capacity() { 0 } else { self.early_probes + u32::from(self.needs_early_probe()) };
        self.is_abandoned = false;
        self.probe_at = now + self.target().min(PROBE_INTERVAL_MAX);
        // Large probes add at most 1 MB per second.
        self.large_probe_at = self.large_probe_at.max(self.probe_at + Duration::from_micros(cost));
        let position = self.newest.position + cost;
        self.newest = Slot { sent_at: now, position, ahead, ahead_since: self.oldest.max(self.last.at) };
        self.newest
    }

    /// Returns the time since the previous acknowledgement, unless that has covered this proposal.
    pub(super) fn acknowledge(&mut self, now: Duration, slot: Slot) -> Option<Duration> {
        let interval = (self.last.slot.position < slot.position).then(|| now.saturating_sub(self.last.at))?;
        (self.last, self.oldest) = (Completion { slot, at: now }, slot.sent_at);
        Some(interval)
    }

    pub(super) fn on_completed(&mut self, now: Duration, slot: Slot, has_queue: bool) {
        let Some(interval) = self.acknowledge(now, slot) else { return };
        let (latency, target) = (now.saturating_sub(slot.sent_at), self.target());
        self.probe_at = self.probe_at.max(now + target.min(PROBE_INTERVAL_MAX));
        self.base = self.base.min(latency);
        let has_drained = self.draining_since.is_some_and(|since| since <= slot.sent_at) && slot.ahead < SIZE_MIN;
        if has_drained || self.is_slow_without_load(slot, latency) {
            self.on_base_latency(now, latency);
        } else if slot.ahead < SIZE_MIN && !has_queue && self.throughput.saturated == 0 {
            // Slowly, because the first batches of an overload look the same.
            self.base = latency.min(self.base + interval.min(latency) / 8);
        }
        if self.draining_since.is_none() {
            self.measure_throughput(has_queue);
            let by_latency =
                scale(slot.ahead, self.target(), now.saturating_sub(slot.ahead_since)).min(GROWTH_MAX * slot.ahead);
            let by_throughput = scale(self.throughput.per_second, self.target(), Duration::from_secs(1));
            self.size = by_latency.max(by_throughput) + INCREMENT;
            // One burst of a throttled disk would multiply the window. With long round trips, it gets more time
            // to grow.
            if u32::from(ON_TIME_MAX <= self.base) < self.throughput.saturated {
                self.size = self.size.min(2 * by_throughput);
            }
        }
    }

    /// Finds a higher base latency one round trip before a drain would.
    fn is_slow_without_load(&self, slot: Slot, latency: Duration) -> bool {
        let was_alone = slot.ahead == 0 && self.in_flight() == 0;
        let threshold = if was_alone { self.usual_base_max() } else { self.target() };
        // A burst or a released queue could share this proposal's sync, and so delay it from behind.
        threshold < latency
            && slot.ahead < DRAINED
            && self.in_flight() <= 2 * self.size.max(SIZE_MIN)
            && self.throughput.saturated == 0
            && self.drained_at.is_none_or(|at| at + DRAIN_INTERVAL_MIN < slot.sent_at)
    }

    fn usual_base_max(&self) -> Duration {
        2 * self.base + ON_TIME_MAX
    }

    fn on_base_latency(&mut self, now: Duration, mut latency: Duration) {
        latency = latency.min(self.unconfirmed_base.take().unwrap_or(latency));
        let is_saturated = 0 < self.throughput.saturated;
        if self.usual_base_max() < latency {
            // A single stall or another member's backlog looks the same, and a larger window would add to either.
            // So keep draining until the other members have drained too. From then on, they drain at the same times.
            let duration = DRAIN_INTERVAL_MIN + 3 * latency.max(self.target());
            if is_saturated && self.draining_since.is_some_and(|since| now < since + duration) {
                self.unconfirmed_base = Some(latency);
                return;
            }
            // Load did not cause this delay, so the earlier throughput still holds.
            (self.base, self.throughput.since) = (latency, self.last);
        } else if !is_saturated {
            self.base = latency;
        }
        if let Some(since) = self.draining_since.take() {
            self.drained_at = Some(now);
            if !is_saturated {
                // After an idle period, only the burst that has just drained shows what the pipeline can do.
                let rate = scale(
                    self.last.slot.position - self.drained_from,
                    Duration::from_secs(1),
                    ON_TIME_MAX + now.saturating_sub(since),
                );
                if self.throughput.per_second < rate {
                    (self.throughput.per_second, self.throughput.since) = (rate, self.last);
                }
            }
        }
    }

    fn measure_throughput(&mut self, has_queue: bool) {
        let (from, to) = (self.throughput.since, self.last);
        // Proposals are sent and completed in batches, so either span alone can be too short.
        let span = to.at.saturating_sub(from.at).max(to.slot.sent_at.saturating_sub(from.slot.sent_at));
        if 2 * self.target() <= span {
            let earlier = scale(self.throughput.per_second, SMOOTHING, Duration::from_secs(1));
            let per_second =
                scale(earlier + to.slot.position - from.slot.position, Duration::from_secs(1), SMOOTHING + span);
            let saturated = self.throughput.saturated.saturating_add_signed(if has_queue { 1 } else { -1 }).min(3);
            self.throughput = Throughput { per_second, since: to, saturated };
        }
    }
}
