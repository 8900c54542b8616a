//! Finds the part of a WAL that a start needs, without the member's store.

use std::path::Path;

use detcd_core::raft::LogPosition;
use detcd_io::disk::RealDisk;
use detcd_io::wal::{self, WalError, Watermark};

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

/// The last entry that the watermark records. Its term is at most that of the vote, which stands in for it.
pub(super) fn last_synced(dir: &Path) -> Option<LogPosition> {
    let watermark = block_on(Watermark::read(&RealDisk::default(), dir)).ok()??;
    Some(LogPosition::new(watermark.last, watermark.ballot.term))
}
