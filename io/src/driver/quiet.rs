//! Reduces the heartbeat rate in an idle cluster, where heartbeats are the only work.
//!
//! A cluster is *idle* if, for one election timeout, the only messages were heartbeats without a read context and their
//! responses, and no response was missing. A member that is down or lagging is therefore probed at the normal rate.
//! Raft sees only a late timer, which it must tolerate anyway.

use std::time::Duration;

use detcd_core::raft::Message;

use crate::clock::Instant;

/// The minimum number of heartbeats per election timeout, which is the lowest ratio that etcd allows.
const HEARTBEATS_LEAST: u32 = 5;

/// Detects that heartbeats are the only traffic.
#[derive(Debug)]
pub(super) struct Quiet {
    election: Duration,
    /// The time of the heartbeat round since which there was no other traffic. `None` if there was some after the last
    /// round.
    since: Option<Instant>,
    /// Heartbeats of the last round that have no response yet.
    unanswered: usize,
}

impl Quiet {
    pub(super) const fn new(election: Duration) -> Self {
        Self { election, since: None, unanswered: 0 }
    }

    /// Records a sent or received message.
    pub(super) fn on_message(&mut self, message: &Message) {
        match message {
            Message::Heartbeat { context, .. } if context.is_empty() => self.unanswered += 1,
            Message::HeartbeatAnswered { context, .. } if context.is_empty() && 0 < self.unanswered => {
                self.unanswered -= 1;
            }
            _ => self.since = None,
        }
    }

    /// Starts a heartbeat round and returns the delay until the next one: `usual`, unless the cluster is idle. The
    /// delay is at most twice that, because other members may have a shorter election timeout.
    pub(super) fn on_round(&mut self, usual: Duration, now: Instant) -> Duration {
        if std::mem::take(&mut self.unanswered) != 0 {
            self.since = None;
        }
        let is_quiet = *self.since.get_or_insert(now) + self.election <= now;
        if is_quiet { (self.election / HEARTBEATS_LEAST).clamp(usual, 2 * usual) } else { usual }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use detcd_core::ids::{Index, Term};

    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    /// Runs twelve rounds of two heartbeats with this context, `answers` of which get a response. Returns the delay
    /// after each round, in ticks.
    fn ticks(quiet: &mut Quiet, now: &mut Instant, context: &'static [u8], answers: usize) -> String {
        let (term, context) = (Term(1), Bytes::from_static(context));
        let round = |_| {
            let wait = quiet.on_round(TICK, *now);
            let beat = Message::Heartbeat { term, commit: Index(5), context: context.clone() };
            (0..2).for_each(|_| quiet.on_message(&beat));
            (0..answers).for_each(|_| quiet.on_message(&Message::HeartbeatAnswered { term, context: context.clone() }));
            *now += wait;
            wait.div_duration_f32(TICK).to_string()
        };
        (0..12).map(round).collect()
    }

    #[test]
    fn heartbeats_come_half_as_often_until_something_happens() {
        let (quiet, now) = (&mut Quiet::new(10 * TICK), &mut Instant::now());
        assert_eq!(ticks(quiet, now, b"", 2), "111111111122");
        quiet.on_message(&Message::TransferLeader);
        assert_eq!(ticks(quiet, now, b"", 2), "111111111122");
        assert_eq!(ticks(quiet, now, b"", 1), "211111111111", "a member is away");
        assert_eq!(ticks(quiet, now, b"", 2), "111111111122");
        assert_eq!(ticks(quiet, now, b"a read", 2), "211111111111");
    }

    #[test]
    fn the_interval_stays_within_a_fifth_of_the_election_timeout_and_twice_its_own() {
        for (election, expected) in [(500, 100), (750, 150), (10_000, 200)] {
            let (election, now) = (Duration::from_millis(election), Instant::now());
            let mut quiet = Quiet::new(election);
            quiet.on_round(TICK, now);
            assert_eq!(quiet.on_round(TICK, now + election).as_millis(), expected);
        }
    }
}
