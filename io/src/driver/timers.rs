//! Maps Raft's timers to clock deadlines. There are only a few, so the nearest is found by a linear scan.

use std::collections::BTreeMap;
use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::raft::{Delay, Timer};

use super::quiet::Quiet;
use crate::clock::{Alarm, Instant};
use crate::entropy::Entropy;

/// The armed timers. Rearming a timer replaces its deadline.
#[derive(Debug)]
pub(super) struct Timers {
    armed: BTreeMap<Timer, Instant>,
    tick: Duration,
    entropy: Entropy,
    /// For each follower, when its last heartbeat was sent and the interval that was scheduled to follow.
    heartbeats: BTreeMap<MemberId, (Instant, Duration)>,
    /// The interval between the last heartbeat round and the next.
    interval: Duration,
    pub(super) quiet: Quiet,
    /// Wakes the driver at its earliest deadline.
    pub(super) alarm: Alarm,
}

impl Timers {
    /// Creates timers whose delays are measured in `tick`s.
    pub(super) fn new(tick: Duration, election: Duration, entropy: Entropy) -> Self {
        let quiet = Quiet::new(election);
        Self {
            armed: BTreeMap::new(),
            tick,
            entropy,
            heartbeats: BTreeMap::new(),
            interval: tick,
            quiet,
            alarm: Alarm::default(),
        }
    }

    /// Arms `timer` with a random delay from `within`. The delay has millisecond granularity, finer than a tick, to
    /// reduce split votes.
    pub(super) fn arm(&mut self, timer: Timer, within: Delay, now: Instant) {
        let tick = u64::try_from(self.tick.as_millis()).unwrap_or(u64::MAX);
        let min = u64::from(within.min.0).saturating_mul(tick);
        let max = u64::from(within.max.0).saturating_mul(tick);
        let mut delay = Duration::from_millis(self.entropy.draw(min, max));
        if timer == Timer::Heartbeat {
            delay = self.quiet.on_round(delay, now);
            self.interval = delay;
        }
        self.armed.insert(timer, now + delay);
    }

    /// Moves an armed timer's deadline `ticks` earlier.
    pub(super) fn advance(&mut self, timer: Timer, ticks: u32) {
        if let Some(at) = self.armed.get_mut(&timer) {
            // If the result precedes the clock's epoch, the timer is due now.
            *at = at.checked_sub(self.tick.saturating_mul(ticks)).unwrap_or_else(Instant::now);
        }
    }

    /// Records a heartbeat to a follower. Returns how late it is, beyond a tolerance of one tick.
    pub(super) fn late_by(&mut self, to: MemberId, now: Instant) -> Option<Duration> {
        let (before, interval) = self.heartbeats.insert(to, (now, self.interval))?;
        (now - before).checked_sub(interval + self.tick).filter(|late| !late.is_zero())
    }

    /// Clears the heartbeat history after a leader change, so that the first heartbeats do not count as late.
    pub(super) fn forget_heartbeats(&mut self) {
        self.heartbeats.clear();
    }

    /// The earliest deadline.
    pub(super) fn nearest(&self) -> Option<Instant> {
        self.armed.values().min().copied()
    }

    /// Removes and returns one expired timer. Timers are checked in their own order, not by deadline.
    pub(super) fn expire(&mut self, now: Instant) -> Option<Timer> {
        let timer = *self.armed.iter().find(|(_, at)| **at <= now)?.0;
        self.armed.remove(&timer);
        Some(timer)
    }
}

#[cfg(test)]
mod tests {
    use detcd_core::raft::Ticks;

    use super::*;

    #[test]
    fn a_timer_that_is_advanced_runs_out_earlier() {
        let (tick, begin) = (Duration::from_millis(100), Instant::now());
        let mut timers = Timers::new(tick, 10 * tick, Entropy::seeded(1));
        timers.advance(Timer::Election, 8);
        assert_eq!(timers.nearest(), None, "nothing is armed by it");
        timers.arm(Timer::Election, Delay::exactly(Ticks(10)), begin);
        timers.advance(Timer::Election, 8);
        assert_eq!(timers.nearest(), Some(begin + 2 * tick));
    }

    #[test]
    fn a_heartbeat_is_late_when_the_one_before_left_more_than_two_intervals_ago() {
        let (tick, begin) = (Duration::from_millis(100), Instant::now());
        let mut timers = Timers::new(tick, 10 * tick, Entropy::seeded(1));
        let mut at = |to, millis| timers.late_by(MemberId(to), begin + Duration::from_millis(millis));
        assert_eq!([at(1, 0), at(2, 50), at(1, 200), at(2, 251)], [None, None, None, Some(Duration::from_millis(1))]);
        timers.forget_heartbeats();
        assert_eq!(timers.late_by(MemberId(1), begin + Duration::from_secs(9)), None, "a new leadership");
    }

    #[test]
    fn the_rarer_heartbeats_of_a_quiet_cluster_are_not_late() {
        let (tick, begin) = (Duration::from_millis(100), Instant::now());
        let mut timers = Timers::new(tick, 10 * tick, Entropy::seeded(1));
        let mut now = begin;
        for _ in 0..15 {
            timers.arm(Timer::Heartbeat, Delay::exactly(Ticks(1)), now);
            assert_eq!(timers.late_by(MemberId(1), now), None);
            now = timers.nearest().unwrap() + tick / 4;
        }
        assert_eq!(now - begin, 15 * (tick + tick / 4) + 7 * tick);
    }
}
