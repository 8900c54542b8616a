//! Finds the part of a WAL that a start needs, without the member's store.

use std::path::Path;

use detcd_core::raft::LogPosition;
use detcd_io::disk::RealDisk;
use detcd_io::wal::{self, WalError};

use super::block_on;

#[derive(Clone, Copy)]
pub(super) struct WalSpan {
    /// The newest snapshot record. Zero if the WAL alone can rebuild the store.
    pub(super) base: LogPosition,
    pub(super) last: LogPosition,
    pub(super) cluster: u64,
}

impl WalSpan {
    /// Fails if the WAL has lost synced records.
    pub(super) fn read(dir: &Path) -> Result<Self, WalError> {
        let disk = RealDisk::default();
        block_on(async {
            let base = wal::newest_snapshot_record(&disk, dir).await?.map_or(LogPosition::ZERO, |it| it.position);
            wal::verify_synced(&disk, dir, base.index).await?;
            let log = wal::read_within(&disk, dir, base, 0).await?;
            Ok(Self { base, last: log.last(base), cluster: log.metadata.cluster })
        })
    }
}
