//! Decides when a member stops asking for a corrupt value, and replaces its whole store instead.
//!
//! That takes the member out of the quorum, so it needs a reason to expect success: peers that respond, but keep
//! lacking the value. Peers that are down, or whose copy is corrupt too, could not provide a store either.
//! A member whose apply keeps waiting for the value serves no write anyway, and may be able to replay its WAL.

use core::time::Duration;

/// A peer lacks a new row until it commits its next batch.
const LACKING_TIMEOUT: Duration = Duration::from_secs(3);
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(10);

/// The failed attempts to restore one value. Times are measured from any fixed point.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreAttempts {
    lacking_since: Option<Duration>,
    blocked_since: Option<Duration>,
}

/// The peers of one role that were asked for a value.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    pub asked: usize,
    /// Those that responded with no value or another one.
    pub lacking: usize,
}

impl RestoreAttempts {
    /// Records that no peer provided the value. Returns whether to give up.
    pub fn on_failed(&mut self, now: Duration, voters: Tally, learners: Tally, blocks_apply: bool) -> bool {
        let peers = voters.asked + learners.asked;
        self.blocked_since = blocks_apply.then_some(self.blocked_since.unwrap_or(now));
        // The peers that respond must have a quorum without this member, if that is possible at all.
        let can_leave = voters.lacking + learners.lacking == peers || voters.asked + 1 < 2 * voters.lacking;
        self.lacking_since = can_leave.then_some(self.lacking_since.unwrap_or(now));
        peers == 0
            || self.blocked_since.is_some_and(|since| since + BLOCKED_TIMEOUT <= now)
            || self.lacking_since.is_some_and(|since| since + LACKING_TIMEOUT <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quorum_that_keeps_lacking_the_value_ends_the_attempts() {
        let mut attempts = RestoreAttempts::default();
        let rounds = [(0, 2), (60, 1), (600, 1), (601, 2), (603, 2), (604, 2)];
        let verdicts = rounds.map(|(second, lacking)| {
            attempts.on_failed(Duration::from_secs(second), Tally { asked: 2, lacking }, Tally::default(), false)
        });
        assert_eq!(verdicts, [false, false, false, false, false, true]);
        assert!(RestoreAttempts::default().on_failed(Duration::ZERO, Tally::default(), Tally::default(), false));
    }

    #[test]
    fn learners_do_not_count_toward_the_quorum() {
        for (voters, learners, expected) in [(1, 2, false), (2, 0, true)] {
            let [voters, learners] = [voters, learners].map(|lacking| Tally { asked: 2, lacking });
            let mut attempts = RestoreAttempts::default();
            attempts.on_failed(Duration::ZERO, voters, learners, false);
            assert_eq!(attempts.on_failed(LACKING_TIMEOUT, voters, learners, false), expected);
        }
    }
}
