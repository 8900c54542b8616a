//! Decides which objects of a timeline have expired.
//!
//! Invariant: an age counts only if both the uploaders' and the storage's timestamps show it. The clock of the member
//! that deletes plays no part.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::catalog::Catalog;
use super::segment::Segment;
use crate::mutants::mutated;

/// An unfinished upload that a snapshot has overtaken by this long is abandoned.
const ABANDONED_MILLIS: i128 = 3_600_000;
/// Snapshots that are this much further apart than two intervals suggest a clock jump.
const JUMP_MILLIS: i128 = 3_600_000;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Retention {
    /// How far back restore points are kept.
    pub age: Option<Duration>,
    /// The maximum number of snapshots, regardless of their age.
    pub snapshots: Option<usize>,
}

/// The milliseconds between two segments by each of the two clocks.
fn steps(catalog: &Catalog, earlier: &Segment, later: &Segment) -> [i128; 2] {
    let by_uploaders = i128::from(later.millis) - i128::from(earlier.millis);
    let by_storage = i128::from(catalog.stored_millis(later)) - i128::from(catalog.stored_millis(earlier));
    if mutated!(ExpiryByUploaderClock) {
        return [by_uploaders; 2];
    }
    if mutated!(ExpiryByStorageClock) {
        return [by_storage; 2];
    }
    [by_uploaders, by_storage]
}

/// The milliseconds between two segments that both clocks confirm.
fn elapsed(catalog: &Catalog, earlier: &Segment, later: &Segment) -> i128 {
    let [by_uploaders, by_storage] = steps(catalog, earlier, later);
    by_uploaders.min(by_storage)
}

/// The age of a snapshot by one clock. With a local directory or a shared NTP source, both clocks jump, though not
/// always in the same step. So each age must tolerate a jump by itself.
#[derive(Clone, Copy, Default)]
struct Age {
    sum: i128,
    longest_step: i128,
}

impl Age {
    /// A running leader keeps the interval by its monotonic clock, so anything more is a jump or an outage.
    fn add(&mut self, step: i128, interval: Duration) {
        if mutated!(ExpiryByUploaderClock) {
            self.sum += step;
            return;
        }
        if mutated!(ExpiryByStorageClock) {
            self.sum += step;
            return;
        }
        let interval = interval.as_millis().cast_signed();
        let step = if step <= 2 * interval + JUMP_MILLIS { step.min(interval) } else { 0 };
        self.sum += step;
        self.longest_step = self.longest_step.max(step);
    }

    /// A restart or a request causes a snapshot before the interval ends, and a jump can hide that.
    const fn millis(self) -> i128 {
        self.sum - self.longest_step
    }
}

impl Retention {
    /// The first snapshot beyond the age limit stays, as the base of the oldest restore points within it. Age alone
    /// never removes the second newest, which is the fallback for a corrupt one.
    fn oldest_snapshot(self, catalog: &Catalog, snapshot_interval: Duration) -> Option<&Segment> {
        let snapshots: Vec<&Segment> =
            catalog.snapshots().rev().take(self.snapshots.unwrap_or(usize::MAX).max(1)).collect();
        let mut ages = [Age::default(); 2];
        for pair in snapshots.windows(2) {
            for (age, step) in ages.iter_mut().zip(steps(catalog, pair[1], pair[0])) {
                age.add(step, snapshot_interval);
            }
            if self.age.is_some_and(|limit| ages.iter().all(|age| limit.as_millis().cast_signed() <= age.millis())) {
                return Some(pair[1]);
            }
        }
        snapshots.last().copied()
    }

    /// The objects to delete, oldest first. Of a finished segment, that is only the last part. A second listing then
    /// shows the others as an unfinished upload, so a refused delete leaves no damaged segment behind.
    #[must_use]
    pub fn expired(self, catalog: &Catalog, snapshot_interval: Duration) -> Vec<String> {
        let oldest = self.oldest_snapshot(catalog, snapshot_interval);
        let Some((oldest, newest)) = oldest.zip(catalog.snapshots().next_back()) else { return Vec::new() };
        let mut bases = BTreeSet::new();
        let mut names = Vec::new();
        for segment in catalog.segments().rev() {
            // The changes of an idle cluster sort before the snapshots of their index, even if they are more recent.
            let is_recent =
                !segment.is_snapshot() && segment.index == oldest.index && elapsed(catalog, segment, oldest) <= 0;
            let is_expired = segment < oldest && !is_recent && !bases.contains(&segment.nonce);
            if !catalog.is_finished(segment) {
                if is_expired || segment < newest && ABANDONED_MILLIS < elapsed(catalog, segment, newest) {
                    names.extend(catalog.parts(segment).map(|part| segment.name(part)));
                }
            } else if is_expired {
                names.push(segment.name(segment.parts));
            } else {
                bases.extend(segment.base);
            }
        }
        names.reverse();
        names
    }
}
