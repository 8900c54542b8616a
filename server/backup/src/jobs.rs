//! Executes the scheduler's actions against the store and the archive.

use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::backup::catalog::{Catalog, Target};
use detcd_core::backup::clock::Reading;
use detcd_core::backup::ownership::LocalHistory;
use detcd_core::backup::record::{self, Format, Record, Records};
use detcd_core::backup::schedule::{Action, BackupPolicy, Listing};
use detcd_core::backup::segment::{Segment, SegmentKind};
use detcd_core::backup::status::Timeline;
use detcd_core::backup::times::{RevisionTime, SAMPLES_MAX};
use detcd_core::ids::Term;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::disk::Disk;
use detcd_io::handle::DriverHandle;
use detcd_io::revision_times;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use tokio::time::{sleep, timeout};

use crate::archive::{Archive, is_encrypted, object_name};
use crate::capture::{Capture, fingerprint};
use crate::error::BackupError;
use crate::fence::Fence;
use crate::format::{self, Timing};
use crate::spool::Spool;
use crate::survey::{Survey, lock};
use crate::tables::Outline;

const DRIVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The delays before the retries of a part. One failed request must not discard a large snapshot.
const PART_RETRY_DELAYS: [Duration; 3] = [Duration::from_millis(100), Duration::from_secs(1), Duration::from_secs(4)];

/// Tables are stored whole if their outline is smaller than this fraction of a part.
const OUTLINES_PER_PART: usize = 1024;

pub(crate) enum Completion {
    Listed {
        listing: Listing,
        verified_millis: u64,
        has_failed_verification: bool,
        has_left_writes_behind: bool,
    },
    /// The timeline holds another history, or another cluster has claimed it.
    Diverged {
        /// The segment up to which it can be restored.
        last: Option<Segment>,
        /// Its newest segment, if that has entries which this member lacks.
        lacking: Option<Segment>,
    },
    Uploaded(Segment, Vec<u64>),
    Expired,
}

/// What a member that stops knows of its last changes.
pub(crate) enum Rest {
    Stored,
    /// Another leader has uploaded later revisions. Only in the same cluster do they include this member's.
    Overtaken,
}

/// What the actions of one term pass on to each other.
#[derive(Default)]
pub(crate) struct Progress {
    format: Option<Format>,
    is_known_plaintext: bool,
    needs_probe: bool,
    /// The last upload, and when the request for its last part was sent and answered.
    last_upload: Option<(Segment, Duration, Duration)>,
    /// The segment to which the next changes are relative.
    base: Option<(Segment, Outline)>,
    /// Counts the snapshots that have started. No changes are relative to a segment from before one.
    snapshots: u64,
}

/// One leader's access to one timeline.
pub(crate) struct Jobs<'a, B, D> {
    pub(crate) archive: &'a Archive,
    pub(crate) store: &'a Store<B>,
    pub(crate) driver: &'a DriverHandle,
    pub(crate) disk: &'a D,
    pub(crate) paths: &'a MemberPaths,
    pub(crate) survey: &'a Survey,
    pub(crate) part_bytes: usize,
    pub(crate) policy: BackupPolicy,
    pub(crate) timeline: Timeline,
    pub(crate) fence: Fence<'a>,
    pub(crate) progress: Mutex<Progress>,
}

impl<B: Backend, D: Disk> Jobs<'_, B, D> {
    pub(crate) async fn execute(&self, action: Action, nonce: u64) -> (Action, Result<Completion, BackupError>) {
        let result = async {
            let after = match action {
                Action::List => return self.list(self.confirm_leadership(), nonce).await,
                Action::Expire => return self.expire().await,
                Action::UploadChanges { after } => Some(after),
                Action::UploadSnapshot => None,
            };
            self.flush().await?;
            self.upload(after, nonce).await
        };
        (action, result.await)
    }

    /// Uploads what the archive lacks, after the driver has stopped. Without ReadIndex, a successor cannot be told from
    /// another history, and both fence this member.
    pub(crate) async fn upload_rest(&self, nonce: u64) -> Result<Rest, BackupError> {
        let stopped = async { Ok((self.store.applied().index.0, self.store.current())) };
        let catalog = match self.list(stopped, nonce).await? {
            Completion::Listed { listing, .. } => listing.catalog,
            Completion::Diverged { last: Some(last), .. } if self.store.applied().index.0 <= last.index => {
                return self.compare(&last).await;
            }
            _ => return Err(BackupError::ClaimLost),
        };
        let last = catalog.resume_point(self.store.swept()).filter(|_| catalog.plan(Target::Latest).is_ok());
        if last.is_none_or(|last| last.index < self.store.applied().index.0)
            && let Completion::Uploaded(segment, _) = self.upload(last.map(|last| last.revision), nonce).await?
            && self.lacks_last_commit(segment.index)
        {
            return Err(BackupError::Uncommitted(segment.revision));
        }
        Ok(Rest::Stored)
    }

    /// Whether the driver has stopped without committing all that it applied after `index`.
    fn lacks_last_commit(&self, index: u64) -> bool {
        self.driver.is_closed() && index < self.store.applied().index.0 && self.store.has_uncommitted_changes()
    }

    /// The time of a view that was frozen at `now`. Without the last commit, it may have been outdated long before.
    fn view_millis(&self, index: u64, revision: i64, now: u64) -> Result<u64, BackupError> {
        if !self.lacks_last_commit(index) || revision == self.store.current() {
            return Ok(now);
        }
        let later = lock(&self.survey.times).between(revision + 1, i64::MAX);
        later.first().map(|sample| sample.millis.min(now)).ok_or(BackupError::Uncommitted(revision))
    }

    /// Compares the store with another leader's last upload.
    async fn compare(&self, last: &Segment) -> Result<Rest, BackupError> {
        let revision = self.store.current();
        if revision < last.revision {
            return Ok(Rest::Overtaken);
        }
        let local = fingerprint(&self.freeze().await?.0, revision, self.timeline.salt)?;
        if (revision, local) == (last.revision, last.fingerprint) {
            Ok(Rest::Stored)
        } else {
            Err(BackupError::ClaimLost)
        }
    }

    async fn flush(&self) -> Result<(), BackupError> {
        timeout(DRIVER_TIMEOUT, self.driver.flush()).await.ok().and_then(Result::ok).ok_or(BackupError::NotReady)
    }

    /// Returns a view, and the revision from which its history is complete.
    async fn freeze(&self) -> Result<(B::Frozen, i64), BackupError> {
        let _pin = self.store.pin_installed().await;
        Ok((self.store.backend().freeze()?, self.store.swept()))
    }

    /// Lists the timeline: all of it, or from its second newest snapshot.
    async fn catalog(&self, records: &Records, is_whole: bool) -> Result<Catalog, BackupError> {
        let mut catalog = Catalog::default();
        self.archive.list(self.timeline.id, SegmentKind::Snapshot, 0, &mut catalog).await?;
        catalog.mark_corrupt(&records.corrupt_segments());
        let from_index = catalog.snapshots().nth_back(1).filter(|_| !is_whole).map_or(0, |snapshot| snapshot.index);
        catalog.forget_before(from_index);
        self.archive.list(self.timeline.id, SegmentKind::Changes, from_index, &mut catalog).await?;
        catalog.mark_corrupt(&records.corrupt_segments());
        Ok(catalog)
    }

    /// `position` runs after the listing, and yields the committed index and revision.
    async fn list(
        &self,
        position: impl Future<Output = Result<(u64, i64), BackupError>>,
        nonce: u64,
    ) -> Result<Completion, BackupError> {
        let timeline = self.timeline.id;
        let records = self.archive.records(timeline).await?;
        let catalog = self.catalog(&records, false).await?;
        let legacy = self.archive.legacy_claim(timeline).await?;
        self.check_encryption(&catalog).await?;
        let newest = catalog.finished().next_back();
        let history = self.local_history(position.await?, newest).await?;
        if !history.continues(records.claims().chain(legacy), newest) {
            let last = catalog.plan(Target::Latest).ok().map(|plan| *plan.last_whole());
            return Ok(Completion::Diverged { last, lacking: newest.filter(|newest| history.lacks(newest)).copied() });
        }
        let format = self.fence.acquire(&records, legacy, self.survey).await?;
        if lock(&self.progress).needs_probe || lock(&self.survey.storage_clock).is_none() {
            self.fence.add_timed(Record::Probe { nonce }, self.survey).await?;
        }
        let verified_millis = self.archive.verified_millis(timeline, &records).await.unwrap_or(0);
        let has_left_writes_behind = records.has_left_writes_behind(self.survey.time().millis);
        let (mut progress, mut storage_clock) = (lock(&self.progress), lock(&self.survey.storage_clock));
        if progress.format.replace(format) != Some(format) && !self.driver.is_closed() {
            tracing::info!(format = format as u8, "selected the backup format that all members support");
        }
        progress.needs_probe = false;
        progress.base.take_if(|(base, _)| !catalog.is_complete(base));
        if let Some((segment, sent, received)) =
            progress.last_upload.take().filter(|(last, ..)| catalog.is_complete(last))
        {
            *storage_clock = Some(Reading { millis: catalog.stored_millis(&segment), sent, received });
        }
        let storage_millis = storage_clock.map(|clock| clock.at(self.survey.now())[0]);
        let listing = Listing { catalog, storage_millis, failed_millis: records.new_damage_millis() };
        let has_failed_verification = records.failed_millis(storage_millis.unwrap_or(u64::MAX)).is_some();
        Ok(Completion::Listed { listing, verified_millis, has_failed_verification, has_left_writes_behind })
    }

    /// A member without recipients must not expose what the others encrypt.
    async fn check_encryption(&self, catalog: &Catalog) -> Result<(), BackupError> {
        if self.archive.cipher.is_some() || lock(&self.progress).is_known_plaintext {
            return Ok(());
        }
        if self.survey.has_encrypting_peer() {
            return Err(BackupError::NoRecipients);
        }
        for segment in [catalog.complete().next_back(), catalog.snapshots().next_back()].into_iter().flatten() {
            let object = self.archive.storage.get(object_name(self.timeline.id, &segment.name(segment.parts))).await?;
            if object.is_some_and(|object| is_encrypted(&object)) {
                return Err(BackupError::NoRecipients);
            }
        }
        lock(&self.progress).is_known_plaintext = true;
        Ok(())
    }

    /// Returns the index and the revision after a ReadIndex request, once the store has committed them.
    async fn confirm_leadership(&self) -> Result<(u64, i64), BackupError> {
        let barrier = timeout(DRIVER_TIMEOUT, self.driver.read_barrier_urgently()).await;
        let position = (self.store.applied().index.0, self.store.current());
        self.flush().await?;
        if !matches!(barrier, Ok(Ok(_))) || self.driver.state().leader_term() != Some(Term(self.fence.claim.term)) {
            return Err(BackupError::NotReady);
        }
        Ok(position)
    }

    async fn local_history(
        &self,
        (index, revision): (u64, i64),
        newest: Option<&Segment>,
    ) -> Result<LocalHistory, BackupError> {
        let (view, swept) = self.freeze().await?;
        let comparable = newest.filter(|newest| swept <= newest.revision);
        let fingerprint =
            comparable.map(|newest| fingerprint(&view, newest.revision, self.timeline.salt)).transpose()?;
        Ok(LocalHistory { claim: self.fence.claim, index, revision, fingerprint })
    }

    /// Uploads the committed changes after a revision, or a snapshot.
    async fn upload(&self, after: Option<i64>, nonce: u64) -> Result<Completion, BackupError> {
        let ((view, swept), time) = (self.freeze().await?, self.survey.time());
        if let Some(after) = after.filter(|after| *after < swept) {
            return Err(BackupError::Compacted(after));
        }
        let (format, base, snapshots) = {
            let mut progress = lock(&self.progress);
            progress.snapshots += u64::from(after.is_none());
            (progress.format.expect("a listing precedes all uploads"), progress.base.take(), progress.snapshots)
        };
        // A base must sort first, even if the index is the same.
        let base = base.filter(|(base, _)| after.is_some() && format == Format::V2 && base.millis < time.millis);
        let kind = if after.is_some() { SegmentKind::Changes } else { SegmentKind::Snapshot };
        let path = self.paths.snap().join(format!("tmp.backup-{}", kind.directory()));
        let spool = Spool::new(self.disk.clone(), path, self.store.backend().reserve());
        let mut capture = Capture::new(spool, self.part_bytes);
        let view = capture.read(view, after, base.as_ref().map(|(_, outline)| outline)).await?;
        let Capture { mut spool, digests, outline, index, revision, .. } = capture;
        let fingerprint = fingerprint(&view, revision, self.timeline.salt)?;
        drop(view);
        let segment = Segment {
            index,
            kind,
            millis: self.view_millis(index, revision, time.millis)?,
            after: after.unwrap_or(0),
            revision,
            fingerprint,
            nonce,
            base: base.as_ref().map(|(base, _)| base.nonce),
            parts: spool.parts(),
        };
        let mut timing = Timing { is_disputed: time.is_disputed, samples: self.revision_times(&segment).await };
        let mut sizes = Vec::new();
        while let Some(body) = spool.pop().await? {
            let part = sizes.len() as u32 + 1;
            let name = object_name(self.timeline.id, &segment.name(part));
            let object =
                self.archive.seal(format::encode(format, &name, &digests, &std::mem::take(&mut timing), &body))?;
            sizes.push(object.len() as u64);
            self.put_part(segment, part, name, object)
                .await
                .inspect_err(|_| lock(&self.progress).needs_probe = true)?;
        }
        let mut progress = lock(&self.progress);
        // Readers of format 1 ignore names with a base. They must meet an object that they refuse.
        let can_be_base = after.is_some() && format == Format::V2 && progress.snapshots == snapshots;
        if can_be_base && outline.is_useful(self.part_bytes / OUTLINES_PER_PART) {
            // Keeping an equal base shortens the chain that a restore reads.
            progress.base = base.filter(|(_, earlier)| *earlier == outline).or(Some((segment, outline)));
        }
        Ok(Completion::Uploaded(segment, sizes))
    }

    async fn put_part(&self, segment: Segment, part: u32, name: String, object: Bytes) -> Result<(), BackupError> {
        let mut delays = PART_RETRY_DELAYS.into_iter().filter(|_| 1 < part);
        let sent = self.survey.now();
        loop {
            let attempt = async {
                if part == 1 || part == segment.parts {
                    self.fence.check().await?;
                }
                self.archive.create(name.clone(), object.clone()).await
            };
            match (attempt.await, delays.next()) {
                (Err(BackupError::Unavailable(_)), Some(delay)) => sleep(delay).await,
                (result, _) => break result?,
            }
        }
        if part == segment.parts {
            lock(&self.progress).last_upload = Some((segment, sent, self.survey.now()));
        }
        Ok(())
    }

    /// The times of a segment's revisions. Those from before this process started come from the member's file.
    async fn revision_times(&self, segment: &Segment) -> Vec<RevisionTime> {
        if segment.is_snapshot() {
            return Vec::new();
        }
        let recent = lock(&self.survey.times).between(segment.after, segment.revision);
        if lock(&self.survey.times).covers(segment.after) {
            return recent;
        }
        let mut times = revision_times::read_available(self.disk, &self.paths.member()).await;
        // A member that replays its WAL after a crash records some revisions twice.
        times.dedup_by(|later, earlier| later.revision <= earlier.revision);
        let missing = segment.after + 1..=recent.first().map_or(segment.revision, |first| first.revision);
        times.retain(|time| missing.contains(&time.revision));
        let correction = self.survey.correction_millis();
        let correct =
            |time: &RevisionTime| RevisionTime { millis: time.millis.saturating_add_signed(correction), ..*time };
        times.iter().step_by(1 + times.len() / SAMPLES_MAX).map(correct).chain(recent).collect()
    }

    async fn expire(&self) -> Result<Completion, BackupError> {
        let timeline = self.timeline.id;
        let records = self.archive.records_after(timeline, record::BEFORE_ALL).await?;
        let mut refused = 0;
        // The first round takes the last part of each segment, and the second round the others.
        for is_first in [true, false] {
            let catalog = self.catalog(&records, true).await?;
            let mut names = self.policy.retention.expired(&catalog, self.policy.snapshot_interval);
            if is_first {
                names.extend(records.expired(&catalog, self.fence.claim.term));
            }
            if !names.is_empty() {
                self.fence.check().await?;
            }
            refused = self.archive.delete(timeline, &names).await?;
            if refused == names.len() {
                break;
            }
        }
        if 0 < refused {
            let hint = "this is expected while they are locked; without permission to delete, add a lifecycle rule";
            tracing::info!(objects = refused, hint, "the storage keeps expired backup objects");
        }
        Ok(Completion::Expired)
    }
}
