//! Checks a member's wall clock against those of its peers and of the storage, so that uploads get the right time.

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

/// The member's own time, unless a majority of all clocks agrees on another.
#[must_use]
pub fn agreed_time(now: Duration, wall_millis: u64, peers: &[Reading], storage: Option<Reading>) -> AgreedTime {
    if mutated!(BackupTrustsOwnClock) {
        return AgreedTime { millis: wall_millis, is_disputed: false };
    }
    let clocks = || {
        core::iter::once(Reading { millis: wall_millis, sent: now, received: now })
            .chain(peers.iter().copied())
            .chain(storage)
    };
    let has_majority = |clock: &Reading| {
        clocks().count()
            < 2 * clocks().filter(|other| other.distance(now, clock.at(now)[1]) <= TOLERANCE_MILLIS).count()
    };
    let most_precise = clocks().filter(has_majority).min_by_key(|clock| clock.received.saturating_sub(clock.sent));
    let millis = most_precise.map_or(wall_millis, |clock| clock.at(now)[1]);
    let is_disputed = most_precise.is_none() || storage.is_some_and(|clock| FAR_MILLIS < clock.distance(now, millis));
    AgreedTime { millis, is_disputed }
}
