//! Checks a member's wall clock against those of its peers and of the storage, so that uploads get the right time.

use core::cmp::Reverse;
use core::time::Duration;

use super::times::FAR_MILLIS;
use crate::mutants::mutated;

/// Clocks that differ by no more than this agree. Object stores report whole seconds.
pub const TOLERANCE_MILLIS: u64 = 2_000;

/// A reading of another clock, taken between two local monotonic times.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Reading {
    pub millis: u64,
    pub sent: Duration,
    pub received: Duration,
}

impl Reading {
    /// What that clock shows at `now`, at least and at most.
    #[must_use]
    pub fn at(self, now: Duration) -> [u64; 2] {
        [self.received, self.sent].map(|taken| self.millis.saturating_add(now.saturating_sub(taken).as_millis() as u64))
    }

    fn distance(self, now: Duration, millis: u64) -> u64 {
        let [earliest, latest] = self.at(now);
        earliest.saturating_sub(millis).max(millis.saturating_sub(latest))
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct AgreedTime {
    /// Unix time.
    pub millis: u64,
    /// No time has a majority, or the storage's is far from it. The members may share one wrong NTP source.
    pub is_disputed: bool,
}

/// The member's own time, unless more clocks agree on another.
#[must_use]
pub fn agreed_time(now: Duration, wall_millis: u64, peers: &[Reading], storage: Option<Reading>) -> AgreedTime {
    if mutated!(BackupTrustsOwnClock) {
        return AgreedTime { millis: wall_millis, is_disputed: false };
    }
    let own = Reading { millis: wall_millis, sent: now, received: now };
    let clocks = || core::iter::once(own).chain(peers.iter().copied()).chain(storage);
    let majority = clocks().count() / 2 + 1;
    // Among the times with a majority, only precision counts.
    let votes = |clock: &Reading| {
        clocks().filter(|other| other.distance(now, clock.at(now)[1]) <= TOLERANCE_MILLIS).count().min(majority)
    };
    let rank = |clock: &Reading| (Reverse(votes(clock)), clock.received.saturating_sub(clock.sent));
    let best = clocks().min_by_key(rank).unwrap_or(own);
    let millis = best.at(now)[1];
    let is_disputed = votes(&best) < majority || storage.is_some_and(|clock| FAR_MILLIS < clock.distance(now, millis));
    AgreedTime { millis, is_disputed }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the agreed second, and whether it is disputed.
    fn agree(own: u64, peers: [u64; 2], storage: u64) -> (u64, bool) {
        let now = Duration::ZERO;
        let reading = |seconds: u64| Reading { millis: seconds * 1_000, sent: now, received: now };
        let time = agreed_time(now, own * 1_000, &peers.map(reading), Some(reading(storage)));
        (time.millis / 1_000, time.is_disputed)
    }

    #[test]
    fn largest_group_of_clocks_sets_the_time_even_without_a_majority() {
        assert_eq!(agree(700, [100, 100], 100), (100, false));
        assert_eq!(agree(700, [100, 100], 106), (100, true));
    }

    #[test]
    fn own_clock_wins_a_tie_and_any_majority() {
        assert_eq!(agree(700, [100, 100], 700), (700, true));
        assert_eq!(agree(100, [101, 102], 103), (100, false));
    }
}
