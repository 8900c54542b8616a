//! Reads the entries with which a WAL continues a store, and finds out why some may be missing.

use std::fmt;
use std::path::Path;

use detcd_core::ids::Index;
use detcd_core::raft::{Entry, LogPosition};
use detcd_io::disk::RealDisk;
use detcd_io::wal::{self, DecodeErrorKind, EntryReader, Recovered, WalError, Watermark};

use super::{ToolError, block_on, refused};

pub(super) const NOT_CONTINUED: &str =
    "the WAL does not continue this backup: use the WAL of a member that was in the cluster at backup time";

pub(super) struct Continuation {
    pub(super) log: Recovered,
    /// The last entry that may be replayed, or else the store's position.
    pub(super) last: LogPosition,
    pub(super) defect: Option<Defect>,
    reader: EntryReader<RealDisk>,
}

/// Why a member has had entries that a replay does not reach.
pub(super) enum Defect {
    /// It received the entries up to this one as a snapshot.
    Snapshot(Index),
    Corrupt(WalError),
    /// The WAL ends before the store.
    BehindStore,
    /// A copy ends before its watermark, without damage. A member starts on it.
    LiveCopy,
}

impl fmt::Display for Defect {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Snapshot(index) => {
                write!(formatter, "the WAL lacks entries up to {index}, which its member received as a snapshot")
            }
            Self::Corrupt(damage) => damage.fmt(formatter),
            Self::BehindStore => formatter.write_str("the WAL ends before the store"),
            Self::LiveCopy => formatter.write_str("the WAL ends before its last synced entry"),
        }
    }
}

impl Continuation {
    /// `applied` is the store's position. Of a corrupt WAL, this keeps what `--force-new-cluster` would.
    pub(super) fn read(dir: &Path, applied: LogPosition) -> Result<Self, ToolError> {
        let disk = RealDisk::default();
        // A replay takes a lost tail for a torn write. This check is first, because the member may still be appending.
        let tail = match block_on(wal::verify_synced(&disk, dir, applied.index)) {
            Err(WalError::Fault(fault)) => return Err(fault.into()),
            result => result,
        };
        match (Self::read_sound(dir, applied), tail) {
            (Ok(sound @ Self { defect: Some(Defect::Snapshot(_)), .. }), _) | (Ok(sound), Ok(())) => Ok(sound),
            (Ok(sound), Err(error)) if block_on(is_live_copy(&disk, dir, &error)) => {
                Ok(Self { defect: sound.defect.or(Some(Defect::LiveCopy)), ..sound })
            }
            (Err(ToolError::Wal(WalError::Fault(fault))), _) => Err(fault.into()),
            // Without its snapshot record, a damaged WAL may seem not to reach back to the store.
            (Err(ToolError::Wal(damage)), _) | (Ok(_), Err(damage)) | (_, Err(damage @ WalError::Corrupt(_))) => {
                Self::salvage(dir, applied, damage)
            }
            (Err(error), _) => Err(error),
        }
    }

    fn read_sound(dir: &Path, applied: LogPosition) -> Result<Self, ToolError> {
        let disk = RealDisk::default();
        let oldest_file = block_on(wal::list_segments(&disk, dir))?.first().map(|name| name.index);
        let mut snapshots = block_on(wal::snapshot_records(&disk, dir))?.into_iter().map(|record| record.position);
        let Some(start) = snapshots.rfind(|it| oldest_file <= Some(it.index) && it.index <= applied.index) else {
            let cause = format!(
                "the WAL does not reach back to the backup's entry {}: use a newer backup; --max-wals retains more",
                applied.index
            );
            return Err(refused(dir, cause));
        };
        let (log, snapshot) = block_on(wal::read_continuous(&disk, dir, start, wal::SCAN_BYTES))?;
        let is_continued = log.term_at(start, applied.index) == Some(applied.term);
        let (last, defect) = match snapshot {
            // The member may have been a deposed leader, whose later entries the snapshot has discarded.
            Some(snapshot) => {
                let commit = log.hard_state.commit;
                let last =
                    log.term_at(start, commit).filter(|_| is_continued).map(|term| LogPosition::new(commit, term));
                (last.map_or(applied, |last| last.max(applied)), Some(Defect::Snapshot(snapshot.index)))
            }
            None if is_continued => (log.last(start), None),
            None if log.last(start) < applied => (applied, Some(Defect::BehindStore)),
            None => return Err(refused(dir, NOT_CONTINUED.to_owned())),
        };
        Ok(Self { log, last, defect, reader: EntryReader::new(disk, dir) })
    }

    fn salvage(dir: &Path, applied: LogPosition, damage: WalError) -> Result<Self, ToolError> {
        let disk = RealDisk::default();
        let Some(owner) = block_on(wal::read_owner(&disk, dir))? else { return Err(damage.into()) };
        // Entries that follow damage could not be read back after an eviction.
        let log = block_on(wal::read_intact(&disk, dir, owner, applied, u64::MAX))?;
        let (last, defect) = (log.last(applied), Some(Defect::Corrupt(damage)));
        Ok(Self { log, last, defect, reader: EntryReader::new(disk, dir) })
    }

    /// The next entries after `after`. Empty at the end.
    pub(super) fn batch_after(&mut self, after: Index) -> Result<Vec<Entry>, WalError> {
        let mut entries = block_on(self.reader.batch_after(&self.log, after))?;
        entries.retain(|entry| entry.index <= self.last.index);
        Ok(entries)
    }
}

async fn is_live_copy(disk: &RealDisk, dir: &Path, error: &WalError) -> bool {
    let (WalError::Corrupt(damage), Ok(Some(watermark))) = (error, Watermark::read(disk, dir).await) else {
        return false;
    };
    matches!(damage.kind, DecodeErrorKind::BehindWatermark { .. })
        && watermark.is_copy(disk, dir).await
        && wal::is_at_end(disk, damage).await
}
