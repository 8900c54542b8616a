//! Decides when a member defragments its store, and how it recovers near its backend quota.
//!
//! Free pages are reclaimed only if they stay free for a whole delay. Pages that a periodic compaction frees are reused
//! before that. Times are measured from any fixed point.
//!
//! Members defragment one at a time: a member announces its intent, then queries its peers, and backs off if any has
//! announced too. Of two members that can reach each other, at least one sees the other's announcement.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::time::Duration;

use crate::ids::MemberId;

/// The default of [`ReclaimConfig::free_bytes_min`].
pub const FREE_BYTES_MIN: u64 = 32 << 20;
/// The default of [`ReclaimConfig::free_percent_min`].
pub const FREE_PERCENT_MIN: u64 = 50;
/// Disk space that a copy must leave for the WAL and the reserves, in multiples of the store's reserve.
const HEADROOM_RESERVES: u64 = 4;
/// Quota recovery starts at this share of the quota.
const NEAR_PERCENT: u64 = 90;
/// Quota recovery compacts until the bytes in use are below this share.
const TARGET_PERCENT: u64 = 70;
/// The alarm is disarmed below this share.
const DISARM_PERCENT: u64 = 95;
/// Quota recovery keeps this much history, for watchers and paged lists.
const HISTORY: Duration = Duration::from_secs(60);
const HISTORY_IN_ALARM: Duration = Duration::from_secs(5);
/// The minimum time between two defragmentations for the quota.
const COOLDOWN: Duration = Duration::from_secs(15 * 60);
const COOLDOWN_WHEN_FULL: Duration = Duration::from_secs(10);
/// How long a peer must be away before the leader treats its alarm as its own.
const ABSENCE_MIN: Duration = Duration::from_secs(5);

/// The settings of automatic defragmentation and quota recovery.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReclaimConfig {
    /// How long enough of the store must stay free. `None` disables automatic defragmentation.
    pub delay: Option<Duration>,
    /// Fewer free bytes are not worth a copy.
    pub free_bytes_min: u64,
    /// The share of the store that must be free.
    pub free_percent_min: u64,
    pub recovers_quota: bool,
}

impl ReclaimConfig {
    /// How often to call [`Reclaimer::poll`], or `None` if both features are disabled.
    #[must_use]
    pub fn poll_interval(&self) -> Option<Duration> {
        if self.recovers_quota {
            return Some(Duration::from_secs(1));
        }
        self.delay.map(|delay| (delay / 10).clamp(Duration::from_millis(100), Duration::from_secs(10)))
    }
}

/// The state of the local store. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreSample {
    pub allocated: u64,
    pub in_use: u64,
    pub revision: i64,
    pub compacted: i64,
    /// Whether a NOSPACE alarm is active that is this member's own, or that it has adopted.
    pub has_alarm: bool,
}

impl StoreSample {
    /// Whether `available` bytes of disk space hold a copy of the store, and the writes that arrive meanwhile.
    #[must_use]
    pub const fn copy_fits(&self, available: u64, reserve_bytes: u64) -> bool {
        self.in_use + self.in_use / 4 + HEADROOM_RESERVES * reserve_bytes <= available
    }

    const fn free(&self) -> u64 {
        self.allocated.saturating_sub(self.in_use)
    }
}

/// A step that the host finishes before it polls again.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReclaimAction {
    /// Compact to this revision.
    Compact(i64),
    /// Defragment, and call [`Reclaimer::on_attempted`] or [`Reclaimer::on_peer_busy`].
    Defragment,
    /// Disarm this member's own and adopted NOSPACE alarms.
    Disarm,
}

/// The reclaim policy of one member.
#[derive(Clone, Debug)]
pub struct Reclaimer {
    config: ReclaimConfig,
    /// The backend quota in bytes, if quota recovery is enabled.
    quota: Option<u64>,
    sparse_since: Option<Duration>,
    attempted_at: Option<Duration>,
    backoff_polls: usize,
    /// The revision at each poll, back to the newest one that is older than `HISTORY`.
    revisions: VecDeque<(Duration, i64)>,
    absent_since: BTreeMap<MemberId, Duration>,
}

impl Reclaimer {
    #[must_use]
    pub fn new(config: ReclaimConfig, quota: Option<u64>) -> Self {
        let quota = quota.filter(|_| config.recovers_quota);
        Self {
            config,
            quota,
            sparse_since: None,
            attempted_at: None,
            backoff_polls: 0,
            revisions: VecDeque::new(),
            absent_since: BTreeMap::new(),
        }
    }

    /// Records which members have an alarm and are away. Returns those whose alarms this member adopts, because they
    /// would block all writes. A member that returns with a full store raises its alarm again.
    pub fn adopt_alarms(&mut self, now: Duration, absent: impl Iterator<Item = MemberId>) -> Vec<MemberId> {
        self.absent_since = absent.map(|id| (id, self.absent_since.get(&id).copied().unwrap_or(now))).collect();
        self.absent_since.iter().filter(|(_, since)| **since + ABSENCE_MIN <= now).map(|(id, _)| *id).collect()
    }

    /// Records a sample and returns the next step.
    pub fn poll(&mut self, now: Duration, sample: StoreSample) -> Option<ReclaimAction> {
        self.revisions.push_back((now, sample.revision));
        while self.revisions.get(1).is_some_and(|(at, _)| *at + HISTORY <= now) {
            self.revisions.pop_front();
        }
        let free_min = sample.allocated / 100 * self.config.free_percent_min;
        let is_sparse = free_min.max(self.config.free_bytes_min) <= sample.free();
        self.sparse_since = is_sparse.then_some(self.sparse_since.unwrap_or(now));
        if 0 < self.backoff_polls {
            self.backoff_polls -= 1;
            return None;
        }
        let is_due = self.sparse_since.zip(self.config.delay).is_some_and(|(since, delay)| since + delay <= now);
        self.recover_quota(now, sample).or_else(|| is_due.then_some(ReclaimAction::Defragment))
    }

    fn recover_quota(&self, now: Duration, sample: StoreSample) -> Option<ReclaimAction> {
        let percent = self.quota? / 100;
        if sample.has_alarm && sample.allocated < DISARM_PERCENT * percent {
            return Some(ReclaimAction::Disarm);
        }
        if sample.allocated < NEAR_PERCENT * percent {
            return None;
        }
        let history = if sample.has_alarm { HISTORY_IN_ALARM } else { HISTORY };
        // Only a member that clients write through raises the alarm, but the others are just as full.
        let cooldown = if sample.allocated < DISARM_PERCENT * percent { COOLDOWN } else { COOLDOWN_WHEN_FULL };
        if TARGET_PERCENT * percent <= sample.in_use {
            let (_, old_enough) = self.revisions.iter().rfind(|(at, _)| *at + history <= now)?;
            let compacted = sample.compacted.max(0);
            let revision = compacted.midpoint(sample.revision + 1);
            // Each step discards half of the history, so a steady stream of writes cannot starve the defragmentation.
            if compacted < revision && revision <= *old_enough {
                return Some(ReclaimAction::Compact(revision));
            }
        }
        let is_useful = (100 - DISARM_PERCENT) * percent <= sample.free();
        (is_useful && self.attempted_at.is_none_or(|at| at + cooldown <= now)).then_some(ReclaimAction::Defragment)
    }

    /// Records that a defragmentation finished, failed or had no disk space.
    pub const fn on_attempted(&mut self, now: Duration) {
        (self.sparse_since, self.attempted_at) = (None, Some(now));
    }

    /// Backs off for `rank` polls, the number of members with a lower ID, so that two members do not collide again.
    pub const fn on_peer_busy(&mut self, rank: usize) {
        self.backoff_polls = rank;
    }
}

#[cfg(test)]
mod tests {
    use super::ReclaimAction::{Compact, Defragment, Disarm};
    use super::*;

    const MB: u64 = 1_000_000;
    const CONFIG: ReclaimConfig = ReclaimConfig {
        delay: Some(Duration::from_secs(900)),
        free_bytes_min: FREE_BYTES_MIN,
        free_percent_min: FREE_PERCENT_MIN,
        recovers_quota: false,
    };

    /// The second of the first action on a store of 185 MB.
    fn first_action(config: ReclaimConfig, in_use: impl Fn(u64) -> u64) -> Option<u64> {
        let mut reclaimer = Reclaimer::new(config, Some(185 * MB));
        (0..7200).step_by(10).find(|&second| {
            let sample = StoreSample { allocated: 185 * MB, in_use: in_use(second), ..StoreSample::default() };
            reclaimer.poll(Duration::from_secs(second), sample).is_some()
        })
    }

    #[test]
    fn only_pages_that_stay_free_are_reclaimed() {
        assert_eq!(first_action(CONFIG, |_| 33_000), Some(900));
        assert_eq!(first_action(CONFIG, |second| second % 300 * MB / 2), None, "compaction every 5 minutes");
        assert_eq!(first_action(ReclaimConfig { delay: None, ..CONFIG }, |_| 33_000), None);
    }

    #[test]
    fn copy_needs_more_disk_space_than_the_bytes_in_use() {
        let sample = StoreSample { in_use: 1000 * MB, ..StoreSample::default() };
        // A quarter more, and four reserves.
        assert!(!sample.copy_fits(1650 * MB - 1, 100 * MB) && sample.copy_fits(1650 * MB, 100 * MB));
    }

    #[test]
    fn full_member_without_its_own_alarm_defragments_again_soon() {
        for (allocated, expected) in [(92, None), (100, Some(Defragment))] {
            let mut reclaimer = Reclaimer::new(ReclaimConfig { recovers_quota: true, ..CONFIG }, Some(100 * MB));
            reclaimer.on_attempted(Duration::ZERO);
            let sample = StoreSample { allocated: allocated * MB, in_use: 50 * MB, ..StoreSample::default() };
            assert_eq!(reclaimer.poll(COOLDOWN_WHEN_FULL, sample), expected);
        }
    }

    #[test]
    fn quota_recovery_compacts_then_defragments_then_disarms() {
        let mut reclaimer = Reclaimer::new(ReclaimConfig { recovers_quota: true, ..CONFIG }, Some(100 * MB));
        let mut poll = |second, allocated, in_use, compacted| {
            let sample = StoreSample {
                allocated: allocated * MB,
                in_use: in_use * MB,
                revision: 100,
                compacted,
                has_alarm: true,
            };
            reclaimer.poll(Duration::from_secs(second), sample)
        };
        assert_eq!(poll(0, 100, 100, -1), None, "recent history stays");
        assert_eq!(poll(5, 100, 100, -1), Some(Compact(50)));
        assert_eq!(poll(6, 100, 99, 100), None, "live keys fill the store");
        assert_eq!(poll(7, 100, 50, 100), Some(Defragment));
        assert_eq!(poll(8, 50, 50, 100), Some(Disarm));
    }
}
