//! The auto-compaction schedule, in periodic or revision mode.
//!
//! The caller passes the time, the store's revision and whether this member is the leader, and gets back the revision
//! to propose. The timing matches etcd:
//! - Periodic mode samples the revision ten times per interval, which is the period capped at one hour. The first
//!   compaction runs after one full period, and later ones once per interval.
//! - Revision mode compacts all but the latest `retention` revisions every five minutes.
//!
//! Invariants: the same revision is never proposed twice in a row, and the samples cover at most one period.

use alloc::collections::VecDeque;

/// How much history is kept.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Retention {
    /// Keep history younger than this, in milliseconds. Must be positive.
    Period(u64),
    /// Keep this many revisions. Must not be negative.
    Revisions(i64),
}

/// The maximum interval between periodic compactions, in milliseconds.
const INTERVAL_MAX: u64 = 60 * 60 * 1000;
const SAMPLES_PER_INTERVAL: u64 = 10;
/// The interval between compactions in revision mode, in milliseconds.
const REVISION_INTERVAL: u64 = 5 * 60 * 1000;

/// One member's auto-compaction schedule.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct AutoCompaction {
    retention: Retention,
    /// One revision per poll, oldest first. Periodic mode only.
    samples: VecDeque<i64>,
    last_compacted: i64,
    /// The time of the last successful compaction, or the start of the schedule.
    last_success: u64,
    /// The minimum delay from `last_success` to the next compaction.
    wait: u64,
}

impl AutoCompaction {
    /// Starts a schedule at `now`. Times are milliseconds of any monotonic clock.
    #[must_use]
    pub fn new(retention: Retention, now: u64, current: i64) -> Self {
        let wait = match retention {
            Retention::Period(period) => {
                assert!(0 < period, "the retention period must be positive");
                period
            }
            Retention::Revisions(count) => {
                assert!(0 <= count, "the retention count must not be negative");
                0
            }
        };
        let mut schedule = Self { retention, samples: VecDeque::new(), last_compacted: 0, last_success: now, wait };
        schedule.sample(current);
        schedule
    }

    /// How long to wait before each call to [`AutoCompaction::due`], in milliseconds.
    #[must_use]
    pub fn poll_interval(&self) -> u64 {
        match self.retention {
            Retention::Period(period) => (period.min(INTERVAL_MAX) / SAMPLES_PER_INTERVAL).max(1),
            Retention::Revisions(_) => REVISION_INTERVAL,
        }
    }

    /// The revision to propose now, if any. Only a leader proposes.
    pub fn due(&mut self, now: u64, current: i64, is_leader: bool) -> Option<i64> {
        let revision = match self.retention {
            Retention::Period(period) => {
                let oldest = *self.samples.front().expect("the schedule starts with a sample");
                if is_leader && self.last_success.saturating_add(self.wait) <= now && oldest != self.last_compacted {
                    // Only the first compaction waits for the full period.
                    self.wait = period.min(INTERVAL_MAX);
                    Some(oldest)
                } else {
                    None
                }
            }
            Retention::Revisions(count) => {
                let revision = current - count;
                if is_leader && 0 < revision && revision != self.last_compacted { Some(revision) } else { None }
            }
        };
        self.sample(current);
        revision
    }

    /// Records that `revision` is compacted, by this proposal or an earlier one.
    pub fn on_compacted(&mut self, now: u64, revision: i64) {
        self.last_compacted = revision;
        self.last_success = now;
    }

    fn sample(&mut self, current: i64) {
        let Retention::Period(period) = self.retention else { return };
        self.samples.push_back(current);
        // At the next poll, the oldest sample is one period plus one poll interval old.
        if period / self.poll_interval() + 1 < self.samples.len() as u64 {
            self.samples.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60 * 1000;
    const HOUR: u64 = 60 * MINUTE;

    /// Polls `polls` times, adding one revision per poll. Returns the time and revision of each proposal.
    fn run(retention: Retention, polls: u64, is_leader: impl Fn(u64) -> bool) -> alloc::vec::Vec<(u64, i64)> {
        let mut schedule = AutoCompaction::new(retention, 0, 1);
        let mut proposed = alloc::vec::Vec::new();
        for poll in 1..=polls {
            let now = poll * schedule.poll_interval();
            if let Some(revision) = schedule.due(now, 1 + poll as i64, is_leader(poll)) {
                proposed.push((now, revision));
                schedule.on_compacted(now, revision);
            }
            assert!(schedule.samples.len() <= 241);
        }
        proposed
    }

    #[test]
    fn short_period_compacts_once_per_period() {
        let proposed = run(Retention::Period(10 * MINUTE), 35, |_| true);
        assert_eq!(proposed, [(10 * MINUTE, 1), (20 * MINUTE, 10), (30 * MINUTE, 20)]);
    }

    #[test]
    fn long_period_compacts_every_hour() {
        let proposed = run(Retention::Period(24 * HOUR), 261, |_| true);
        assert_eq!(proposed, [(24 * HOUR, 1), (25 * HOUR, 10), (26 * HOUR, 20)]);
    }

    #[test]
    fn only_leader_proposes_and_new_leader_catches_up() {
        let proposed = run(Retention::Period(10 * MINUTE), 25, |poll| 14 < poll);
        assert_eq!(proposed, [(15 * MINUTE, 5), (25 * MINUTE, 15)]);
    }

    #[test]
    fn unchanged_revision_is_not_compacted_again() {
        let mut schedule = AutoCompaction::new(Retention::Period(10), 0, 7);
        assert_eq!(schedule.due(10, 7, true), Some(7));
        schedule.on_compacted(10, 7);
        assert!((20..100).all(|now| schedule.due(now, 7, true).is_none()));
    }

    #[test]
    fn revision_mode_retains_latest_revisions() {
        let mut schedule = AutoCompaction::new(Retention::Revisions(10), 0, 1);
        assert_eq!(schedule.poll_interval(), 5 * MINUTE);
        assert_eq!(schedule.due(1, 10, true), None);
        assert_eq!(schedule.due(2, 15, false), None);
        assert_eq!(schedule.due(3, 15, true), Some(5));
        // A failed compaction is retried.
        assert_eq!(schedule.due(4, 15, true), Some(5));
        schedule.on_compacted(4, 5);
        assert_eq!(schedule.due(5, 15, true), None);
        assert_eq!(schedule.due(6, 16, true), Some(6));
    }
}
