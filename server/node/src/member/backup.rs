//! Runs continuous backup on a low-priority thread of its own, so that it never occupies a worker that serves clients.

use std::thread::JoinHandle;

use detcd_backup::archive::Archive;
use detcd_backup::error::BackupError;
use detcd_backup::open::open_archive;
use detcd_backup::uploader::{PART_BYTES, Uploader};
use detcd_core::backup::schedule::BackupPolicy;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::disk::RealDisk;
use detcd_io::entropy::Entropy;
use detcd_io::store::lmdb::Lmdb;
use detcd_services::config::backup::BackupConfig;
use detcd_services::context::ServerContext;
use detcd_services::task::supervised;
use tokio::runtime::Handle;

use crate::platform::priority;
use crate::platform::worker_threads::spawn_with_io_runtime;

pub(super) struct Backup {
    archive: Archive,
    policy: BackupPolicy,
}

impl Backup {
    /// Validates the URL and the keys. An unreachable bucket does not prevent a start.
    pub(super) fn open(config: &BackupConfig) -> Result<Self, BackupError> {
        Ok(Self { archive: open_archive(&config.url, &config.recipients)?, policy: config.policy })
    }

    /// The thread exits after the driver.
    pub(super) fn spawn(
        self,
        member: &ServerContext<Lmdb>,
        paths: &MemberPaths,
        rng: Entropy,
    ) -> std::io::Result<JoinHandle<()>> {
        let (context, workers) = (member.clone(), Handle::current());
        let uploader = Uploader {
            archive: self.archive,
            policy: self.policy,
            part_bytes: PART_BYTES,
            member: member.identity().member,
            store: member.store().clone(),
            driver: member.driver().clone(),
            disk: RealDisk::default(),
            paths: paths.clone(),
            query_peer: Box::new(move |urls| {
                // Peer connections are pooled, so they must not belong to this thread's runtime.
                let response = workers.spawn(supervised(context.forward().backup_status(urls)));
                Box::pin(async move { response.await.ok()?.ok()? })
            }),
            status: member.backup_status().clone(),
        };
        spawn_with_io_runtime("detcd-backup", async move {
            priority::lower();
            uploader.run(rng).await;
        })
    }
}
