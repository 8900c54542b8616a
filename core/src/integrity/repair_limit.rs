//! Decides how often a member may repair its store.

use core::time::Duration;

/// The rate limit of store repairs. Without it, a failing disk would go unnoticed and keep loading the other members.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct RepairLimit {
    /// The most repairs within any `window`.
    pub repairs: usize,
    pub window: Duration,
}

impl RepairLimit {
    pub const DEFAULT: Self = Self { repairs: 3, window: Duration::from_secs(3600) };

    /// How long the next repair must wait, given the times of the earlier ones in order. Never more than the window,
    /// even if the clock was set back.
    #[must_use]
    pub fn delay(self, earlier_millis: &[u64], now_millis: u64) -> Duration {
        let oldest = earlier_millis.len().checked_sub(self.repairs).and_then(|position| earlier_millis.get(position));
        let age = oldest.map_or(self.window, |oldest| Duration::from_millis(now_millis.saturating_sub(*oldest)));
        self.window.saturating_sub(age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_waits_until_the_oldest_one_in_the_limit_leaves_the_window() {
        let limit = RepairLimit { repairs: 2, window: Duration::from_millis(100) };
        let delay = |earlier: &[u64], now| limit.delay(earlier, now).as_millis();
        assert_eq!([delay(&[], 0), delay(&[500], 510), delay(&[400, 500], 500)], [0; 3]);
        assert_eq!([delay(&[10, 480, 500], 510), delay(&[900, 950], 0)], [70, 100]);
    }
}
