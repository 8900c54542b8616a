//! Maps Raft's timers to clock deadlines. There are only a few, so the nearest is found by a linear scan.

use std::collections::BTreeMap;
use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::raft::campaign::CampaignPacer;
use detcd_core::raft::failover::Failover;
use detcd_core::raft::{Delay, Timer};
use detcd_core::silent_leader::SilentLeader;

use super::idle::IdleDetector;
use super::vitals::Meters;
use crate::clock::{DeadlineTimer, Instant};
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
    pub(super) idle: IdleDetector,
    pub(super) campaigns: CampaignPacer,
    /// When each voter had connected, as of this member's latest campaign.
    pub(super) connections: BTreeMap<MemberId, Instant>,
    pub(super) failover: Failover,
    pub(super) silent_leader: SilentLeader,
    pub(super) meters: Meters,
    /// The origin of the times in `failover`, `silent_leader` and `meters`.
    pub(super) epoch: Instant,
    /// Wakes the driver at its earliest deadline.
    pub(super) wakeup: DeadlineTimer,
}

impl Timers {
    /// Creates timers whose delays are measured in `tick`s.
    pub(super) fn new(tick: Duration, election_timeout: Duration, entropy: Entropy) -> Self {
        let idle = IdleDetector::new(election_timeout);
        Self {
            armed: BTreeMap::new(),
            tick,
            entropy,
            heartbeats: BTreeMap::new(),
            interval: tick,
            idle,
            campaigns: CampaignPacer::default(),
            connections: BTreeMap::new(),
            failover: Failover::new(tick),
            silent_leader: SilentLeader::new(tick, election_timeout),
            meters: Meters::default(),
            epoch: Instant::now(),
            wakeup: DeadlineTimer::default(),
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
            delay = self.idle.on_round(delay, now);
            self.interval = delay;
        }
        self.armed.insert(timer, now + delay);
    }

    /// Moves an armed timer's deadline `ticks` earlier.
    pub(super) fn advance(&mut self, timer: Timer, ticks: u32) {
        if let Some(deadline) = self.armed.get_mut(&timer) {
            // If the result precedes the clock's epoch, the timer is due now.
            *deadline = deadline.checked_sub(self.tick.saturating_mul(ticks)).unwrap_or_else(Instant::now);
        }
    }

    /// Records a heartbeat to a follower. Returns how late it is, beyond a tolerance of one tick.
    pub(super) fn late_by(&mut self, to: MemberId, now: Instant) -> Option<Duration> {
        let (previous, interval) = self.heartbeats.insert(to, (now, self.interval))?;
        (now - previous).checked_sub(interval + self.tick).filter(|late| !late.is_zero())
    }

    /// Clears the heartbeat history, so that the first heartbeats do not count as late. A leader also ends the backoff.
    pub(super) fn on_leader_changed(&mut self, leader: Option<MemberId>) {
        self.heartbeats.clear();
        if leader.is_some() {
            self.campaigns.on_leader_known();
        }
    }

    /// The earliest deadline.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.armed.values().copied().chain(self.failover.deadline().map(|deadline| self.epoch + deadline)).min()
    }

    /// Removes and returns one expired timer. Timers are checked in their own order, not by deadline.
    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<Timer> {
        let timer = *self.armed.iter().find(|(_, deadline)| **deadline <= now)?.0;
        self.armed.remove(&timer);
        Some(timer)
    }
}

#[cfg(test)]
mod tests {
    use detcd_core::raft::Ticks;

    use super::*;

    #[test]
    fn advanced_timer_expires_earlier() {
        let (tick, start) = (Duration::from_millis(100), Instant::now());
        let mut timers = Timers::new(tick, 10 * tick, Entropy::seeded(1));
        timers.advance(Timer::Election, 8);
        assert_eq!(timers.next_deadline(), None, "advancing does not arm a timer");
        timers.arm(Timer::Election, Delay::exactly(Ticks(10)), start);
        timers.advance(Timer::Election, 8);
        assert_eq!(timers.next_deadline(), Some(start + 2 * tick));
    }

    #[test]
    fn heartbeat_is_late_after_two_intervals() {
        let (tick, start) = (Duration::from_millis(100), Instant::now());
        let mut timers = Timers::new(tick, 10 * tick, Entropy::seeded(1));
        let mut at = |to, millis| timers.late_by(MemberId(to), start + Duration::from_millis(millis));
        assert_eq!([at(1, 0), at(2, 50), at(1, 200), at(2, 251)], [None, None, None, Some(Duration::from_millis(1))]);
        timers.on_leader_changed(None);
        assert_eq!(timers.late_by(MemberId(1), start + Duration::from_secs(9)), None, "after a leader change");
    }

    #[test]
    fn slower_heartbeats_of_idle_cluster_are_not_late() {
        let (tick, start) = (Duration::from_millis(100), Instant::now());
        let mut timers = Timers::new(tick, 10 * tick, Entropy::seeded(1));
        let mut now = start;
        for _ in 0..15 {
            timers.arm(Timer::Heartbeat, Delay::exactly(Ticks(1)), now);
            assert_eq!(timers.late_by(MemberId(1), now), None);
            now = timers.next_deadline().unwrap() + tick / 4;
        }
        assert_eq!(now - start, 15 * (tick + tick / 4) + 7 * tick);
    }
}
