//! Finds acknowledged writes that a replay to the end of a WAL would omit.
//!
//! Invariant: such a restore is never silent. It is refused if the files prove the omission, and warns if they cannot
//! rule it out. The operator accepts an omission by naming the last revision.

use std::path::Path;

use detcd_core::ids::Index;
use detcd_core::raft::LogPosition;
use detcd_io::disk::RealDisk;
use detcd_io::fault::Fault;
use detcd_io::wal::{self, DecodeErrorKind, WalError, Watermark};

use crate::offline::wal_span::WalSpan;
use crate::offline::{ToolError, block_on, refused};
use crate::text::eprint_line;

/// The result of a replay to the end of a WAL.
pub(super) struct Replayed<'a> {
    pub(super) wal_dir: &'a Path,
    /// The last entry of the backup.
    pub(super) start: LogPosition,
    pub(super) end: LogPosition,
    pub(super) revision: i64,
}

/// Checks that the WAL has all of its synced records after `start`. A replay takes a missing tail for a torn write.
pub(super) fn verify_tail(wal_dir: &Path, start: Index) -> Result<(), WalError> {
    let disk = RealDisk::default();
    block_on(async {
        let result = wal::verify_synced(&disk, wal_dir, start).await;
        // A member starts on such a copy too.
        if let Err(WalError::Corrupt(damage)) = &result
            && matches!(damage.kind, DecodeErrorKind::BehindWatermark { .. })
            && let Some(watermark) = Watermark::read(&disk, wal_dir).await?
            && watermark.is_copy(&disk, wal_dir).await
            && wal::is_at_end(&disk, damage).await
        {
            let (name, synced) = (wal_dir.display(), watermark.last);
            eprint_line(format!(
                "Warning: {name} was synced up to entry {synced} but ends earlier, as in a live copy: the newest writes may be missing"
            ));
            return Ok(());
        }
        result
    })
}

impl Replayed<'_> {
    /// Refuses the restore, because `error` has ended the replay early.
    pub(super) fn refuse_lost_tail(&self, error: &WalError) -> ToolError {
        refused(self.wal_dir, format!("{error}; {}", self.remedy_for_lost_entries()))
    }

    /// Compares the replay with the WAL of the restored directory. A killed member has its newest writes only there.
    pub(super) fn check_own_wal(&self, own_wal: &Path) -> Result<(), ToolError> {
        let name = own_wal.display();
        if !own_wal.try_exists().map_err(Fault::disk("look for", own_wal))? {
            eprint_line(format!(
                "Warning: there is no {name}. If that member ran with --wal-dir, its WAL may have later writes: compare with detcdutl survivors --wal-dir"
            ));
            return Ok(());
        }
        let lacks =
            |remedy: &str| Err(refused(self.wal_dir, format!("it lacks the newest entries of {name}; {remedy}")));
        let accept = format!("To lose them, add --to-revision {}", self.revision);
        let damage = match WalSpan::read(own_wal) {
            Ok(own) if own.last <= self.end => return Ok(()),
            Ok(_) => return lacks(&format!("to keep them, omit --from-data-dir and --from-wal-dir. {accept}")),
            Err(damage) => damage,
        };
        // If even these reads fail, the other WAL is all that is left, and must remain usable.
        if self.last_intact(own_wal).is_some_and(|intact| self.end < intact) {
            return lacks(&format!(
                "that WAL is corrupt, so to keep them, start its member with --force-new-cluster. {accept}"
            ));
        }
        // No entry has a later term than the vote.
        if let Ok(Some(watermark)) = block_on(Watermark::read(&RealDisk::default(), own_wal))
            && self.end < LogPosition::new(watermark.last, watermark.ballot.term)
        {
            let (end, synced) = (self.end.index, watermark.last);
            let cause = format!("it ends at entry {end}, and may lack writes of the corrupt {name}");
            let remedy = self.remedy_for_lost_entries();
            return Err(refused(self.wal_dir, format!("{cause}, which was synced up to entry {synced}; {remedy}")));
        }
        eprint_line(format!("Warning: cannot check {name} for later writes: {damage}"));
        Ok(())
    }

    fn last_intact(&self, wal_dir: &Path) -> Option<LogPosition> {
        let disk = RealDisk::default();
        let owner = block_on(wal::read_owner(&disk, wal_dir)).ok()??;
        Some(block_on(wal::read_intact(&disk, wal_dir, owner, self.start, 0)).ok()?.last(self.start))
    }

    fn remedy_for_lost_entries(&self) -> String {
        format!("use another member's WAL, or accept the loss with --to-revision {}", self.revision)
    }
}
