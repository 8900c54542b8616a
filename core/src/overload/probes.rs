//! Decides when to send a proposal beyond a full window.
//!
//! If the newest proposal was lost, or its caller has left, no completion may ever follow, and the window would stay
//! full. A *probe* gets a new completion. It is a waiting write, or a no-op if all waiting writes are large.

use core::time::Duration;

use crate::mutants::mutated;

/// A probe of less is sent at every interval.
const SMALL_COST: u64 = 12 << 10;
/// Large probes add at most 1 MB per second.
const LARGE_MICROS_PER_BYTE: u64 = 1;
const INTERVAL_MAX: Duration = Duration::from_millis(500);
/// How many abandoned proposals in a row are followed by a probe at once. A client that cancels every write must not
/// bypass the window.
const EARLY_PROBES_MAX: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Probes {
    write_due: Duration,
    large_write_due: Duration,
    noop_due: Duration,
    /// Whether the caller of the newest proposal has left.
    is_abandoned: bool,
    early_probes: u32,
}

impl Probes {
    pub(super) const fn is_abandoned(&self) -> bool {
        self.is_abandoned
    }

    pub(super) const fn is_early_probe_due(&self) -> bool {
        self.is_abandoned && self.early_probes < EARLY_PROBES_MAX
    }

    /// Whether to send a waiting write of this cost.
    pub(super) fn is_due(&self, now: Duration, cost: u64) -> bool {
        let is_affordable = cost < SMALL_COST || self.large_write_due <= now;
        self.is_early_probe_due() || self.write_due <= now && is_affordable
    }

    /// Returns whether to send a no-op. `target` is the time within which a proposal should complete.
    pub(super) fn take_noop(&mut self, now: Duration, target: Duration) -> bool {
        if mutated!(LostWriteFillsWindow) {
            return false;
        }
        let is_due = self.write_due.max(self.noop_due) <= now;
        if is_due {
            self.noop_due = now + target.min(INTERVAL_MAX);
        }
        is_due
    }

    pub(super) fn on_abandoned(&mut self) {
        if mutated!(AbandonedWriteFillsWindow) {
            return;
        }
        self.is_abandoned = true;
    }

    pub(super) const fn on_sent_within_window(&mut self) {
        self.early_probes = 0;
        self.is_abandoned = false;
    }

    pub(super) fn on_sent_beyond_window(&mut self) {
        self.early_probes += u32::from(self.is_early_probe_due());
        self.is_abandoned = false;
        assert!(self.early_probes <= EARLY_PROBES_MAX);
    }

    /// A proposal of this cost has a caller that waits for it, so it serves as a probe.
    pub(super) fn restart(&mut self, now: Duration, cost: u64, target: Duration) {
        self.write_due = now + target.min(INTERVAL_MAX);
        let pause = Duration::from_micros(cost * LARGE_MICROS_PER_BYTE);
        self.large_write_due = self.large_write_due.max(self.write_due + pause);
    }

    pub(super) fn on_completed(&mut self, now: Duration, target: Duration) {
        self.write_due = self.write_due.max(now + target.min(INTERVAL_MAX));
    }
}
