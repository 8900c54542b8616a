//! Finds the restore point for a time: first an upload by its name, then a revision within the next upload.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use super::catalog::{Catalog, PlanError, RestorePlan, Target};
use super::segment::Segment;
use crate::mutants::mutated;

/// Two times that differ by more than this are reported to the user.
pub const FAR_MILLIS: u64 = 10_000;
/// 2 MiB, or 36 hours at one sample per second.
pub const SAMPLES_MAX: usize = 1 << 17;

/// A revision, and a time by which it had been applied.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct RevisionTime {
    /// Since the Unix epoch.
    pub millis: u64,
    pub revision: i64,
}

/// The leaders' recent samples. Followers keep them too, for a failover during an outage of the storage.
#[derive(Clone, Debug, Default)]
pub struct RecentTimes(VecDeque<RevisionTime>);

impl RecentTimes {
    /// Keeps the first and the last sample of each revision.
    pub fn push(&mut self, sample: RevisionTime) {
        if self.0.back().is_some_and(|last| sample.revision < last.revision) {
            return;
        }
        if self.0.iter().nth_back(1).is_some_and(|first| first.revision == sample.revision) {
            self.0.pop_back();
        } else if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// Whether the samples reach back to a revision.
    #[must_use]
    pub fn covers(&self, revision: i64) -> bool {
        self.0.front().is_some_and(|first| first.revision <= revision)
    }

    /// The samples from one revision to another, inclusive.
    #[must_use]
    pub fn between(&self, first: i64, last: i64) -> Vec<RevisionTime> {
        if mutated!(RevisionTimesNotArchived) {
            return Vec::new();
        }
        let start = self.0.partition_point(|sample| sample.revision < first);
        self.0.range(start..).take_while(|sample| sample.revision <= last).copied().collect()
    }
}

/// The restore point for a time, and how certain it is.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Selection {
    pub plan: RestorePlan,
    /// The last upload by that time.
    pub upload: Segment,
    /// The changes that follow it.
    pub next: Option<Segment>,
    /// The latest time, up to the requested one, at which the plan's revision is known to have been current.
    pub known_millis: u64,
    /// Whether the timestamps contradict each other.
    pub is_disputed: bool,
}

impl Selection {
    /// # Errors
    /// The last upload by that time is not a restore point.
    pub fn new(catalog: &Catalog, millis: u64) -> Result<Self, PlanError> {
        let oldest = *catalog.snapshots().next().ok_or(PlanError::NoSnapshot)?;
        let mut uploads: Vec<&Segment> = catalog.finished().collect();
        uploads.sort_by_key(|upload| (upload.index, upload.millis));
        let (before, after) = uploads.split_at(uploads_by(catalog, &uploads, millis));
        let upload = **before.last().ok_or(PlanError::TooOld { oldest })?;
        let is_far = |earlier: u64, later: u64| FAR_MILLIS < later.saturating_sub(earlier);
        let is_from_the_future = |upload: &Segment| is_far(catalog.stored_millis(upload), upload.millis);
        let is_disputed = before.iter().any(|other| is_far(millis, other.millis))
            || after.iter().any(|other| is_far(other.millis, millis))
            || after.first().copied().into_iter().chain([&upload]).any(is_from_the_future);
        let follows =
            |next: &&Segment| !next.is_snapshot() && next.after <= upload.revision && catalog.is_complete(next);
        let is_idle = after.first().is_some_and(|next| next.revision == upload.revision);
        Ok(Self {
            plan: catalog.plan(Target::Upload(upload))?,
            upload,
            next: after.iter().copied().find(follows).copied(),
            known_millis: if is_idle { millis } else { upload.millis },
            is_disputed,
        })
    }

    /// Advances into [`Self::next`], which has these samples. Users and roles stay those of the earlier upload.
    pub fn refine(&mut self, catalog: &Catalog, samples: &[RevisionTime], millis: u64) {
        let Some(next) = self.next else { return };
        let upload = self.upload;
        let is_plausible = |sample: &&RevisionTime| {
            (upload.millis..=next.millis).contains(&sample.millis)
                && (upload.revision..=next.revision).contains(&sample.revision)
        };
        let end = RevisionTime { millis: next.millis, revision: next.revision };
        for sample in samples.iter().chain([&end]).filter(is_plausible) {
            if millis < sample.millis {
                if sample.revision == self.plan.revision {
                    self.known_millis = millis;
                }
                break;
            }
            if self.plan.revision <= sample.revision {
                (self.plan.revision, self.known_millis) = (sample.revision, sample.millis.max(self.known_millis));
            }
        }
        if upload.revision < self.plan.revision {
            self.plan.segments.push(next);
            self.plan.last_tables = catalog.with_bases(&next);
        }
    }
}

/// How many uploads precede a time. If their timestamps are out of order, this contradicts as few as possible, and
/// one that the storage confirms outweighs all others.
fn uploads_by(catalog: &Catalog, uploads: &[&Segment], millis: u64) -> usize {
    let (mut score, mut best_score, mut count) = (0_i64, 0, 0);
    let mut latest_millis = 0;
    for (position, upload) in (1..).zip(uploads) {
        let is_confirmed = upload.millis.abs_diff(catalog.stored_millis(upload)) <= FAR_MILLIS;
        let weight = if is_confirmed { uploads.len() as i64 } else { 1 };
        if millis < upload.millis {
            score -= weight;
        } else if is_confirmed || latest_millis <= upload.millis.saturating_add(FAR_MILLIS) {
            // An upload from a slow clock does not count, because it may be later than the requested time.
            latest_millis = latest_millis.max(upload.millis);
            score += weight;
        }
        if best_score < score {
            (best_score, count) = (score, position);
        }
    }
    count
}
