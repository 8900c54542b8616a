//! The uploader's state machine, for one term of leadership.
//!
//! The backlog is the store's own history, so nothing accumulates while the bucket is unreachable. Work runs in two
//! lanes with one action each, so that a long snapshot does not delay the changes.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

use super::catalog::{Catalog, Part, Target};
use super::retention::Retention;
use super::segment::Segment;
use super::status::{Problem, Problems, Requests};

/// How often the archive is listed, which detects lost objects.
const LIST_INTERVAL: Duration = Duration::from_mins(1);
/// How often an idle cluster uploads empty changes, which show that the archive is current.
pub const IDLE_INTERVAL: Duration = Duration::from_mins(1);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const LIST_RETRY_DELAY_MAX: Duration = Duration::from_secs(8);
/// Each attempt reads the whole store.
const SNAPSHOT_RETRY_DELAY_MAX: Duration = Duration::from_mins(10);
/// After this long, changes stop waiting for the snapshot that they follow. Otherwise a snapshot that outlasts the
/// compaction interval would always be followed by another gap.
const SNAPSHOT_HEAD_START: Duration = Duration::from_secs(30);
/// Changes of at least this size, and twice that of their snapshot, trigger the next snapshot. That bounds the time of
/// a restore.
const CHANGES_BYTES_MIN: u64 = 256 << 20;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BackupPolicy {
    /// The time between two uploads of changes.
    pub interval: Duration,
    pub snapshot_interval: Duration,
    pub retention: Retention,
}

/// The store and the clocks at one moment.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Sample {
    /// Monotonic.
    pub now: Duration,
    pub wall_millis: u64,
    pub index: u64,
    pub revision: i64,
    /// The last applied compaction.
    pub compacted: i64,
    /// The last compaction that has started to remove rows.
    pub swept: i64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Action {
    /// Claim the timeline, and list it from its second newest snapshot.
    List,
    UploadChanges {
        after: i64,
    },
    UploadSnapshot,
    /// Delete what [`Retention::expired`] returns.
    Expire,
}

/// The result of [`Action::List`].
#[derive(Clone, Debug, Default)]
pub struct Listing {
    pub catalog: Catalog,
    /// The time by the storage's clock, if known.
    pub storage_millis: Option<u64>,
    /// When a verification last found new damage, by that clock.
    pub failed_millis: Option<u64>,
}

/// The reasons for a snapshot that only one started afterwards satisfies, as counters.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct Demand {
    requests: u64,
    repairs: u64,
}

#[derive(Clone, Copy, Debug)]
struct Flush {
    request: u64,
    index: u64,
    needs_listing: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Lane {
    /// The sample with which the running action started.
    running: Option<Sample>,
    retry_at: Duration,
    /// Zero after a success.
    retry_delay: Duration,
}

impl Lane {
    fn is_ready(&self, now: Duration) -> bool {
        self.running.is_none() && self.retry_at <= now
    }

    fn finish(&mut self) {
        assert!(self.running.take().is_some(), "a result was reported for an action that is not running");
    }

    /// Returns when the action started.
    fn succeed(&mut self) -> Duration {
        core::mem::take(self).running.expect("a result was reported for an action that is not running").now
    }

    /// Whether the last three actions have failed.
    fn keeps_failing(&self) -> bool {
        4 * RETRY_DELAY_MIN <= self.retry_delay
    }

    fn back_off(&mut self, now: Duration, delay_max: Duration) {
        self.finish();
        let retry_delay = (self.retry_delay * 2).clamp(RETRY_DELAY_MIN, delay_max);
        *self = Self { running: None, retry_at: now + retry_delay, retry_delay };
    }
}

#[derive(Clone, Debug)]
pub struct Scheduler {
    policy: BackupPolicy,
    catalog: Catalog,
    /// The last segment, if it can be restored.
    restorable: Option<Segment>,
    /// Whether the changes have outgrown their snapshot.
    is_chain_long: bool,
    /// When the catalog was listed. `None` while it cannot be trusted.
    listed_at: Option<Duration>,
    changes_at: Duration,
    idle_upload_at: Duration,
    /// When the next periodic snapshot is due. Monotonic, so that a wrong clock causes none: with a limit on their
    /// number, each one displaces restore points.
    snapshot_at: Option<Duration>,
    needs_expiry: bool,
    /// A snapshot that finished after the last listing started, which may have missed it.
    unlisted: Vec<Part>,
    /// Identifies the damage in the last listing.
    known_damage: BTreeSet<u64>,
    demand: Demand,
    /// The demand when the running snapshot started, and when the last successful one did.
    started_demand: Demand,
    met_demand: Demand,
    flush: Option<Flush>,
    served_flushes: u64,
    /// Runs `List` and `UploadChanges`.
    changes: Lane,
    /// Runs `UploadSnapshot` and `Expire`.
    snapshots: Lane,
}

impl Scheduler {
    /// `served` has the requests of earlier terms.
    #[must_use]
    pub fn new(policy: BackupPolicy, served: Requests) -> Self {
        let demand = Demand { requests: served.snapshots, repairs: 0 };
        Self {
            policy,
            catalog: Catalog::default(),
            restorable: None,
            is_chain_long: false,
            listed_at: None,
            changes_at: Duration::ZERO,
            idle_upload_at: IDLE_INTERVAL,
            snapshot_at: None,
            needs_expiry: true,
            unlisted: Vec::new(),
            known_damage: BTreeSet::new(),
            demand,
            started_demand: demand,
            met_demand: demand,
            flush: None,
            served_flushes: served.flushes,
            changes: Lane::default(),
            snapshots: Lane::default(),
        }
    }

    /// Accepts new requests, and returns those that have been served.
    pub fn serve(&mut self, requested: Requests, sample: Sample) -> Requests {
        if core::mem::replace(&mut self.demand.requests, requested.snapshots) < requested.snapshots {
            self.snapshots.retry_at = sample.now;
        }
        let is_intact = self.listed_at.and(self.restorable).is_some() && self.demand.repairs == self.met_demand.repairs;
        let stored = self.resume_point(sample).filter(|_| is_intact).map(|last| last.index);
        if let Some(flush) = self.flush.take_if(|flush| !flush.needs_listing && Some(flush.index) <= stored) {
            self.served_flushes = flush.request;
        }
        if self.flush.is_none() && self.served_flushes < requested.flushes {
            self.flush = Some(Flush { request: requested.flushes, index: sample.index, needs_listing: true });
            (self.changes_at, self.changes.retry_at, self.snapshots.retry_at) = (sample.now, sample.now, sample.now);
        }
        Requests { flushes: self.served_flushes, snapshots: self.met_demand.requests }
    }

    /// Starts the next action, if one is due. The caller reports its result with one of the `on_` methods.
    pub fn poll(&mut self, sample: Sample) -> Option<Action> {
        if self.changes.is_ready(sample.now)
            && let Some(action) = self.poll_changes(sample)
        {
            self.changes.running = Some(sample);
            return Some(action);
        }
        if self.listed_at.is_none() || !self.snapshots.is_ready(sample.now) {
            return None;
        }
        let action = if self.is_snapshot_due(sample) {
            self.started_demand = self.demand;
            Action::UploadSnapshot
        } else {
            core::mem::take(&mut self.needs_expiry).then_some(Action::Expire)?
        };
        self.snapshots.running = Some(sample);
        Some(action)
    }

    fn poll_changes(&mut self, sample: Sample) -> Option<Action> {
        // A listing that overlaps the end of a snapshot could miss some of its parts.
        let is_stale = |listed_at| listed_at + LIST_INTERVAL <= sample.now && self.snapshots.running.is_none();
        let is_requested = self.flush.as_mut().is_some_and(|flush| core::mem::take(&mut flush.needs_listing));
        if is_requested || self.listed_at.is_none_or(is_stale) {
            self.unlisted.clear();
            self.listed_at = None;
            return Some(Action::List);
        }
        let idle = self.resume_point(sample).filter(|_| self.restorable.is_some() && self.idle_upload_at <= sample.now);
        let after = self
            .pending_after(sample)
            .or_else(|| idle.map(|last| last.revision))
            .filter(|after| self.changes_at <= sample.now || *after < sample.compacted)?;
        assert!(sample.swept <= after, "the changes would have a gap");
        self.changes_at = sample.now.saturating_add(self.policy.interval);
        Some(Action::UploadChanges { after })
    }

    fn is_snapshot_due(&self, sample: Sample) -> bool {
        // Running changes may have been read before the compaction.
        let has_gap = self.changes.running.is_none() && self.resume_point(sample).is_none();
        let is_old = self.snapshot_at.is_none_or(|due| due <= sample.now);
        let is_wanted = self.demand != self.met_demand || !self.snapshots.retry_delay.is_zero();
        has_gap || self.restorable.is_none() || self.is_chain_long || is_old || is_wanted
    }

    fn resume_point(&self, sample: Sample) -> Option<&Segment> {
        self.catalog.resume_point(sample.swept)
    }

    /// The revision after which changes can and should be uploaded.
    fn pending_after(&self, sample: Sample) -> Option<i64> {
        let slow_snapshot = self.snapshots.running.filter(|start| start.now + SNAPSHOT_HEAD_START <= sample.now);
        let (index, revision) = match self.resume_point(sample) {
            Some(last) if self.restorable.is_some() || slow_snapshot.is_some() => (last.index, last.revision),
            _ => slow_snapshot.map(|start| (start.index, start.revision))?,
        };
        (index < sample.index && sample.swept <= revision).then_some(revision)
    }

    /// Whether a compaction should briefly keep its rows, because they are about to be uploaded.
    #[must_use]
    pub fn delays_compaction(&self, sample: Sample) -> bool {
        self.changes.retry_delay.is_zero() && self.pending_after(sample).is_some_and(|after| after < sample.compacted)
    }

    /// Returns whether the listing shows new damage. A snapshot then follows.
    pub fn on_listed(&mut self, sample: Sample, mut listing: Listing) -> bool {
        assert!(self.listed_at.is_none(), "the catalog was trusted during a listing");
        self.changes.finish();
        listing.catalog.extend(self.unlisted.drain(..));
        let damage = self.find_damage(&listing);
        let is_damaged = !damage.is_subset(&self.known_damage);
        self.demand.repairs += u64::from(is_damaged);
        (self.catalog, self.known_damage, self.listed_at) = (listing.catalog, damage, Some(sample.now));
        if let (None, Some(last)) = (self.snapshot_at, self.last_snapshot()) {
            let by_storage = listing.storage_millis.map(|millis| millis.abs_diff(self.catalog.stored_millis(last)));
            let age =
                Duration::from_millis(sample.wall_millis.abs_diff(last.millis).min(by_storage.unwrap_or(u64::MAX)));
            self.snapshot_at = Some(sample.now.saturating_add(self.policy.snapshot_interval.saturating_sub(age)));
        }
        self.on_catalog_changed();
        is_damaged
    }

    /// Returns a number for each lost or damaged segment, and each failed verification, since the last snapshot.
    fn find_damage(&self, Listing { catalog, failed_millis, .. }: &Listing) -> BTreeSet<u64> {
        let snapshot = catalog.snapshots().next_back();
        let known_snapshot = self.last_snapshot();
        let needed = self.catalog.complete().filter(|segment| known_snapshot.is_some_and(|known| known <= *segment));
        let lost = needed.filter(|segment| !catalog.is_complete(segment));
        let segments = lost.chain(catalog.damaged().map(|(segment, _)| segment));
        let failure = failed_millis.filter(|failed| snapshot.is_none_or(|last| catalog.stored_millis(last) <= *failed));
        // Expiry keeps a second snapshot, unless their number is limited to one.
        let lacks_fallback = self.policy.retention.snapshots != Some(1) && catalog.snapshots().count() == 1;
        let fallback = self.catalog.snapshots().nth_back(1).filter(|_| lacks_fallback);
        segments
            .filter(|segment| snapshot < Some(segment))
            .chain(fallback)
            .map(|segment| segment.nonce)
            .chain(failure)
            .collect()
    }

    /// `sizes` has the stored size of each part.
    pub fn on_uploaded(&mut self, segment: Segment, sizes: &[u64]) {
        let parts =
            (1..).zip(sizes).map(|(number, &bytes)| Part { segment, number, bytes, stored_millis: segment.millis });
        self.catalog.extend(parts.clone());
        if segment.is_snapshot() {
            self.unlisted = parts.collect();
            self.snapshot_at = Some(self.snapshots.succeed().saturating_add(self.policy.snapshot_interval));
            (self.met_demand, self.needs_expiry) = (self.started_demand, true);
        } else {
            self.idle_upload_at = self.changes.succeed() + IDLE_INTERVAL;
        }
        self.on_catalog_changed();
    }

    pub fn on_expired(&mut self) {
        self.snapshots.finish();
    }

    pub fn on_failed(&mut self, now: Duration, action: Action) {
        match action {
            // Retried after the next snapshot. A bucket that forbids deletes must not stop the uploads.
            Action::Expire => return self.on_expired(),
            Action::List | Action::UploadChanges { .. } => self.changes.back_off(now, LIST_RETRY_DELAY_MAX),
            Action::UploadSnapshot => self.snapshots.back_off(now, SNAPSHOT_RETRY_DELAY_MAX),
        }
        // The upload may have succeeded, and a listing is a cheaper probe than another upload.
        (self.listed_at, self.changes_at, self.idle_upload_at) = (None, now, now);
    }

    fn on_catalog_changed(&mut self) {
        let segments = self.catalog.plan(Target::Latest).map(|plan| plan.segments).unwrap_or_default();
        let mut sizes = segments.iter().map(|segment| self.catalog.bytes(segment));
        self.is_chain_long = sizes.next().is_some_and(|snapshot| CHANGES_BYTES_MIN.max(2 * snapshot) <= sizes.sum());
        self.restorable = segments.last().copied();
    }

    /// The latest restore point, and the time up to which it includes all writes. `None` while that is unknown.
    #[must_use]
    pub fn coverage(&self, sample: Sample) -> Option<(i64, u64)> {
        let last = self.listed_at.and(self.restorable)?;
        Some((last.revision, if sample.index <= last.index { sample.wall_millis } else { last.millis }))
    }

    /// Whether the archive is known to lack the latest state, because it has no snapshot or a gap.
    #[must_use]
    pub const fn is_unrestorable(&self) -> bool {
        self.listed_at.is_some() && self.restorable.is_none()
    }

    pub fn report(&self, problems: &mut Problems) {
        problems.set(Problem::UploadsFail, self.changes.keeps_failing());
        problems.set(Problem::SnapshotsFail, self.snapshots.keeps_failing());
        problems.set(Problem::Damaged, self.demand.repairs != self.met_demand.repairs);
    }

    #[must_use]
    pub fn last_snapshot(&self) -> Option<&Segment> {
        self.catalog.snapshots().next_back()
    }
}
