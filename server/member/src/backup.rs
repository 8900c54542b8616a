//! Runs continuous backup on a low-priority thread of its own, so that it never occupies a worker that serves clients.

use detcd_backup::archive::Archive;
use detcd_backup::error::BackupError;
use detcd_backup::open::open_archive;
use detcd_backup::uploader::{PART_BYTES, Uploader};
use detcd_core::backup::schedule::BackupPolicy;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::disk::Disk;
use detcd_io::entropy::Entropy;
use detcd_io::store::backend::Backend;
use detcd_services::config::backup::BackupConfig;
use detcd_services::context::ServerContext;
use detcd_services::task::supervised;
use tokio::runtime::Handle;

use crate::host::Runtime;

pub struct Backup {
    pub archive: Archive,
    pub policy: BackupPolicy,
    pub part_bytes: usize,
}

impl Backup {
    /// Validates the URL and the keys. An unreachable bucket does not prevent a start.
    pub fn open(config: &BackupConfig) -> Result<Self, BackupError> {
        Ok(Self {
            archive: open_archive(&config.url, &config.recipients)?,
            policy: config.policy,
            part_bytes: PART_BYTES,
        })
    }

    /// The worker exits after the driver.
    pub(crate) fn spawn<B: Backend, R: Runtime<B>>(
        self,
        runtime: &mut R,
        member: &ServerContext<B>,
        disk: impl Disk,
        paths: &MemberPaths,
        rng: Entropy,
    ) -> std::io::Result<()> {
        let context = member.clone();
        let workers = Handle::current();
        let uploader = Uploader {
            archive: self.archive,
            policy: self.policy,
            part_bytes: self.part_bytes,
            member: member.identity().member,
            store: member.store().clone(),
            driver: member.driver().clone(),
            disk,
            paths: paths.clone(),
            query_peer: Box::new(move |urls| {
                // Peer connections are pooled, so they must not belong to this thread's runtime.
                let response = workers.spawn(supervised(context.forward().backup_status(urls)));
                Box::pin(async move { response.await.ok()?.ok()? })
            }),
            status: member.backup_status().clone(),
        };
        let lower_priority: fn() = R::lower_priority;
        runtime.run_with_sockets("detcd-backup", async move {
            lower_priority();
            uploader.run(rng).await;
        })
    }
}
