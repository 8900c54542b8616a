//! Paces the fan-out: it pauses between reads of history from the store, and after a delivery to many synced watchers.
//!
//! Whatever a step reads is then encoded by streams and consumed by clients, on CPUs that other work needs too. Without
//! pauses, one watcher that starts far in the past would use all CPUs until it has caught up. But a watcher must also
//! gain on the writers, or it never catches up. There is therefore no pause until the unsynced watchers have read twice
//! as many revisions as they would have received if they were synced.

use std::time::Duration;

use detcd_io::clock::Instant;

/// How long after a write the member still counts as having active writers.
const BUSY_WINDOW: Duration = Duration::from_millis(500);
/// The pause while writers are active, as a multiple of the step's duration.
const BUSY_FACTOR: u32 = 12;
/// The pause without active writers, as a multiple of the step's duration.
const IDLE_FACTOR: u32 = 1;
/// The longest pause after a catch-up step.
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// Each new revision lets each unsynced watcher read this many without a pause.
const REVISIONS_PER_WRITE: i64 = 2;
/// More watchers mostly share their reads.
const CREDITED_WATCHERS_MAX: usize = 8;
/// The most revisions that can be saved up.
const CREDIT_MAX: i64 = 16_000;

/// There is no pause with up to this many synced watchers per revision.
const UNPACED_WATCHERS_MAX: usize = 32;
/// The pause per offer above that threshold.
const PAUSE_PER_OFFER: Duration = Duration::from_micros(10);
/// The longest pause after a delivery to synced watchers.
const OFFER_PAUSE_MAX: Duration = Duration::from_millis(5);

/// The pause after making `offers` for `revisions` to many synced watchers. It gives their streams time to send,
/// batches the revisions written meanwhile, and leaves CPU time for writers.
pub(super) fn pause_after(offers: usize, revisions: i64) -> Duration {
    let revisions = usize::try_from(revisions).unwrap_or(0);
    if offers <= revisions.saturating_mul(UNPACED_WATCHERS_MAX) {
        return Duration::ZERO;
    }
    let offers = u32::try_from(offers).unwrap_or(u32::MAX);
    PAUSE_PER_OFFER.saturating_mul(offers).min(OFFER_PAUSE_MAX)
}

/// Tracks when the next catch-up step is due.
#[derive(Debug)]
pub(super) struct CatchUpPacing {
    pub(super) due: Instant,
    /// The store's revision when it was last seen to change, and when that was.
    revision: i64,
    last_write: Option<Instant>,
    /// How many revisions may still be read without a pause. The last chunk can overdraw it.
    credit: i64,
}

impl Default for CatchUpPacing {
    fn default() -> Self {
        Self { due: Instant::now(), revision: 0, last_write: None, credit: 0 }
    }
}

impl CatchUpPacing {
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due <= now
    }

    /// The store is at `revision`, and this many unsynced watchers are ready for more.
    pub(super) fn on_progress(&mut self, now: Instant, revision: i64, watchers: usize) {
        let written = revision - std::mem::replace(&mut self.revision, revision);
        if 0 < written {
            let watchers = watchers.min(CREDITED_WATCHERS_MAX) as i64;
            self.credit = CREDIT_MAX.min(self.credit + written.min(CREDIT_MAX) * REVISIONS_PER_WRITE * watchers);
            self.last_write = Some(now);
        }
    }

    /// A chunk of this many revisions has been read. One that began without credit was paid for by its pauses.
    pub(super) fn on_read(&mut self, revisions: i64) {
        if 0 < self.credit {
            self.credit -= revisions.min(CREDIT_MAX);
        }
    }

    /// Schedules the next step after one that ran from `started` to `now`.
    pub(super) fn schedule_next(&mut self, started: Instant, now: Instant) {
        if 0 < self.credit {
            return;
        }
        let is_busy = self.last_write.is_some_and(|at| now.duration_since(at) < BUSY_WINDOW);
        let factor = if is_busy { BUSY_FACTOR } else { IDLE_FACTOR };
        self.due = now + (now.duration_since(started) * factor).min(PAUSE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(1);

    #[test]
    fn pauses_are_long_during_writes_and_short_when_idle() {
        let start = Instant::now();
        let mut pacing = CatchUpPacing::default();
        let mut pause_for = |at: Duration, elapsed: Duration, revision| {
            let now = start + at;
            pacing.on_progress(now, revision, 0);
            pacing.schedule_next(now - elapsed, now);
            assert!(!pacing.is_due(now));
            pacing.due - now
        };
        let second = Duration::from_secs(1);
        assert_eq!(pause_for(second, STEP, 5), BUSY_FACTOR * STEP, "the revision advanced");
        assert_eq!(pause_for(second + BUSY_WINDOW - STEP, STEP, 5), BUSY_FACTOR * STEP, "it advanced recently");
        assert_eq!(pause_for(second + BUSY_WINDOW, STEP, 5), IDLE_FACTOR * STEP, "writes have stopped");
        assert_eq!(pause_for(2 * second, STEP, 6), BUSY_FACTOR * STEP, "writes have resumed");
        assert_eq!(pause_for(2 * second, 5 * STEP, 6), PAUSE_MAX, "the pause is capped");
    }

    #[test]
    fn watchers_read_twice_what_is_written_before_the_first_pause() {
        let mut pacing = CatchUpPacing::default();
        let now = pacing.due + STEP;
        pacing.on_progress(now, 1_000, 3);
        let mut chunks = 0;
        while pacing.is_due(now) {
            pacing.on_read(1_000);
            pacing.schedule_next(now - STEP, now);
            chunks += 1;
        }
        assert_eq!(chunks, 2 * 3);
    }

    #[test]
    fn delivery_pauses_only_with_many_watchers_per_revision() {
        assert_eq!(pause_after(0, 0), Duration::ZERO);
        assert_eq!(pause_after(10 * 200, 200), Duration::ZERO, "ten watchers, many revisions");
        assert_eq!(pause_after(UNPACED_WATCHERS_MAX, 1), Duration::ZERO);
        assert_eq!(pause_after(UNPACED_WATCHERS_MAX + 1, 1), 33 * PAUSE_PER_OFFER);
        assert_eq!(pause_after(100 * 3, 3), 300 * PAUSE_PER_OFFER);
        assert_eq!(pause_after(1_000, 1), OFFER_PAUSE_MAX);
    }

    #[test]
    fn catch_up_is_due_immediately_and_then_after_each_pause() {
        let mut pacing = CatchUpPacing::default();
        let now = pacing.due;
        assert!(pacing.is_due(now));
        pacing.schedule_next(now, now + STEP);
        assert!(!pacing.is_due(now + STEP));
        assert!(pacing.is_due(now + 2 * STEP));
    }
}
