//! A member's backup task. As the leader it uploads; as a follower it copies the leader's timeline and status.
//!
//! The timeline is kept in a file beside the store, not in it, so that no restored backup inherits it.

use std::path::PathBuf;
use std::time::Duration;

use detcd_core::backup::ownership::Claim;
use detcd_core::backup::schedule::{Action, BackupPolicy, Sample, Scheduler};
use detcd_core::backup::status::{BackupStatus, SharedStatus, Timeline};
use detcd_core::command::AlarmKind;
use detcd_core::ids::{MemberId, Term};
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::clock::{Instant, wall_millis};
use detcd_io::disk::{Access, Disk, File as _};
use detcd_io::entropy::Entropy;
use detcd_io::handle::DriverHandle;
use detcd_io::marks::Mark;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::archive::{Archive, decode_pair, encode_pair};
use crate::error::BackupError;
use crate::jobs::{Completion, Jobs};

/// The compressed size at which an object ends.
pub const PART_BYTES: usize = 4 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a compaction keeps rows that are about to be uploaded.
const COMPACTION_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long the last upload may delay a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Fetches [`BackupStatus::to_shared`] from the peer at these URLs.
pub type QueryPeer = Box<dyn Fn(Vec<String>) -> BoxFuture<'static, Option<SharedStatus>> + Send + Sync>;

pub struct Uploader<B, D> {
    pub archive: Archive,
    pub policy: BackupPolicy,
    pub part_bytes: usize,
    pub member: MemberId,
    pub store: Store<B>,
    pub driver: DriverHandle,
    pub disk: D,
    pub paths: MemberPaths,
    pub query_peer: QueryPeer,
    pub status: watch::Sender<Option<BackupStatus>>,
}

impl<B: Backend, D: Disk> Uploader<B, D> {
    /// Runs until the member stops. Blocks its thread.
    pub async fn run(self, mut rng: Entropy) {
        let timeline = self.load_timeline().await;
        self.update(|status| *status = BackupStatus { timeline, started_millis: wall_millis(), ..Default::default() });
        while !self.driver.is_closed() {
            if let Some(term) = self.uploading_term() {
                self.lead(term, &mut rng).await;
                continue;
            }
            tokio::select! {
                biased;
                () = self.driver.stopped() => return,
                () = self.follow() => {}
            }
        }
    }

    /// The term, if this member leads and its data is not known to be wrong.
    fn uploading_term(&self) -> Option<Term> {
        let is_corrupt = self.driver.state().store_health().is_corrupt()
            || self.store.alarms().of_kind(AlarmKind::Corrupt).any(|alarm| alarm.member == self.member);
        self.driver.state().leader_term().filter(|_| !is_corrupt)
    }

    async fn follow(&self) {
        let leader = self.driver.state().leader();
        self.copy_status(|peer| Some(peer) == leader).await;
        // A failover before the followers know the timeline could start another one.
        sleep(if leader.is_some() && self.timeline().is_some() { FOLLOW_INTERVAL } else { POLL_INTERVAL }).await;
    }

    /// Adopts the most recent status among the selected peers.
    async fn copy_status(&self, is_selected: impl Fn(MemberId) -> bool) {
        let membership = self.store.membership();
        let mut queries = Vec::new();
        for peer in membership.iter().filter(|peer| peer.id != self.member && is_selected(peer.id)) {
            queries.push(timeout(PEER_TIMEOUT, (self.query_peer)(peer.peer_urls.clone())));
        }
        let responses = join_all(queries).await.into_iter().flatten().flatten();
        let Some(shared) = responses.max_by_key(|shared| shared.success_millis) else { return };
        let previous = self.timeline();
        self.update(|status| status.set_shared(shared));
        if let Some(timeline) = self.timeline().filter(|timeline| Some(*timeline) != previous) {
            self.save_timeline(timeline).await;
        }
    }

    /// Uploads until the term ends, the timeline changes or the member stops.
    async fn lead(&self, term: Term, rng: &mut Entropy) {
        if self.timeline().is_none() {
            self.copy_status(|_| true).await;
        }
        let Some(timeline) = self.timeline() else { return self.start_timeline(rng).await };
        tracing::info!(timeline = format!("{:016x}", timeline.id), "uploading continuous backup");
        let jobs = self.jobs(timeline, Claim { term: term.0, nonce: rng.draw(0, u64::MAX) });
        let started = Instant::now();
        let mut scheduler = Scheduler::new(self.policy);
        let mut running = FuturesUnordered::new();
        // A compaction waits for pins that are older than itself.
        let mut _pin = self.store.view().pin();
        let mut pinned_at = started;
        while self.uploading_term() == Some(term) {
            let pin = self.store.view().pin();
            let sample = self.sample(started);
            if !scheduler.delays_compaction(sample) || COMPACTION_DELAY_MAX <= pinned_at.elapsed() {
                (_pin, pinned_at) = (pin, Instant::now());
            }
            self.publish(&scheduler, sample);
            while let Some(action) = scheduler.poll(sample) {
                running.push(jobs.execute(action, rng.draw(0, u64::MAX)));
            }
            let (action, result) = tokio::select! {
                biased;
                () = self.driver.stopped() => break,
                Some(finished) = running.next() => finished,
                () = sleep(POLL_INTERVAL) => continue,
            };
            match result {
                Ok(Completion::Listed { catalog, verified_millis }) => {
                    self.update(|status| status.verified_millis = verified_millis);
                    scheduler.on_listed(started.elapsed(), catalog);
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
                Ok(Completion::Diverged) => {
                    let hint = "this is expected if the data directory was copied or rolled back";
                    tracing::warn!(hint, "the backup timeline has another history; leaving it unchanged");
                    return self.start_timeline(rng).await;
                }
                Err(error) => {
                    self.on_failed(action, &error);
                    scheduler.on_failed(started.elapsed(), action);
                }
            }
        }
        drop(running);
        if let Some(after) = scheduler.pending_after(self.sample(started)).filter(|_| self.driver.is_closed()) {
            let upload = timeout(SHUTDOWN_TIMEOUT, jobs.upload(Some(after), rng.draw(0, u64::MAX)));
            if !matches!(upload.await, Ok(Ok(_))) {
                tracing::warn!(after, "failed to back up the last changes before shutdown");
            }
        }
    }

    fn jobs(&self, timeline: Timeline, claim: Claim) -> Jobs<'_, B, D> {
        let Self { archive, store, driver, disk, .. } = self;
        let spool_dir = self.paths.snap();
        let part_bytes = self.part_bytes;
        let retention = self.policy.retention;
        Jobs { archive, store, driver, disk, spool_dir, part_bytes, retention, timeline, claim }
    }

    fn sample(&self, started: Instant) -> Sample {
        Sample {
            now: started.elapsed(),
            wall_millis: wall_millis(),
            index: self.driver.state().applied().0,
            revision: self.store.current(),
            compacted: self.store.compacted(),
            swept: self.store.swept(),
        }
    }

    fn publish(&self, scheduler: &Scheduler, sample: Sample) {
        if let Some(((revision, millis), snapshot)) = scheduler.coverage(sample).zip(scheduler.last_snapshot()) {
            self.update(|status| {
                (status.revision, status.snapshot_millis) = (revision, snapshot.millis);
                // The first write after an idle period must not count that period as lag.
                status.success_millis = status.success_millis.max(millis).min(sample.wall_millis);
            });
        }
    }

    fn on_failed(&self, action: Action, error: &BackupError) {
        if let BackupError::Local(fault) = error {
            self.driver.state().store_health().on_read_error(fault);
        }
        Mark::BackupFailed.hit();
        self.update(|status| status.failures += 1);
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
        self.status.borrow().and_then(|status| status.timeline)
    }

    async fn start_timeline(&self, rng: &mut Entropy) {
        let timeline = Timeline { id: rng.draw(0, u64::MAX), salt: rng.draw(0, u64::MAX) };
        tracing::info!(timeline = format!("{:016x}", timeline.id), "starting a new backup timeline");
        self.update(|status| {
            let BackupStatus { started_millis, failures, .. } = *status;
            *status = BackupStatus { timeline: Some(timeline), started_millis, failures, ..Default::default() };
        });
        self.save_timeline(timeline).await;
    }

    fn timeline_path(&self) -> PathBuf {
        self.paths.member().join("backup-timeline")
    }

    /// Without a readable file, the member adopts its peers' timeline or starts one. Both are safe.
    async fn load_timeline(&self) -> Option<Timeline> {
        let file = self.disk.open(&self.timeline_path(), Access::Read).await.ok()?;
        let mut record = [0; 64];
        let length = file.read_at(&mut record, 0).await.ok()?;
        decode_pair(&record[..length]).map(|(id, salt)| Timeline { id, salt })
    }

    async fn save_timeline(&self, timeline: Timeline) {
        let save = async {
            let file = self.disk.open(&self.timeline_path(), Access::WriteOrCreate).await?;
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
