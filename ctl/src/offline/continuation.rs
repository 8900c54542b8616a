//! Reads the entries with which a WAL continues a store, and finds out why some may be missing.

use std::fmt;
use std::path::Path;

use detcd_core::ids::Index;
use detcd_core::raft::{Entry, LogPosition};
use detcd_io::disk::RealDisk;
use detcd_io::wal::{self, DecodeErrorKind, EntryReader, ReceivedSnapshot, Recovered, Scanned, WalError, Watermark};

use super::{ToolError, block_on, refused};

pub(super) const NOT_CONTINUED: &str =
    "the WAL does not continue this backup: use the WAL of a member that was in the cluster at backup time";

pub(super) struct Continuation {
    pub(super) log: Recovered,
    /// The store's position.
    pub(super) start: LogPosition,
    /// The last entry that may be replayed, or else `start`.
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
    /// The WAL has another entry at the store's position.
    Diverged,
    /// Without a watermark, a lost sector cannot be told from a torn write.
    UnreadData,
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
            Self::BehindStore => formatter.write_str("the WAL ends before the store, as in a live copy"),
            Self::Diverged => formatter.write_str(NOT_CONTINUED),
            Self::UnreadData => formatter.write_str("unreadable data follows the last record, as after a power loss"),
            Self::LiveCopy => formatter.write_str("the WAL ends before its last synced entry, as in a live copy"),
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
        let scanned = block_on(wal::scan(&disk, dir, start, wal::SCAN_BYTES))?;
        let is_continued = scanned.log.term_at(start, applied.index) == Some(applied.term);
        let last = scanned.log.last(start);
        let (last, defect) = if !is_continued {
            (applied, Some(if last < applied { Defect::BehindStore } else { Defect::Diverged }))
        } else if scanned.has_unread_data && block_on(Watermark::read(&disk, dir))?.is_none() {
            (last, Some(Defect::UnreadData))
        } else {
            (last, None)
        };
        Ok(Self::new(dir, scanned, applied, last, defect))
    }

    fn salvage(dir: &Path, applied: LogPosition, damage: WalError) -> Result<Self, ToolError> {
        let disk = RealDisk::default();
        let Some(owner) = block_on(wal::read_owner(&disk, dir))? else { return Err(damage.into()) };
        // Entries that follow damage could not be read back after an eviction.
        let scanned = block_on(wal::scan_intact(&disk, dir, owner, applied, u64::MAX))?;
        let last = scanned.log.last(applied);
        Ok(Self::new(dir, scanned, applied, last, Some(Defect::Corrupt(damage))))
    }

    fn new(dir: &Path, scanned: Scanned, start: LogPosition, last: LogPosition, defect: Option<Defect>) -> Self {
        let mut new =
            Self { log: scanned.log, start, last, defect, reader: EntryReader::new(RealDisk::default(), dir) };
        // The member may have been a deposed leader, whose uncommitted entries the snapshot has discarded.
        if let Some(ReceivedSnapshot { index, commit }) = scanned.received {
            (new.last, new.defect) = (new.position_up_to(commit), Some(Defect::Snapshot(index)));
        }
        new
    }

    /// The entry at `index`, or the nearest one from `start` to `last`.
    fn position_up_to(&self, index: Index) -> LogPosition {
        let index = index.clamp(self.start.index, self.last.index);
        LogPosition::new(index, self.log.term_at(self.start, index).expect("the log has no gaps"))
    }

    /// The last entry that is known to be committed.
    pub(super) fn committed(&self) -> LogPosition {
        self.position_up_to(self.log.hard_state.commit)
    }

    /// Whether this log has the entries of `other` up to `position`. Both must have the same start.
    pub(super) fn agrees_with(&self, other: &Self, position: LogPosition) -> bool {
        // A forced cluster can reuse terms and indexes, but begins with membership changes.
        let changes = |it: &Self| {
            it.log
                .changes()
                .into_iter()
                .filter(|change| (it.start.index.next()..=position.index).contains(&change.index))
                .collect::<Vec<_>>()
        };
        self.position_up_to(position.index) == position && changes(self) == changes(other)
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
