//! Tells a member that lacks CPU, as under a quota, from one that has been descheduled once.

use core::time::Duration;

/// One pause counts for no more than the period of a CPU quota.
const LAG_MAX: Duration = Duration::from_millis(100);
/// The member is starved if it loses more than this fraction of its time.
const SHARE_DIVISOR: u32 = 4;
/// It must have lost this much more than that share, which takes several pauses.
const EXCESS_MIN: Duration = Duration::from_millis(150);
/// The starvation ends about a second after the last pause.
const EXCESS_MAX: Duration = Duration::from_millis(400);

#[derive(Debug, Default)]
pub(super) struct Starvation {
    excess: Duration,
    updated_at: Duration,
}

impl Starvation {
    pub(super) fn advance(&mut self, now: Duration) {
        self.excess = self.excess.saturating_sub(now.saturating_sub(self.updated_at) / SHARE_DIVISOR);
        self.updated_at = self.updated_at.max(now);
    }

    /// The member has not run for `lag`.
    pub(super) fn on_paused(&mut self, now: Duration, lag: Duration) {
        self.advance(now);
        self.excess = EXCESS_MAX.min(self.excess + lag.min(LAG_MAX));
    }

    pub(super) fn is_starved(&self) -> bool {
        EXCESS_MIN < self.excess
    }
}
