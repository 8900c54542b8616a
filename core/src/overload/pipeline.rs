//! Tracks the proposals of one member that are in flight.
//!
//! The Raft log is a FIFO queue, so a completion acknowledges all earlier proposals too. Two positions therefore
//! describe everything in flight. Costs and positions are in bytes.

use core::time::Duration;

use super::throughput::scale;

/// The shortest time over which a rate counts as sustained. A throttled disk serves a burst faster only for less.
const SUSTAINED_MIN: Duration = Duration::from_millis(400);

/// A proposal in flight.
#[derive(Clone, Copy, Debug, Default)]
pub struct Slot {
    pub(super) sent_at: Duration,
    /// The cost of all proposals up to this one.
    pub(super) position: u64,
    /// The cost that was in flight before it.
    pub(super) ahead: u64,
    /// Since when the pipeline had been working on that cost.
    pub(super) ahead_since: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Completion {
    pub(super) slot: Slot,
    pub(super) at: Duration,
}

/// The time between two completions, or from the first proposal after a pause to its completion.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Round {
    pub(super) since: Duration,
    /// The cost in flight at its start. Later proposals wait for the next sync, so they do not delay this round.
    pub(super) load: u64,
    /// How long the member's own part of the load needs at the rate that the pipeline has just sustained.
    pub(super) time_at_sustained_rate: Option<Duration>,
    /// The cost of the member's writes that have arrived since.
    pub(super) offered: u64,
}

impl Round {
    pub(super) fn shorten(&mut self, now: Duration, by: Duration) {
        self.since = now.min(self.since + by);
    }
}

#[derive(Debug, Default)]
pub(super) struct Pipeline {
    newest: Slot,
    last: Completion,
    /// No proposal in flight is older.
    oldest: Duration,
    round: Round,
    /// The start of the span over which the sustained rate is measured, and the start of the next span.
    span_start: Completion,
    next_span_start: Completion,
}

impl Pipeline {
    pub(super) const fn in_flight(&self) -> u64 {
        self.newest.position - self.last.slot.position
    }

    pub(super) const fn newest(&self) -> Slot {
        self.newest
    }

    pub(super) const fn last_completion(&self) -> Completion {
        self.last
    }

    pub(super) const fn round(&self) -> Round {
        self.round
    }

    /// The current round also waits for proposals of other members, so its load is at least this.
    pub(super) fn raise_round_load(&mut self, load: u64) {
        self.round.load = self.round.load.max(load);
    }

    pub(super) const fn on_offered(&mut self, cost: u64) {
        self.round.offered = self.round.offered.saturating_add(cost);
    }

    pub(super) fn shorten_round(&mut self, now: Duration, by: Duration) {
        self.round.shorten(now, by);
    }

    /// An upper bound for the age of the proposals in flight.
    pub(super) const fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.oldest)
    }

    fn new_round(&self, now: Duration, load: u64) -> Round {
        let span = now.saturating_sub(self.span_start.at);
        let bytes_per_second =
            scale(self.last.slot.position - self.span_start.slot.position, Duration::from_secs(1), span);
        let micros = load.saturating_mul(1_000_000).checked_div(bytes_per_second);
        let time_at_sustained_rate = micros.filter(|_| SUSTAINED_MIN <= span).map(Duration::from_micros);
        Round { since: now, load, time_at_sustained_rate, offered: 0 }
    }

    pub(super) fn send(&mut self, now: Duration, cost: u64) -> Slot {
        assert!(0 < cost, "two proposals must not share a position");
        let ahead = self.in_flight();
        if ahead == 0 {
            self.oldest = now;
            self.round = self.new_round(now, cost);
        }
        let position = self.newest.position + cost;
        self.newest = Slot { sent_at: now, position, ahead, ahead_since: self.oldest.max(self.last.at) };
        self.newest
    }

    /// Returns the time since the previous acknowledgement, unless that has covered this proposal.
    pub(super) fn acknowledge(&mut self, now: Duration, slot: Slot) -> Option<Duration> {
        assert!(slot.position <= self.newest.position, "only a proposal that was sent can complete");
        if slot.position <= self.last.slot.position {
            return None;
        }
        let interval = now.saturating_sub(self.last.at);
        if self.next_span_start.at + SUSTAINED_MIN <= self.last.at {
            self.span_start = core::mem::replace(&mut self.next_span_start, self.last);
        }
        self.last = Completion { slot, at: now };
        self.oldest = slot.sent_at;
        self.round = self.new_round(now, self.in_flight());
        Some(interval)
    }
}
