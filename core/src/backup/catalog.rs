//! The contents of one timeline: its restore points, the segments that each one needs, and its damage.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;

use super::segment::Segment;
use crate::mutants::mutated;

/// Less than the header of any object.
const OBJECT_BYTES_MIN: u64 = 200;
/// A day's revisions at 11,574 writes per second.
const BUMP_PER_DAY: i64 = 1_000_000_000;
const DAY_MILLIS: u64 = 86_400_000;

/// A requested restore point.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Target {
    Latest,
    Revision(i64),
    /// The state that this segment ends with.
    Upload(Segment),
}

/// The segments that a restore reads.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RestorePlan {
    /// A snapshot, followed by changes.
    pub segments: Vec<Segment>,
    /// The revision to restore. Only the last segment may extend beyond it.
    pub revision: i64,
    /// The bases of the last segment that is restored whole, followed by that segment.
    pub tables: Vec<Segment>,
    /// The same for the last segment.
    pub last_tables: Vec<Segment>,
}

impl RestorePlan {
    /// The last segment that is restored whole. Leases, users and roles come from it.
    #[must_use]
    pub fn last_whole(&self) -> &Segment {
        self.tables.last().expect("the snapshot is whole")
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

/// A listed object.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Part {
    pub segment: Segment,
    pub number: u32,
    pub bytes: u64,
    /// The modification time, by the storage's clock.
    pub stored_millis: u64,
}

/// Why a finished segment cannot be restored.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Damage {
    MissingPart(u32),
    TruncatedPart(u32),
    /// A reader has reported it.
    Corrupt,
    /// Its base is missing or damaged.
    NoBase,
}

#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct Entry {
    /// The number and size of each part that exists, sorted.
    parts: Vec<(u32, u64)>,
    stored_millis: u64,
    is_corrupt: bool,
    damage: Option<Damage>,
}

/// The listed objects of a timeline.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Catalog {
    segments: BTreeMap<Segment, Entry>,
}

impl Catalog {
    /// Records the objects that are not yet known.
    pub fn extend(&mut self, parts: impl IntoIterator<Item = Part>) {
        for Part { segment, number, bytes, stored_millis } in parts {
            let entry = self.segments.entry(segment).or_default();
            if let Err(position) = entry.parts.binary_search_by_key(&number, |(number, _)| *number) {
                entry.parts.insert(position, (number, bytes));
                entry.stored_millis = entry.stored_millis.max(stored_millis);
            }
        }
        self.find_damage();
    }

    /// Excludes the segments with these nonces from all restore points.
    pub fn mark_corrupt(&mut self, nonces: &[u64]) {
        self.segments.iter_mut().for_each(|(segment, entry)| entry.is_corrupt |= nonces.contains(&segment.nonce));
        self.find_damage();
    }

    pub fn forget_before(&mut self, index: u64) {
        self.segments.retain(|segment, _| index <= segment.index);
        self.find_damage();
    }

    fn find_damage(&mut self) {
        let mut intact = BTreeSet::new();
        for (segment, entry) in &mut self.segments {
            let check_part = |number: u32| match entry.parts.get(number as usize - 1) {
                Some((found, bytes)) if *found == number => {
                    if mutated!(EmptyBackupObjectTrusted) {
                        return None;
                    }
                    (*bytes < OBJECT_BYTES_MIN).then_some(Damage::TruncatedPart(number))
                }
                _ => Some(Damage::MissingPart(number)),
            };
            entry.damage = (1..=segment.parts)
                .find_map(check_part)
                .or_else(|| entry.is_corrupt.then_some(Damage::Corrupt))
                .or_else(|| segment.base.filter(|base| !intact.contains(base)).map(|_| Damage::NoBase));
            intact.extend(entry.damage.is_none().then_some(segment.nonce));
        }
    }

    /// All segments, including unfinished uploads, oldest first.
    pub fn segments(&self) -> impl DoubleEndedIterator<Item = &Segment> {
        self.segments.keys()
    }

    /// The numbers of a segment's parts that exist.
    pub fn parts(&self, segment: &Segment) -> impl DoubleEndedIterator<Item = u32> {
        self.segments.get(segment).into_iter().flat_map(|entry| &entry.parts).map(|(number, _)| *number)
    }

    /// The segments that can be restored as far as a listing shows, oldest first.
    pub fn complete(&self) -> impl DoubleEndedIterator<Item = &Segment> + Clone {
        self.segments.iter().filter(|(_, entry)| entry.damage.is_none()).map(|(segment, _)| segment)
    }

    #[must_use]
    pub fn is_complete(&self, segment: &Segment) -> bool {
        self.segments.get(segment).is_some_and(|entry| entry.damage.is_none())
    }

    /// The segments whose upload finished, even if they were damaged since.
    pub fn finished(&self) -> impl DoubleEndedIterator<Item = &Segment> {
        self.segments().filter(|segment| self.is_finished(segment))
    }

    #[must_use]
    pub fn is_finished(&self, segment: &Segment) -> bool {
        self.parts(segment).next_back() == Some(segment.parts)
    }

    pub fn snapshots(&self) -> impl DoubleEndedIterator<Item = &Segment> + Clone {
        self.complete().filter(|segment| segment.is_snapshot())
    }

    /// The finished segments that cannot be restored. Changes before the first snapshot are left over from expiry.
    pub fn damaged(&self) -> impl Iterator<Item = (&Segment, Damage)> {
        let retained = self.finished().skip_while(|segment| !segment.is_snapshot());
        retained.filter_map(|segment| Some((segment, self.segments[segment].damage?)))
    }

    /// The stored size of a segment.
    #[must_use]
    pub fn bytes(&self, segment: &Segment) -> u64 {
        self.segments.get(segment).into_iter().flat_map(|entry| &entry.parts).map(|(_, bytes)| bytes).sum()
    }

    /// When a segment was written, by the storage's clock. Copying an archive changes it.
    #[must_use]
    pub fn stored_millis(&self, segment: &Segment) -> u64 {
        self.segments.get(segment).map_or(0, |entry| entry.stored_millis)
    }

    /// The time of the last upload. Of the uploader's and the storage's clock, the earlier one counts, so that neither
    /// a fast clock nor a copy makes a timeline look recent.
    #[must_use]
    pub fn last_upload_millis(&self) -> Option<u64> {
        let index = self.finished().next_back()?.index;
        let newest = self.finished().rev().take_while(|segment| segment.index == index);
        newest.map(|segment| segment.millis.min(self.stored_millis(segment))).max()
    }

    /// The segment that the next changes follow, if the store has its history from `swept` on. Earlier changes take
    /// precedence over a later snapshot, so that the revisions between the two become restore points too.
    #[must_use]
    pub fn resume_point(&self, swept: i64) -> Option<&Segment> {
        let last_changes = self.complete().rfind(|segment| !segment.is_snapshot());
        let is_uncompacted = |segment: &&Segment| swept <= segment.revision;
        last_changes.filter(is_uncompacted).or_else(|| self.complete().find(is_uncompacted))
    }

    /// The bases of a complete segment, oldest first, followed by that segment.
    #[must_use]
    pub fn with_bases(&self, segment: &Segment) -> Vec<Segment> {
        let mut earlier = self.segments.range(..*segment).map(|(segment, _)| *segment);
        let base_of = |segment: &Segment| segment.base.and_then(|base| earlier.rfind(|other| other.nonce == base));
        let mut chain: Vec<Segment> = core::iter::successors(Some(*segment), base_of).collect();
        chain.reverse();
        chain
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
            Target::Upload(last) => (last.revision, Some(last.index)),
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
        let whole = segments.iter().rfind(|segment| segment.revision <= revision).expect("the snapshot is whole");
        Ok(RestorePlan { tables: self.with_bases(whole), last_tables: self.with_bases(&last), segments, revision })
    }
}

/// A revision that no client of any timeline has seen. A cluster may have kept running after its last upload, so the
/// margin grows with that upload's age. It grows in whole days, so that members that are restored one after another
/// compute the same revision.
pub fn unused_revision<'a>(timelines: impl Iterator<Item = &'a Catalog>, now_millis: u64) -> i64 {
    let bound = |catalog: &Catalog| {
        let last = catalog.segments().next_back()?;
        let days =
            (now_millis.saturating_sub(catalog.last_upload_millis().unwrap_or(last.millis)) / DAY_MILLIS).cast_signed();
        Some(last.revision.saturating_add(BUMP_PER_DAY.saturating_mul(days + 1)))
    };
    timelines.filter_map(bound).max().unwrap_or(BUMP_PER_DAY)
}
