//! The uploader's state machine, for one term of leadership.
//!
//! The backlog is the store's own history, so nothing accumulates while the bucket is unreachable. Work runs in two
//! lanes with one action each, so that a long snapshot does not delay the changes.

use core::time::Duration;

use super::catalog::{Catalog, Retention, Target};
use super::segment::Segment;

/// How often the archive is listed, which detects lost objects.
const LIST_INTERVAL: Duration = Duration::from_mins(1);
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
    /// Delete what [`Catalog::expired`] returns.
    Expire,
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

    fn succeed(&mut self) {
        self.finish();
        *self = Self::default();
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
    needs_expiry: bool,
    /// Runs `List` and `UploadChanges`.
    changes: Lane,
    /// Runs `UploadSnapshot` and `Expire`.
    snapshots: Lane,
}

impl Scheduler {
    #[must_use]
    pub fn new(policy: BackupPolicy) -> Self {
        Self {
            policy,
            catalog: Catalog::default(),
            restorable: None,
            is_chain_long: false,
            listed_at: None,
            changes_at: Duration::ZERO,
            needs_expiry: true,
            changes: Lane::default(),
            snapshots: Lane::default(),
        }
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
            Action::UploadSnapshot
        } else {
            core::mem::take(&mut self.needs_expiry).then_some(Action::Expire)?
        };
        self.snapshots.running = Some(sample);
        Some(action)
    }

    fn poll_changes(&mut self, sample: Sample) -> Option<Action> {
        // A listing that overlaps the end of a snapshot could miss it.
        let is_stale = |listed_at| listed_at + LIST_INTERVAL <= sample.now && self.snapshots.running.is_none();
        if self.listed_at.is_none_or(is_stale) {
            self.listed_at = None;
            return Some(Action::List);
        }
        let after =
            self.pending_after(sample).filter(|after| self.changes_at <= sample.now || *after < sample.compacted)?;
        assert!(sample.swept <= after, "the changes would have a gap");
        self.changes_at = sample.now.saturating_add(self.policy.interval);
        Some(Action::UploadChanges { after })
    }

    fn is_snapshot_due(&self, sample: Sample) -> bool {
        // Running changes may have been read before the compaction.
        let has_gap = self.changes.running.is_none() && self.resume_point(sample).is_none();
        let is_old = |last: &Segment| {
            self.policy.snapshot_interval <= Duration::from_millis(sample.wall_millis.abs_diff(last.millis))
        };
        has_gap || self.restorable.is_none() || self.is_chain_long || self.last_snapshot().is_none_or(is_old)
    }

    /// The segment that the next changes follow. Earlier changes take precedence over a later snapshot, so that the
    /// revisions between the two become restore points too.
    fn resume_point(&self, sample: Sample) -> Option<&Segment> {
        let mut uncompacted = self.catalog.complete().skip_while(|segment| segment.revision < sample.swept);
        let last_changes = self.catalog.complete().rfind(|segment| !segment.is_snapshot());
        last_changes.filter(|changes| sample.swept <= changes.revision).or_else(|| uncompacted.next())
    }

    /// The revision after which changes can and should be uploaded.
    #[must_use]
    pub fn pending_after(&self, sample: Sample) -> Option<i64> {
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

    pub fn on_listed(&mut self, now: Duration, catalog: Catalog) {
        assert!(self.listed_at.is_none(), "the catalog was trusted during a listing");
        self.changes.finish();
        self.catalog = catalog;
        self.listed_at = Some(now);
        self.on_catalog_changed();
    }

    /// `sizes` has the stored size of each part.
    pub fn on_uploaded(&mut self, segment: Segment, sizes: &[u64]) {
        (1..).zip(sizes).for_each(|(part, bytes)| self.catalog.insert(segment, part, *bytes));
        if segment.is_snapshot() {
            self.snapshots.succeed();
            self.needs_expiry = true;
        } else {
            self.changes.succeed();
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
        (self.listed_at, self.changes_at) = (None, now);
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

    #[must_use]
    pub fn last_snapshot(&self) -> Option<&Segment> {
        self.catalog.snapshots().next_back()
    }
}
