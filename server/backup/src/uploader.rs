//! A member's backup task. As the leader it uploads; as a follower it copies the leader's timeline and status.
//!
//! The timeline is kept in a file beside the store, not in it, so that no restored backup inherits it.

use std::path::PathBuf;
use std::time::Duration;

use detcd_core::backup::ownership::{Claim, claim_at_stop};
use detcd_core::backup::record::Record;
use detcd_core::backup::schedule::{Action, BackupPolicy, Sample, Scheduler};
use detcd_core::backup::segment::Segment;
use detcd_core::backup::status::{BackupStatus, PeerReport, Problem, Problems, SharedStatus, Timeline};
use detcd_core::backup::times::RevisionTime;
use detcd_core::command::AlarmKind;
use detcd_core::ids::Term;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::clock::Instant;
use detcd_io::disk::{Access, Disk, File as _};
use detcd_io::entropy::Entropy;
use detcd_io::handle::DriverHandle;
use detcd_io::marks::Mark;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::archive::{Archive, decode_pair, encode_pair};
use crate::error::BackupError;
use crate::fence::Fence;
use crate::jobs::{Completion, Jobs, Rest};
use crate::survey::{Survey, lock};

/// The compressed size at which an object ends.
pub const PART_BYTES: usize = 4 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
const SURVEY_INTERVAL: Duration = Duration::from_secs(10);
/// How often the leader records the time of the current revision.
const SAMPLE_MILLIS: u64 = 1_000;
/// How long a compaction keeps rows that are about to be uploaded.
const COMPACTION_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long the last upload may delay a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
const SHUTDOWN_RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(1)];
/// Longer than a shutdown takes after the leadership transfer.
const RECENT_LEADERSHIP: Duration = Duration::from_secs(30);

fn timeline_path(paths: &MemberPaths) -> PathBuf {
    paths.member().join("backup-timeline")
}

/// The timeline that a data directory names, if its file is readable.
pub async fn load_timeline(disk: &impl Disk, paths: &MemberPaths) -> Option<Timeline> {
    let file = disk.open(&timeline_path(paths), Access::Read).await.ok()?;
    let mut record = [0; 64];
    let length = file.read_at(&mut record, 0).await.ok()?;
    decode_pair(&record[..length]).map(|(id, salt)| Timeline { id, salt })
}

fn draw_timeline(rng: &mut Entropy) -> Timeline {
    Timeline { id: rng.draw(0, u64::MAX), salt: rng.draw(0, u64::MAX) }
}

pub struct Uploader<B, D> {
    pub archive: Archive,
    pub policy: BackupPolicy,
    pub part_bytes: usize,
    pub store: Store<B>,
    pub driver: DriverHandle,
    pub disk: D,
    pub paths: MemberPaths,
    pub survey: Survey,
    pub status: watch::Sender<Option<BackupStatus>>,
}

impl<B: Backend, D: Disk> Uploader<B, D> {
    /// Publishes the initial status, and returns the task. That runs until the member stops, and blocks its thread.
    pub fn start(self, mut rng: Entropy) -> impl Future<Output = ()> {
        self.status.send_replace(Some(BackupStatus {
            started_millis: (self.survey.wall_clock)(),
            encrypts: self.archive.cipher.is_some(),
            snapshot_interval: self.policy.snapshot_interval,
            ..Default::default()
        }));
        async move {
            // Without a readable file, the member adopts its peers' timeline or starts one. Both are safe.
            let timeline = load_timeline(&self.disk, &self.paths).await;
            self.update(|status| status.timeline = timeline);
            let nonce = rng.draw(0, u64::MAX);
            let (mut led_at, mut followed) = (None, None);
            let work = async {
                loop {
                    let Some(term) = self.uploading_term() else {
                        self.follow(&mut followed).await;
                        continue;
                    };
                    self.lead(Claim { term: term.0, nonce }, &mut rng).await;
                    led_at = Some(Instant::now());
                }
            };
            tokio::select! {
                biased;
                () = self.driver.stopped() => {}
                () = work => {}
                () = self.survey_peers() => {}
            }
            let led_recently = led_at.is_some_and(|at| at.elapsed() < RECENT_LEADERSHIP);
            let own = self.driver.state().last_leader_term().map(|Term(term)| Claim { term, nonce });
            if !self.is_corrupt() && (own.is_some() || self.timeline().is_some()) {
                let claim = claim_at_stop([own, followed], self.store.applied().term.0);
                self.upload_rest(claim, led_recently, &mut rng).await;
            }
        }
    }

    /// The term, if this member leads and its data is not known to be wrong.
    fn uploading_term(&self) -> Option<Term> {
        self.driver.state().leader_term().filter(|_| !self.is_corrupt())
    }

    fn is_corrupt(&self) -> bool {
        self.driver.state().store_health().is_corrupt()
            || self.store.alarms().of_kind(AlarmKind::Corrupt).any(|alarm| alarm.member == self.survey.member)
    }

    /// Followers do this too, because one may lead only while all members stop.
    async fn survey_peers(&self) {
        let mut was_corrected = false;
        loop {
            self.survey.poll(&self.store.membership(), |_| true).await;
            let correction_millis = self.survey.correction_millis();
            if correction_millis != 0 && !was_corrected {
                let hint = "synchronize this host's clock";
                tracing::warn!(
                    correction_millis,
                    hint,
                    "the clock differs from the peers'; the backup uses their time"
                );
            }
            was_corrected = correction_millis != 0;
            sleep(SURVEY_INTERVAL).await;
        }
    }

    /// Keeps the leader's claim in `followed`.
    async fn follow(&self, followed: &mut Option<Claim>) {
        let leader = self.driver.state().leader();
        let reports = self.survey.poll(&self.store.membership(), |peer| Some(peer) == leader).await;
        let claims = reports.iter().filter_map(|report| report.details).map(|details| details.claim);
        *followed = claims.chain(*followed).max_by_key(|claim| claim.term);
        self.adopt(&reports).await;
        self.update(|status| status.correction_millis = self.survey.correction_millis());
        // A failover before the followers know the timeline could start another one.
        sleep(if leader.is_some() && self.timeline().is_some() { FOLLOW_INTERVAL } else { POLL_INTERVAL }).await;
    }

    /// Adopts the most recent status among these.
    async fn adopt(&self, reports: &[PeerReport]) {
        let statuses = reports.iter().filter_map(|report| Some((report.shared?, report.details.unwrap_or_default())));
        let Some((shared, details)) = statuses.max_by_key(|(shared, _)| shared.success_millis) else { return };
        if details.sample != RevisionTime::default() {
            lock(&self.survey.times).push(details.sample);
        }
        self.set_shared(shared, details.problems).await;
    }

    async fn set_shared(&self, shared: SharedStatus, problems: Problems) {
        if self.timeline() != Some(shared.timeline) {
            self.save_timeline(shared.timeline).await;
        }
        self.update(|status| {
            status.set_shared(shared);
            status.problems = problems;
        });
    }

    /// Uploads until the term ends or the timeline changes.
    async fn lead(&self, claim: Claim, rng: &mut Entropy) {
        // A compaction waits for pins that are older than itself.
        let mut _pin = self.store.view().pin();
        let started = Instant::now();
        let mut pinned_at = started;
        self.update(|status| status.claim = claim);
        let reports = self.survey.poll(&self.store.membership(), |_| true).await;
        if self.timeline().is_none() {
            self.adopt(&reports).await;
        }
        let jobs = self.jobs(claim, rng).await;
        tracing::info!(timeline = format!("{:016x}", jobs.timeline.id), "uploading continuous backup");
        let served = self.status.borrow().as_ref().map(|status| status.served).unwrap_or_default();
        let mut scheduler = Scheduler::new(self.policy, served);
        let mut running = FuturesUnordered::new();
        while self.uploading_term() == Some(Term(claim.term)) {
            let pin = self.store.view().pin();
            let sample = self.sample(started);
            if !scheduler.delays_compaction(sample) || COMPACTION_DELAY_MAX <= pinned_at.elapsed() {
                (_pin, pinned_at) = (pin, Instant::now());
            }
            self.publish(&mut scheduler, started, claim.term);
            while let Some(action) = scheduler.poll(self.sample(started)) {
                running.push(jobs.execute(action, rng.draw(0, u64::MAX)));
            }
            let (action, result) = tokio::select! {
                biased;
                Some(finished) = running.next() => finished,
                () = sleep(POLL_INTERVAL) => continue,
            };
            match result {
                Ok(Completion::Listed {
                    listing,
                    verified_millis,
                    has_failed_verification,
                    has_left_writes_behind,
                }) => {
                    self.update(|status| {
                        status.verified_millis = verified_millis;
                        status.problems.set(Problem::VerificationFailed, has_failed_verification);
                        status.problems.set(Problem::Ahead, has_left_writes_behind);
                    });
                    if scheduler.on_listed(self.sample(started), listing) {
                        self.update(|status| status.damage_found += 1);
                        self.on_failed(action, &BackupError::Damaged);
                    }
                }
                Ok(Completion::Uploaded(segment, sizes)) => {
                    if segment.is_snapshot() {
                        Mark::BackupSnapshotUploaded.hit();
                        let bytes: u64 = sizes.iter().sum();
                        tracing::info!(revision = segment.revision, bytes, "uploaded a full backup snapshot");
                    }
                    scheduler.on_uploaded(segment, &sizes);
                }
                Ok(Completion::Expired) => scheduler.on_expired(),
                Ok(Completion::Diverged { lacking, .. }) => {
                    let Err(error) = self.leave_timeline(jobs.timeline.id, lacking, rng).await else { return };
                    self.on_failed(action, &error);
                    scheduler.on_failed(started.elapsed(), action);
                }
                Err(error) => {
                    self.on_failed(action, &error);
                    scheduler.on_failed(started.elapsed(), action);
                }
            }
        }
    }

    /// Starts a new timeline, and leaves `parent` unchanged. `lacking` is the parent's newest segment, if that has
    /// entries which this cluster lacks.
    async fn leave_timeline(
        &self,
        parent: u64,
        lacking: Option<Segment>,
        rng: &mut Entropy,
    ) -> Result<(), BackupError> {
        let child = draw_timeline(rng);
        let timeline = format!("{parent:016x}");
        if let Some(newest) = lacking {
            let hint = format!(
                "the cluster was forced, rolled back or copied; to get those writes, run detcdutl backup restore URL --timeline {timeline}"
            );
            tracing::error!(
                timeline,
                backup_revision = newest.revision,
                revision = self.store.current(),
                hint,
                "the backup has writes that this cluster lacks; leaving its timeline unchanged"
            );
            // Written first, so that the alert outlasts this process and its leadership.
            self.archive.add_record(child.id, Record::Child { millis: self.survey.time().millis, parent }).await?;
        } else {
            let hint = "the data directory was copied or rolled back; give each cluster its own --backup-url";
            tracing::warn!(timeline, hint, "another leader has claimed the backup timeline; leaving it unchanged");
        }
        self.start_timeline(child).await;
        Ok(())
    }

    /// Whether the leader that committed this member's last entry, or a later one, still runs.
    async fn has_uploading_peer(&self) -> bool {
        let term = self.store.applied().term;
        if self.driver.state().last_leader_term() == Some(term) {
            return false;
        }
        let leader = self.driver.state().leader();
        let reports = self.survey.poll(&self.store.membership(), |peer| Some(peer) == leader).await;
        reports.iter().any(|report| report.details.is_none_or(|details| term.0 <= details.claim.term))
    }

    /// Uploads the last changes of a member that stops. A follower does so only if its leader is gone, or has just
    /// taken over from it and may stop before it has applied as much.
    async fn upload_rest(&self, claim: Claim, led_recently: bool, rng: &mut Entropy) {
        let has_uploader = self.has_uploading_peer().await;
        if has_uploader && !led_recently {
            return;
        }
        let attempts = async {
            let jobs = self.jobs(claim, rng).await;
            let mut delays = SHUTDOWN_RETRY_DELAYS.into_iter();
            loop {
                match (jobs.upload_rest(rng.draw(0, u64::MAX)).await, delays.next()) {
                    (Err(BackupError::Unavailable(_)), Some(delay)) => sleep(delay).await,
                    // Another member may be uploading the same changes.
                    (Err(BackupError::ClaimLost), Some(delay)) if !has_uploader => sleep(delay).await,
                    (result, _) => return result,
                }
            }
        };
        let revision = self.store.current();
        // The leader of a copied or rolled-back cluster never reports a restore point in the original's timeline.
        let may_have_successor = 1 < self.store.membership().iter().count()
            && self.status.borrow().as_ref().is_some_and(|status| 0 < status.revision);
        let timed_out = |_| Err(BackupError::Unavailable("timeout".to_owned()));
        match timeout(SHUTDOWN_TIMEOUT, attempts).await.unwrap_or_else(timed_out) {
            Ok(Rest::Stored) => tracing::info!(revision, "backed up the last changes before shutdown"),
            Ok(Rest::Overtaken) if may_have_successor => {
                tracing::info!(revision, "another leader has continued the backup beyond this member's revision");
            }
            Ok(Rest::Overtaken) => {
                let error = "the timeline has later revisions, which may belong to another history";
                let hint = "if the data directory was copied or rolled back, restart it and run detcdctl backup flush";
                tracing::warn!(revision, error, hint, "failed to back up the last changes before shutdown");
            }
            Err(BackupError::ClaimLost) if has_uploader => {}
            Err(error) => {
                let hint = "keep the data directory until detcdutl backup list shows this revision";
                tracing::warn!(revision, %error, hint, "failed to back up the last changes before shutdown");
            }
        }
    }

    /// Starts a timeline if the member knows none.
    async fn jobs(&self, claim: Claim, rng: &mut Entropy) -> Jobs<'_, B, D> {
        let timeline = match self.timeline() {
            Some(timeline) => timeline,
            None => self.start_timeline(draw_timeline(rng)).await,
        };
        let Self { archive, store, driver, disk, paths, survey, .. } = self;
        let Self { part_bytes, policy, .. } = *self;
        let (fence, progress) = (Fence::new(archive, timeline.id, claim), Default::default());
        Jobs { archive, store, driver, disk, paths, survey, part_bytes, policy, timeline, fence, progress }
    }

    fn sample(&self, started: Instant) -> Sample {
        Sample {
            now: started.elapsed(),
            index: self.driver.state().applied().0,
            revision: self.store.current(),
            compacted: self.store.compacted(),
            swept: self.store.swept(),
            // Read last, so that the revision includes nothing written after this time.
            wall_millis: self.survey.time().millis,
        }
    }

    fn publish(&self, scheduler: &mut Scheduler, started: Instant, term: u64) {
        // Request handlers share the status, and must not wait for this low-priority thread.
        let mut status = self.status.borrow().clone().unwrap_or_default();
        // Taken after the requests, so that it includes the writes before them.
        let sample = self.sample(started);
        status.served = scheduler.serve(status.requested, sample);
        status.correction_millis = self.survey.correction_millis();
        scheduler.report(&mut status.problems);
        status.problems.set(Problem::ClockDisputed, self.survey.time().is_disputed);
        // A new leader may lag until it has applied an entry of its term.
        if SAMPLE_MILLIS <= status.sample.millis.abs_diff(sample.wall_millis) && self.store.applied().term.0 == term {
            status.sample = RevisionTime { millis: sample.wall_millis, revision: sample.revision };
            lock(&self.survey.times).push(status.sample);
        }
        let snapshot_millis = scheduler.last_snapshot().map_or(0, |snapshot| snapshot.millis);
        if let Some((revision, millis)) = scheduler.coverage(sample) {
            (status.revision, status.snapshot_millis) = (revision, snapshot_millis);
            // The first write after an idle period must not count that period as lag.
            status.success_millis = status.success_millis.max(millis).min(sample.wall_millis);
        } else if scheduler.is_unrestorable() {
            (status.revision, status.snapshot_millis) = (0, snapshot_millis);
        }
        self.update(|shared| *shared = BackupStatus { requested: shared.requested, ..status });
    }

    fn on_failed(&self, action: Action, error: &BackupError) {
        if let BackupError::Local(fault) = error {
            self.driver.state().store_health().on_read_error(fault);
        }
        Mark::BackupFailed.hit();
        self.update(|status| {
            status.failures += 1;
            status.last_failure = error.hint().map_or_else(|| error.to_string(), |hint| format!("{error}; {hint}"));
        });
        let operation = match action {
            Action::List => "open the archive",
            Action::UploadChanges { .. } => "upload changes",
            Action::UploadSnapshot => "upload a snapshot",
            Action::Expire => "delete expired objects",
        };
        tracing::warn!(operation, %error, hint = error.hint(), "backup failed");
    }

    fn update(&self, change: impl FnOnce(&mut BackupStatus)) {
        self.status.send_modify(|status| change(status.get_or_insert_default()));
    }

    fn timeline(&self) -> Option<Timeline> {
        self.status.borrow().as_ref().and_then(|status| status.timeline)
    }

    async fn start_timeline(&self, timeline: Timeline) -> Timeline {
        tracing::info!(timeline = format!("{:016x}", timeline.id), "starting a new backup timeline");
        let empty = SharedStatus { timeline, revision: 0, success_millis: 0, snapshot_millis: 0, verified_millis: 0 };
        self.set_shared(empty, Problems::default()).await;
        timeline
    }

    async fn save_timeline(&self, timeline: Timeline) {
        let save = async {
            let file = self.disk.open(&timeline_path(&self.paths), Access::WriteOrCreate).await?;
            file.set_size(0).await?;
            file.write_all_at(&encode_pair(timeline.id, timeline.salt), 0).await?;
            file.sync_data().await?;
            self.disk.sync_dir(&self.paths.member()).await
        };
        if let Err(error) = save.await {
            tracing::warn!(%error, "failed to save the backup timeline; a restart may start a new one");
        }
    }
}
