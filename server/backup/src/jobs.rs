//! Executes the scheduler's actions against the store and the archive.

use std::path::PathBuf;
use std::time::Duration;

use detcd_core::backup::catalog::{Catalog, Retention};
use detcd_core::backup::ownership::{Claim, LocalHistory};
use detcd_core::backup::schedule::Action;
use detcd_core::backup::segment::{Segment, SegmentKind};
use detcd_core::backup::status::Timeline;
use detcd_core::ids::Term;
use detcd_io::clock::wall_millis;
use detcd_io::disk::Disk;
use detcd_io::handle::DriverHandle;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use tokio::time::{sleep, timeout};

use crate::archive::{Archive, object_name};
use crate::capture::{Capture, fingerprint};
use crate::error::BackupError;
use crate::spool::Spool;

const DRIVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The delays before the retries of a part. One failed request must not discard a large snapshot.
const PART_RETRY_DELAYS: [Duration; 3] = [Duration::from_millis(100), Duration::from_secs(1), Duration::from_secs(4)];

pub(crate) enum Completion {
    Listed {
        catalog: Catalog,
        verified_millis: u64,
    },
    /// The timeline holds another history.
    Diverged,
    Uploaded(Segment, Vec<u64>),
    Expired,
}

/// One leader's access to one timeline.
pub(crate) struct Jobs<'a, B, D> {
    pub(crate) archive: &'a Archive,
    pub(crate) store: &'a Store<B>,
    pub(crate) driver: &'a DriverHandle,
    pub(crate) disk: &'a D,
    pub(crate) spool_dir: PathBuf,
    pub(crate) part_bytes: usize,
    pub(crate) retention: Retention,
    pub(crate) timeline: Timeline,
    pub(crate) claim: Claim,
}

impl<B: Backend, D: Disk> Jobs<'_, B, D> {
    pub(crate) async fn execute(&self, action: Action, nonce: u64) -> (Action, Result<Completion, BackupError>) {
        let result = async {
            let after = match action {
                Action::List => return self.list().await,
                Action::Expire => return self.expire().await,
                Action::UploadChanges { after } => Some(after),
                Action::UploadSnapshot => None,
            };
            self.flush().await?;
            self.upload(after, nonce).await
        };
        (action, result.await)
    }

    async fn flush(&self) -> Result<(), BackupError> {
        timeout(DRIVER_TIMEOUT, self.driver.flush()).await.ok().and_then(Result::ok).ok_or(BackupError::NotReady)
    }

    /// Returns a view, and the revision from which its history is complete.
    async fn freeze(&self) -> Result<(B::Frozen, i64), BackupError> {
        let _pin = self.store.pin_installed().await;
        Ok((self.store.backend().freeze()?, self.store.swept()))
    }

    async fn list(&self) -> Result<Completion, BackupError> {
        let timeline = self.timeline.id;
        let mut catalog = Catalog::default();
        self.archive.list(timeline, SegmentKind::Snapshot, 0, &mut catalog).await?;
        let from_index = catalog.snapshots().nth_back(1).map_or(0, |snapshot| snapshot.index);
        catalog.forget_before(from_index);
        self.archive.list(timeline, SegmentKind::Changes, from_index, &mut catalog).await?;
        let claim = self.archive.claim(timeline).await?;
        let newest = catalog.finished().next_back();
        if !self.local_history(newest).await?.continues(claim, newest) {
            return Ok(Completion::Diverged);
        }
        // Also when it is unchanged: this shows that writes work, before a capture is spent on finding out.
        self.archive.set_claim(timeline, self.claim).await?;
        let verified_millis = self.archive.verified_millis(timeline).await?.unwrap_or(0);
        Ok(Completion::Listed { catalog, verified_millis })
    }

    async fn local_history(&self, newest: Option<&Segment>) -> Result<LocalHistory, BackupError> {
        let barrier = timeout(DRIVER_TIMEOUT, self.driver.read_barrier_urgently()).await;
        let index = self.store.applied().index.0;
        let revision = self.store.current();
        self.flush().await?;
        if !matches!(barrier, Ok(Ok(_))) || self.driver.state().leader_term() != Some(Term(self.claim.term)) {
            return Err(BackupError::NotReady);
        }
        let (view, swept) = self.freeze().await?;
        let comparable = newest.filter(|newest| swept <= newest.revision);
        let fingerprint =
            comparable.map(|newest| fingerprint(&view, newest.revision, self.timeline.salt)).transpose()?;
        Ok(LocalHistory { claim: self.claim, index, revision, fingerprint })
    }

    /// Uploads the committed changes after a revision, or a snapshot.
    pub(crate) async fn upload(&self, after: Option<i64>, nonce: u64) -> Result<Completion, BackupError> {
        let ((view, swept), millis) = (self.freeze().await?, wall_millis());
        if let Some(after) = after.filter(|after| *after < swept) {
            return Err(BackupError::Compacted(after));
        }
        let kind = if after.is_some() { SegmentKind::Changes } else { SegmentKind::Snapshot };
        let path = self.spool_dir.join(format!("tmp.backup-{}", kind.directory()));
        let spool = Spool::new(self.disk.clone(), path, self.store.backend().reserve());
        let mut capture = Capture::new(spool, self.part_bytes);
        let fingerprint = fingerprint(&capture.read(view, after).await?, capture.revision, self.timeline.salt)?;
        let Capture { mut spool, digests, index, revision, .. } = capture;
        let segment = Segment {
            index,
            kind,
            millis,
            after: after.unwrap_or(0),
            revision,
            fingerprint,
            nonce,
            parts: spool.parts(),
        };
        let mut sizes = Vec::new();
        while let Some(body) = spool.pop().await? {
            let part = sizes.len() as u32 + 1;
            let mut delays = PART_RETRY_DELAYS.into_iter().filter(|_| 1 < part);
            sizes.push(loop {
                let attempt = async {
                    if part == segment.parts {
                        self.check_claim().await?;
                    }
                    self.archive.write(object_name(self.timeline.id, &segment.name(part)), &digests, &body).await
                };
                match (attempt.await, delays.next()) {
                    (Err(BackupError::Unavailable(_)), Some(delay)) => sleep(delay).await,
                    (result, _) => break result?,
                }
            });
        }
        Ok(Completion::Uploaded(segment, sizes))
    }

    async fn check_claim(&self) -> Result<(), BackupError> {
        if self.archive.claim(self.timeline.id).await? == Some(self.claim) {
            Ok(())
        } else {
            Err(BackupError::ClaimLost)
        }
    }

    async fn expire(&self) -> Result<Completion, BackupError> {
        let timeline = self.timeline.id;
        let mut catalog = Catalog::default();
        for kind in [SegmentKind::Snapshot, SegmentKind::Changes] {
            self.archive.list(timeline, kind, 0, &mut catalog).await?;
        }
        for names in catalog.expired(self.retention, wall_millis()) {
            if !names.is_empty() {
                self.check_claim().await?;
                self.archive
                    .storage
                    .delete(names.into_iter().map(|name| object_name(timeline, &name)).collect())
                    .await?;
            }
        }
        Ok(Completion::Expired)
    }
}
