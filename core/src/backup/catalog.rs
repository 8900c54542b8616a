//! The contents of one timeline: its restore points, the segments that each one needs, and those that have expired.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use super::segment::Segment;

/// An unfinished upload that a snapshot has overtaken by this long is abandoned.
const ABANDONED_MILLIS: u64 = 3_600_000;
/// Age alone never removes the last fallback for a corrupt snapshot.
const SNAPSHOTS_MIN: usize = 2;
/// A day's revisions at 11,574 writes per second.
const BUMP_PER_DAY: i64 = 1_000_000_000;
const DAY_MILLIS: u64 = 86_400_000;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Retention {
    /// How far back restore points are kept.
    pub age: Option<Duration>,
    /// The maximum number of snapshots, regardless of their age.
    pub snapshots: Option<usize>,
}

/// A requested restore point.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Target {
    Latest,
    Revision(i64),
    /// The last upload by this Unix time in milliseconds.
    Time(u64),
}

/// The segments that a restore reads.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RestorePlan {
    /// A snapshot, followed by changes.
    pub segments: Vec<Segment>,
    /// The revision to restore. Only the last segment may extend beyond it.
    pub revision: i64,
}

impl RestorePlan {
    /// The last segment that is restored whole. Leases, users and roles come from it.
    #[must_use]
    pub fn last_whole(&self) -> &Segment {
        self.segments.iter().rfind(|segment| segment.revision <= self.revision).expect("the snapshot is whole")
    }
}

/// Why a target cannot be restored.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PlanError {
    NoSnapshot,
    TooOld {
        oldest: Segment,
    },
    TooNew {
        newest: i64,
    },
    /// The changes after this revision are missing.
    Gap {
        after: i64,
    },
}

/// An unbroken range of restore points: every revision from that of `first` to that of `last`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Window {
    pub first: Segment,
    pub last: Segment,
}

/// The listed objects of a timeline.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Catalog {
    /// The number and size of each part that exists, sorted.
    segments: BTreeMap<Segment, Vec<(u32, u64)>>,
}

impl Catalog {
    /// Records an object, unless it is already known.
    pub fn insert(&mut self, segment: Segment, part: u32, bytes: u64) {
        let parts = self.segments.entry(segment).or_default();
        if let Err(position) = parts.binary_search_by_key(&part, |(part, _)| *part) {
            parts.insert(position, (part, bytes));
        }
    }

    pub fn forget_before(&mut self, index: u64) {
        self.segments.retain(|segment, _| index <= segment.index);
    }

    /// The segments that have all their parts, oldest first.
    pub fn complete(&self) -> impl DoubleEndedIterator<Item = &Segment> + Clone {
        self.segments
            .iter()
            .filter(|(segment, parts)| parts.len() == segment.parts as usize)
            .map(|(segment, _)| segment)
    }

    /// The segments whose upload finished, even if they have lost a part since.
    pub fn finished(&self) -> impl DoubleEndedIterator<Item = &Segment> {
        let last_parts = self.segments.iter().filter_map(|(segment, parts)| Some((segment, parts.last()?.0)));
        last_parts.filter(|(segment, part)| *part == segment.parts).map(|(segment, _)| segment)
    }

    pub fn snapshots(&self) -> impl DoubleEndedIterator<Item = &Segment> + Clone {
        self.complete().filter(|segment| segment.is_snapshot())
    }

    /// The finished segments that have lost a part, each with the first such part.
    pub fn missing_parts(&self) -> impl Iterator<Item = (&Segment, u32)> {
        self.finished().filter_map(|segment| {
            let (missing, _) = (1..).zip(&self.segments[segment]).find(|(expected, (part, _))| expected != part)?;
            Some((segment, missing))
        })
    }

    /// The stored size of a segment.
    #[must_use]
    pub fn bytes(&self, segment: &Segment) -> u64 {
        self.segments.get(segment).into_iter().flatten().map(|(_, bytes)| bytes).sum()
    }

    /// The restore points, oldest first, with a gap between any two windows.
    #[must_use]
    pub fn windows(&self) -> Vec<Window> {
        let mut windows: Vec<Window> = Vec::new();
        for segment in self.complete() {
            let after = if segment.is_snapshot() { segment.revision - 1 } else { segment.after };
            let mut first = segment.is_snapshot().then_some(*segment);
            while let Some(joined) = windows.pop_if(|window| after <= window.last.revision) {
                first = Some(joined.first);
            }
            windows.extend(first.map(|first| Window { first, last: *segment }));
        }
        windows
    }

    /// Selects the segments for a restore. It never substitutes an older state for one that a gap makes unreachable.
    ///
    /// # Errors
    /// The target is not a restore point.
    pub fn plan(&self, target: Target) -> Result<RestorePlan, PlanError> {
        let too_old = PlanError::TooOld { oldest: *self.snapshots().next().ok_or(PlanError::NoSnapshot)? };
        let newest = self.finished().next_back().ok_or(PlanError::NoSnapshot)?;
        let (revision, index) = match target {
            Target::Latest => (newest.revision, Some(newest.index)),
            Target::Revision(revision) if newest.revision < revision => {
                return Err(PlanError::TooNew { newest: newest.revision });
            }
            Target::Revision(revision) => (revision, None),
            Target::Time(millis) => {
                // Stopping at the first later segment is safe even if a leader's clock was behind.
                let last = self.finished().take_while(|segment| segment.millis <= millis).last().ok_or(too_old)?;
                (last.revision, Some(last.index))
            }
        };
        let is_within =
            |segment: &Segment| segment.revision <= revision && index.is_none_or(|index| segment.index <= index);
        let mut last = *self.snapshots().rfind(|snapshot| is_within(snapshot)).ok_or(too_old)?;
        let mut segments = vec![last];
        for changes in self.complete().filter(|segment| !segment.is_snapshot()) {
            let is_needed = last.revision < revision || is_within(changes);
            if is_needed && last.index < changes.index && changes.after <= last.revision {
                last = *changes;
                segments.push(last);
            }
        }
        if last.revision < revision || index.is_some_and(|index| last.index < index) {
            return Err(PlanError::Gap { after: last.revision });
        }
        Ok(RestorePlan { segments, revision })
    }

    /// The objects that no retained restore point needs. Delete all of the first list before any of the second: it has
    /// the last part of each segment, without which the other parts count as an unfinished upload, not as damage.
    #[must_use]
    pub fn expired(&self, retention: Retention, now_millis: u64) -> [Vec<String>; 2] {
        let snapshots: Vec<&Segment> = self.snapshots().rev().collect();
        let Some(newest) = snapshots.first() else { return Default::default() };
        let is_old = |snapshot: &&Segment| {
            retention.age.is_some_and(|age| age <= Duration::from_millis(now_millis.saturating_sub(snapshot.millis)))
        };
        // The first snapshot beyond the age limit stays, as the base of the oldest restore points within it.
        let by_age = snapshots.iter().position(is_old).map_or(usize::MAX, |base| SNAPSHOTS_MIN.max(base + 1));
        let oldest = snapshots[by_age.min(retention.snapshots.unwrap_or(usize::MAX)).clamp(1, snapshots.len()) - 1];
        let mut names: [Vec<String>; 2] = Default::default();
        for (segment, parts) in self.segments.range(..*newest) {
            let is_unfinished = parts.last().is_some_and(|(part, _)| *part < segment.parts);
            if segment < oldest || is_unfinished && ABANDONED_MILLIS < newest.millis.saturating_sub(segment.millis) {
                for (part, _) in parts {
                    names[usize::from(*part < segment.parts)].push(segment.name(*part));
                }
            }
        }
        names
    }
}

/// A revision that no client of any timeline has seen. A cluster may have kept running after its last upload, so the
/// margin grows with that upload's age. It grows in whole days, so that members that are restored one after another
/// compute the same revision.
pub fn unused_revision<'a>(timelines: impl Iterator<Item = &'a Catalog>, now_millis: u64) -> i64 {
    let bound = |last: &Segment| {
        let days = (now_millis.saturating_sub(last.millis) / DAY_MILLIS).cast_signed();
        last.revision.saturating_add(BUMP_PER_DAY.saturating_mul(days + 1))
    };
    timelines.filter_map(|catalog| catalog.segments.keys().next_back()).map(bound).max().unwrap_or(BUMP_PER_DAY)
}
