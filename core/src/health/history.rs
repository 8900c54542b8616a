//! Tells whether the cluster keeps enough history for a watch to move to another member.
//!
//! A member needs a few seconds to notice that it has stalled. A watch that it ends then resumes elsewhere, at the
//! revision at which the member stopped. If the others have compacted that revision meanwhile, they cancel the watch.
//! Had the watch stayed, it would have continued after the stall, because a member applies compactions in order.
//!
//! A member that is cut off cannot ask what the others have compacted. It expects the next compaction to be like the
//! last one. Kubernetes and periodic auto-compaction keep minutes of history, whereas a script may keep none.

use core::time::Duration;

/// The longest that it takes to notice a stall, in election timeouts.
const DETECTION: u32 = 5;

/// The revisions of a member's store.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Revisions {
    pub current: i64,
    pub compacted: i64,
}

#[derive(Clone, Copy, Debug)]
struct Samples {
    compacted: i64,
    /// The revision of one to two detection times ago.
    older: i64,
    newer: i64,
    newer_at: Duration,
}

#[derive(Debug, Default)]
pub(super) struct History {
    election: Duration,
    samples: Option<Samples>,
    is_short: bool,
}

impl History {
    pub(super) fn new(election: Duration) -> Self {
        Self { election, ..Self::default() }
    }

    /// Whether the last compaction removed revisions that a moving watch could still have needed.
    pub(super) const fn is_short(&self) -> bool {
        self.is_short
    }

    pub(super) fn observe(&mut self, now: Duration, revisions: Revisions) {
        let Revisions { current, compacted } = revisions;
        let samples = self.samples.get_or_insert(Samples { compacted, older: current, newer: current, newer_at: now });
        if samples.newer_at + DETECTION * self.election <= now {
            *samples = Samples { older: samples.newer, newer: current, newer_at: now, ..*samples };
        }
        if samples.compacted != compacted {
            samples.compacted = compacted;
            // A watch that has seen `older` resumes at the next revision, which a compaction at that revision keeps.
            self.is_short = samples.older + 1 < compacted;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_short_until_a_compaction_keeps_more() {
        let mut history = History::new(Duration::from_secs(1));
        let mut compacted = 0;
        for (kept_seconds, is_short) in [(0, true), (30, false), (4, true), (11, false)] {
            let start = history.samples.map_or(0, |samples| samples.newer / 10 + 10);
            for second in start..start + 60 {
                if second == start + 50 {
                    compacted = 10 * (second - kept_seconds);
                }
                history.observe(Duration::from_secs(second as u64), Revisions { current: 10 * second, compacted });
            }
            assert_eq!(history.is_short(), is_short, "{kept_seconds}");
        }
    }
}
