//! Reduces the heartbeat rate in an idle cluster, where heartbeats are the only work.
//!
//! A cluster is *idle* if, for one election timeout, the only messages were heartbeats without a read context and their
//! responses, and no response was missing. A member that is down or lagging is therefore probed at the normal rate.
//! Raft sees only a late timer, which it must tolerate anyway.

use std::time::Duration;

use detcd_core::raft::Message;

use crate::clock::Instant;

/// The minimum number of heartbeats per election timeout, which is the lowest ratio that etcd allows.
const HEARTBEATS_PER_ELECTION_MIN: u32 = 5;

/// Detects that heartbeats are the only traffic.
#[derive(Debug)]
pub(super) struct IdleDetector {
    election_timeout: Duration,
    /// The time of the heartbeat round since which there was no other traffic. `None` if there was some after the last
    /// round.
    idle_since: Option<Instant>,
    /// Heartbeats of the last round that have no response yet.
    unanswered: usize,
}

impl IdleDetector {
    pub(super) const fn new(election_timeout: Duration) -> Self {
        Self { election_timeout, idle_since: None, unanswered: 0 }
    }

    /// Records a sent or received message.
    pub(super) fn on_message(&mut self, message: &Message) {
        match message {
            Message::Heartbeat { context, .. } if context.is_empty() => self.unanswered += 1,
            Message::HeartbeatAnswered { context, .. } if context.is_empty() && 0 < self.unanswered => {
                self.unanswered -= 1;
            }
            _ => self.idle_since = None,
        }
    }

    /// Starts a heartbeat round and returns the delay until the next one: `interval`, unless the cluster is idle. The
    /// delay is at most twice that, because other members may have a shorter election timeout.
    pub(super) fn on_round(&mut self, interval: Duration, now: Instant) -> Duration {
        if std::mem::take(&mut self.unanswered) != 0 {
            self.idle_since = None;
        }
        let is_idle = *self.idle_since.get_or_insert(now) + self.election_timeout <= now;
        if is_idle {
            (self.election_timeout / HEARTBEATS_PER_ELECTION_MIN).clamp(interval, 2 * interval)
        } else {
            interval
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use detcd_core::ids::{Index, Term};

    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    /// Runs twelve rounds of two heartbeats with this context, `responses` of which get a response. Returns the delay
    /// after each round, in ticks.
    fn ticks(detector: &mut IdleDetector, now: &mut Instant, context: &'static [u8], responses: usize) -> String {
        let (term, context) = (Term(1), Bytes::from_static(context));
        let round = |_| {
            let wait = detector.on_round(TICK, *now);
            let heartbeat = Message::Heartbeat { term, commit: Index(5), context: context.clone() };
            (0..2).for_each(|_| detector.on_message(&heartbeat));
            (0..responses)
                .for_each(|_| detector.on_message(&Message::HeartbeatAnswered { term, context: context.clone() }));
            *now += wait;
            wait.div_duration_f32(TICK).to_string()
        };
        (0..12).map(round).collect()
    }

    #[test]
    fn heartbeat_rate_is_halved_while_idle() {
        let (detector, now) = (&mut IdleDetector::new(10 * TICK), &mut Instant::now());
        assert_eq!(ticks(detector, now, b"", 2), "111111111122");
        detector.on_message(&Message::TransferLeader);
        assert_eq!(ticks(detector, now, b"", 2), "111111111122");
        assert_eq!(ticks(detector, now, b"", 1), "211111111111", "a member is down");
        assert_eq!(ticks(detector, now, b"", 2), "111111111122");
        assert_eq!(ticks(detector, now, b"a read", 2), "211111111111");
    }

    #[test]
    fn idle_interval_is_capped_by_election_timeout_and_twice_the_tick() {
        for (election, expected) in [(500, 100), (750, 150), (10_000, 200)] {
            let (election, now) = (Duration::from_millis(election), Instant::now());
            let mut detector = IdleDetector::new(election);
            detector.on_round(TICK, now);
            assert_eq!(detector.on_round(TICK, now + election).as_millis(), expected);
        }
    }
}
