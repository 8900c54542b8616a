//! Saves a test cluster's store, and recreates data directories from it.
//!
//! The IDs stay the same, as in a production restore with the same flags. Clients can only tell by the revision.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;

use detcd_core::membership::Membership;
use detcd_core::raft::{self, HardState, Write};
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::disk::{Disk as _, RealDisk};
use detcd_io::snap::{self, Snapshot};
use detcd_io::wal::{self, Metadata, SnapshotRecord, Wal};
use tempfile::NamedTempFile;

use super::{Context, WAL_SEGMENT_BYTES, requests};
use crate::error::{Error, ErrorKind};

const CHUNK_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Backup {
    file: NamedTempFile,
    snapshot: Snapshot,
    cluster: u64,
    membership: Arc<Membership>,
}

fn failed(error: impl std::fmt::Display) -> Error {
    ErrorKind::Failed.with(format!("failed to copy the store: {error}"))
}

impl Backup {
    pub(super) async fn save(leader: &Context, directory: &Path) -> Result<Self, Error> {
        requests::catch_up(leader.clone()).await;
        leader.driver().flush().await.map_err(|_| failed("the leader has stopped"))?;
        let copy = leader.maintenance().copier.create().await.map_err(failed)?;
        let mut file = NamedTempFile::new_in(directory).map_err(failed)?;
        loop {
            let bytes = copy.read(CHUNK_BYTES).await.map_err(failed)?;
            if bytes.is_empty() {
                break;
            }
            file.write_all(&bytes).map_err(failed)?;
        }
        let cluster = leader.identity().cluster;
        let membership = leader.store().membership();
        let raft::Snapshot { mark: position, configuration } = copy.snapshot();
        let conf_state = wal::entry::conf_state(configuration);
        let snapshot = Snapshot { position: *position, conf_state, data: snap::membership::json(&membership).into() };
        Ok(Self { file, snapshot, cluster, membership })
    }

    /// Replaces the data directory of a stopped member with files in etcd's formats, which it imports at boot.
    pub(super) async fn restore(&self, peer_url: &str, data_dir: &Path) -> Result<(), Error> {
        let member = self.membership.iter().find(|member| member.peer_urls == [peer_url]);
        let member = member.ok_or_else(|| failed("a client changed the membership"))?.id;
        let disk = RealDisk { skips_fsync: true };
        let paths = MemberPaths::new(data_dir.to_owned(), None);
        fs::remove_dir_all(data_dir).map_err(failed)?;
        disk.create_dir_all(&paths.snap()).await.map_err(failed)?;
        fs::copy(self.file.path(), paths.etcd_store()).map_err(failed)?;
        snap::save(&disk, &paths.snap(), &self.snapshot).await.map_err(failed)?;
        let position = self.snapshot.position;
        let hard_state = Some(HardState { term: position.term, vote: None, commit: position.index });
        let write = Write { snapshot: None, entries: Vec::new(), hard_state, sync: raft::Sync::Required };
        let options = wal::Options { segment_bytes: WAL_SEGMENT_BYTES, ..wal::Options::new(&paths.wal_dir) };
        let mut wal =
            Wal::create(disk, options, Metadata { member, cluster: self.cluster }, &write).await.map_err(failed)?;
        let record = SnapshotRecord { position, conf_state: Some(self.snapshot.conf_state.clone()) };
        wal.save_snapshot(&record).await.map_err(failed)?;
        wal.close().await.map_err(failed)
    }
}
