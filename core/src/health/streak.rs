//! Measures how long a condition lasts, from the samples that the monitor takes at its ticks.

use core::time::Duration;

use crate::ids::Index;

/// How long a condition has held at every tick.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Streak {
    since: Option<Duration>,
}

impl Streak {
    /// Returns the length of the streak. It is zero at the first tick at which the condition holds.
    fn update(&mut self, now: Duration, holds: bool) -> Duration {
        if !holds {
            self.since = None;
            return Duration::ZERO;
        }
        let since = *self.since.get_or_insert(now);
        assert!(since <= now, "the monitor's clock is monotonic");
        now - since
    }

    /// Returns whether the condition holds now, and also held at the previous tick.
    pub(super) fn confirm(&mut self, now: Duration, holds: bool) -> bool {
        !self.update(now, holds).is_zero()
    }
}

/// How long an index has not moved although it should.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stall {
    index: Index,
    streak: Streak,
}

impl Stall {
    /// The index at the last tick.
    pub(super) const fn index(&self) -> Index {
        self.index
    }

    /// Returns the length of the stall. It starts again whenever the index changes.
    pub(super) fn update(&mut self, now: Duration, index: Index, should_move: bool) -> Duration {
        if self.index != index {
            *self = Self { index, streak: Streak::default() };
        }
        self.streak.update(now, should_move)
    }
}
