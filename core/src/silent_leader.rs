//! Decides when a follower stops forwarding writes to a leader that has fallen silent.
//!
//! A follower forwards a write once and never sends it again, because the leader may have appended it. If the leader
//! hangs or is cut off, every write that is forwarded during the election timeout is therefore lost, and its client
//! waits for a timeout. A write that the follower still has can go to the next leader instead.
//!
//! A leader answers a forwarded write with an append. So if it sends nothing for as long as the follower's last write
//! took in total, the follower holds further writes back. That time includes a round trip, so a leader that is merely
//! far away is not silent. The writes lose little by waiting: a leader that is only late releases them with its next
//! message.
//!
//! Invariant: writes are held for a bounded time. A voter forgets a silent leader at its election timeout, but a
//! learner does not, and other requests may wait behind the writes.

use core::time::Duration;

use crate::ids::MemberId;

/// The longest silence for which writes are held, in election timeouts. A voter's random timeout is no longer.
const SILENCE_TIMEOUTS_MAX: u32 = 2;
/// A silence of less than the heartbeat interval divided by this is usual on a busy machine, however fast writes are.
const SHORT_SILENCE_DIVISOR: u32 = 10;
/// Even an idle leader sends a heartbeat within this many intervals, however slow writes are.
const IDLE_HEARTBEAT_INTERVALS: u32 = 2;

#[derive(Clone, Copy, Debug)]
enum State {
    /// The leader has sent a message since the last write was forwarded.
    Answered,
    /// `leader` has sent nothing since the write that was forwarded at `since`.
    Unanswered { leader: MemberId, since: Duration },
}

/// One follower's view of its leader. Times are measured from any fixed point.
#[derive(Clone, Debug)]
pub struct SilentLeader {
    heartbeat_interval: Duration,
    election_timeout: Duration,
    /// How long this member's last write took, from its proposal until it was applied.
    write_latency: Duration,
    state: State,
}

impl SilentLeader {
    #[must_use]
    pub const fn new(heartbeat_interval: Duration, election_timeout: Duration) -> Self {
        Self { heartbeat_interval, election_timeout, write_latency: Duration::MAX, state: State::Answered }
    }

    /// Records that one of this member's writes was applied, `latency` after it was proposed.
    pub const fn on_applied(&mut self, latency: Duration) {
        self.write_latency = latency;
    }

    /// Records that a write was forwarded to `leader`.
    pub fn on_forwarded(&mut self, leader: MemberId, now: Duration) {
        if self.unanswered_since(leader).is_none() {
            self.state = State::Unanswered { leader, since: now };
        }
    }

    /// Records a message from any peer.
    pub fn on_message(&mut self, from: MemberId) {
        if self.unanswered_since(from).is_some() {
            self.state = State::Answered;
        }
    }

    /// Whether writes wait instead of being forwarded to `leader`.
    #[must_use]
    pub fn holds_writes(&self, leader: MemberId, now: Duration) -> bool {
        let Some(since) = self.unanswered_since(leader) else { return false };
        let held_silences = self.usual_silence_max()..self.election_timeout * SILENCE_TIMEOUTS_MAX;
        held_silences.contains(&now.saturating_sub(since))
    }

    fn usual_silence_max(&self) -> Duration {
        let interval = self.heartbeat_interval;
        self.write_latency.clamp(interval / SHORT_SILENCE_DIVISOR, interval * IDLE_HEARTBEAT_INTERVALS)
    }

    fn unanswered_since(&self, member: MemberId) -> Option<Duration> {
        match self.state {
            State::Unanswered { leader, since } if leader == member => Some(since),
            State::Unanswered { .. } | State::Answered => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: MemberId = MemberId(1);
    const OTHER: MemberId = MemberId(2);

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn follower() -> SilentLeader {
        let mut follower = SilentLeader::new(ms(100), ms(1_000));
        follower.on_applied(ms(100));
        follower
    }

    #[test]
    fn usual_silence_follows_the_last_write_within_limits() {
        let first_held = [None, Some(1), Some(60), Some(5_000)].map(|latency| {
            let mut follower = SilentLeader::new(ms(100), ms(1_000));
            latency.into_iter().for_each(|latency| follower.on_applied(ms(latency)));
            follower.on_forwarded(LEADER, ms(0));
            (0..1_000).find(|now| follower.holds_writes(LEADER, ms(*now)))
        });
        assert_eq!(first_held, [200, 10, 60, 200].map(Some));
    }

    #[test]
    fn silence_counts_from_the_first_unanswered_write_and_holds_others_for_a_bounded_time() {
        let mut follower = follower();
        assert!(!follower.holds_writes(LEADER, ms(500)), "an idle leader owes no answer");
        follower.on_forwarded(LEADER, ms(500));
        follower.on_forwarded(LEADER, ms(590));
        let held = [599, 600, 2_499, 2_500].map(|now| follower.holds_writes(LEADER, ms(now)));
        assert_eq!(held, [false, true, true, false]);
    }

    #[test]
    fn only_a_message_from_the_leader_releases_the_writes() {
        let mut follower = follower();
        follower.on_forwarded(LEADER, ms(0));
        follower.on_message(OTHER);
        assert!(follower.holds_writes(LEADER, ms(300)));
        follower.on_message(LEADER);
        assert!(!follower.holds_writes(LEADER, ms(300)));
    }

    #[test]
    fn silence_of_the_next_leader_counts_from_its_own_first_write() {
        let mut follower = follower();
        follower.on_forwarded(LEADER, ms(0));
        assert!(!follower.holds_writes(OTHER, ms(300)));
        follower.on_forwarded(OTHER, ms(300));
        assert_eq!([399, 400].map(|now| follower.holds_writes(OTHER, ms(now))), [false, true]);
    }
}
