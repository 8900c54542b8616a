//! Decides whether a late round is a stall, which means that the base latency has risen and the load is not the cause.
//!
//! One late round with a load cannot show whether the bandwidth or the base latency is the cause. If the window wrongly
//! assumes a stall, light clients wait behind the start of a flood, as they do on etcd. The opposite mistake holds back
//! writes that etcd serves. So a late round counts as a stall in any of these cases:
//!
//! - It is slower than [`BYTES_PER_SECOND_USUAL`], and than the previous round.
//! - Far more arrives behind it than in any flood that the window can handle ([`OVERLOAD_FACTOR_MAX`]).
//! - The pipeline has just sustained the same load at a much lower latency.
//!
//! For the same reason, the window stays `Open` during a light round that is not late enough to be a stall yet.

use core::time::Duration;

use super::{BASE_FACTOR, DRAIN_INTERVAL_MIN, ON_TIME_MAX, SIZE_MIN, STALL_MAX, Window};
use crate::mutants::mutated;
use crate::overload::allowance::QUEUEING_MIN;
use crate::overload::pipeline::Round;
use crate::overload::throughput::{Saturation, scale};
use crate::overload::writes::LogLoad;

/// The slowest pipeline that can keep the target with the smallest window. A round that takes longer is stalled.
const BYTES_PER_SECOND_MIN: u64 = SIZE_MIN * 1_000 / QUEUEING_MIN.as_millis() as u64;
/// Almost every pipeline is faster than this, which is about a thousand small writes per second.
const BYTES_PER_SECOND_USUAL: u64 = 1 << 20;
/// How much longer than its load explains a round must take to be a stall, if it follows a pause on a fast pipeline.
const FIRST_STALL_MARGIN: Duration = QUEUEING_MIN.checked_div(2).unwrap();
/// The same for any other round. Those of a flood on a slow pipeline would otherwise raise the base latency in turn.
const FURTHER_STALL_MARGIN: Duration = Duration::from_millis(500);
/// The window stays open for this long while a light round is late. If the round turns out to be load, a flood of eight
/// times the capacity has queued less than the usual deadline of 2 s.
const UNDECIDED_MAX: Duration = Duration::from_millis(200);
/// In a flood, the writes that arrive during a round exceed its load by the factor of the overload. A higher factor
/// than this is far more often a burst that meets a slow sync.
const OVERLOAD_FACTOR_MAX: u64 = 32;
/// The highest base latency of a fast pipeline.
const FAST_BASE_MAX: Duration = Duration::from_millis(30);
/// The duration of a round with less load is mostly noise, so it shows no bandwidth.
const MEASURABLE_LOAD_MIN: u64 = SIZE_MIN / 4;

/// A round of the Raft log that a commit has ended.
#[derive(Clone, Copy, Debug, Default)]
struct EndedRound {
    /// At most [`LogLoad::KNOWN_MAX`].
    load: u64,
    /// The part of its duration that exceeded the base latency.
    transfer_time: Duration,
}

impl EndedRound {
    /// The transfer time of another load, at the same bandwidth.
    fn time_for(self, load: u64) -> Duration {
        let micros = (self.transfer_time.as_micros() as u64).saturating_mul(load.min(LogLoad::KNOWN_MAX));
        Duration::from_micros(micros.checked_div(self.load).unwrap_or(0))
    }
}

/// What the window has seen of the Raft log.
#[derive(Debug, Default)]
pub(super) struct LogView {
    pub(super) commit: u64,
    pub(super) committed_at: Duration,
    pub(super) round: Round,
    /// The base latency when the round began. A stall raises the window's base latency while it lasts.
    pub(super) base: Duration,
    /// Whether the log was idle when the round began.
    pub(super) follows_pause: bool,
    /// The bandwidth that the previous round has shown, if any.
    bytes_per_second: Option<u64>,
    previous: EndedRound,
}

impl LogView {
    /// Ends the round.
    pub(super) fn on_committed(&mut self, now: Duration, base: Duration) {
        let transfer_time = now.saturating_sub(self.round.since + base);
        self.previous = EndedRound { load: self.round.load.min(LogLoad::KNOWN_MAX), transfer_time };
        let is_measurable = MEASURABLE_LOAD_MIN <= self.round.load;
        self.bytes_per_second = is_measurable.then(|| scale(self.round.load, Duration::from_secs(1), transfer_time));
        self.committed_at = now;
    }

    /// The cost that a round of this duration is expected to complete. A measurement is halved, because it varies.
    fn expected_bytes_in(&self, duration: Duration) -> u64 {
        let is_first = self.follows_pause && self.base < FAST_BASE_MAX;
        let margin = if is_first { FIRST_STALL_MARGIN } else { self.base.max(FURTHER_STALL_MARGIN) };
        let measured = self.bytes_per_second.map_or(u64::MAX, |rate| rate / 2);
        scale(measured.min(BYTES_PER_SECOND_USUAL), duration.saturating_sub(margin), Duration::from_secs(1))
    }
}

/// Whether even the slowest pipeline would have carried the round's load in this time.
fn is_light(round: Round, duration: Duration) -> bool {
    round.load < scale(BYTES_PER_SECOND_MIN, duration, Duration::from_secs(1))
}

impl Window {
    /// Whether this commit index ends a delay of at least `duration_min` that no load explains.
    pub(in crate::overload) fn ends_stall(&self, now: Duration, commit: u64, duration_min: Duration) -> bool {
        let duration = self.time_without_progress(now);
        let has_committed = commit != self.log.commit;
        has_committed && duration_min <= duration && is_light(self.pipeline.round(), duration)
    }

    /// Whether the time that a round has taken so far is base latency.
    pub(super) fn is_stall(&self, now: Duration, round: Round) -> bool {
        if mutated!(WindowIgnoresBaseLatency) {
            return false;
        }
        let duration = now.saturating_sub(round.since);
        let is_light = is_light(round, duration);
        let is_first_late_round = self.log.base < FAST_BASE_MAX && self.began_on_time(round);
        let is_slower_than_expected = round.load < self.log.expected_bytes_in(duration);
        let is_too_sudden = is_first_late_round && round.load.saturating_mul(OVERLOAD_FACTOR_MAX) < round.offered;
        let is_unexplained = (is_light || is_slower_than_expected || is_too_sudden) && self.was_idle_before(round);
        (ON_TIME_MAX..STALL_MAX).contains(&duration) && (is_unexplained || self.has_slowed_down(round, duration))
    }

    /// Whether the pipeline has just carried the same load much faster, so that the load is not what has changed.
    fn has_slowed_down(&self, round: Round, duration: Duration) -> bool {
        let Some(time) = round.time_at_sustained_rate else { return false };
        let usual = time.max(self.log.base);
        let is_much_slower = usual + usual / 2 + FIRST_STALL_MARGIN < duration;
        // After a loss of bandwidth, the rounds grow one after another, so the previous one explains this one.
        let is_explained = round.load == LogLoad::HEAVY.0 || duration <= 2 * self.log.previous.time_for(round.load);
        let kept_up = self.waiting_at_completion == 0 && self.throughput.saturation() < Saturation::Confirmed;
        is_much_slower && self.began_on_time(round) && kept_up && !is_explained
    }

    /// Whether a round that began on time is so light that it will soon either end or prove to be a stall. Holding
    /// writes back until then would only reorder them, or make them miss a sync.
    pub(super) fn may_become_stall(&self, now: Duration, round: Round) -> bool {
        let decided_at = round.since + UNDECIDED_MAX;
        self.began_on_time(round) && now < decided_at && self.is_stall(decided_at, round)
    }

    /// Whether no proposal was late when the round began, by the base latency of that time.
    fn began_on_time(&self, round: Round) -> bool {
        self.pipeline.in_flight() == 0 || self.pipeline.age(round.since) < ON_TIME_MAX + BASE_FACTOR * self.log.base
    }

    /// After a heavy load, a throttled disk delays a light round too.
    pub(super) fn was_idle_before(&self, round: Round) -> bool {
        self.is_unsaturated() && self.drained_at.is_none_or(|at| at + DRAIN_INTERVAL_MIN < round.since)
    }
}
