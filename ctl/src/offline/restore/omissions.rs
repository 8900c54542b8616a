//! Finds the writes that a WAL replay would omit.
//!
//! Invariant: an omission is never silent. If the files prove one, the restore needs `--accept-data-loss`. If they
//! cannot rule one out, it warns.

use std::path::Path;

use detcd_core::raft::LogPosition;
use detcd_io::disk::RealDisk;
use detcd_io::fault::Fault;
use detcd_io::wal::Watermark;

use super::forward::WalReplay;
use crate::offline::continuation::{Continuation, Defect, NOT_CONTINUED};
use crate::offline::source::{NO_WAIT, Source};
use crate::offline::wal_span::WalSpan;
use crate::offline::{ToolError, block_on, refused};
use crate::text::eprint_line;

impl WalReplay {
    /// `start` is the backup's position. With a `target` revision, later writes are meant to be omitted.
    pub(super) fn check_omissions(
        &self,
        start: LogPosition,
        continuation: &Continuation,
        target: Option<i64>,
    ) -> Result<(), ToolError> {
        let end = continuation.last;
        if matches!(continuation.defect, Some(Defect::BehindStore)) && !self.is_own {
            return Err(refused(&self.wal_dir, NOT_CONTINUED.to_owned()));
        }
        if target.is_none() {
            self.check_store(end)?;
            self.check_own_wal(start, end)?;
        }
        match &continuation.defect {
            // Records after the damage may replace entries before it, so a target does not make the damage harmless.
            Some(defect @ Defect::Corrupt(_)) => {
                let synced = last_synced(&self.wal_dir).map(|it| format!(", of {} that were synced", it.index));
                let cause = format!("{defect}. The replay ends at entry {}{}", end.index, synced.unwrap_or_default());
                self.omit(&cause, "use another member's WAL")
            }
            Some(defect @ Defect::Snapshot(_)) if target.is_none() => {
                self.omit(&defect.to_string(), "use a newer backup, or another member's WAL")
            }
            Some(defect) if target.is_none() => {
                let name = self.wal_dir.display();
                eprint_line(format!("Warning: {name}: {defect}, as in a live copy. The newest writes may be missing"));
                Ok(())
            }
            Some(_) | None => Ok(()),
        }
    }

    fn omit(&self, cause: &str, remedy: &str) -> Result<(), ToolError> {
        if !self.accepts_loss {
            let cause =
                format!("{cause}. To keep the writes, {remedy}. To restore without them, add --accept-data-loss");
            return Err(refused(&self.wal_dir, cause));
        }
        eprint_line(format!("Warning: {}: {cause}", self.wal_dir.display()));
        Ok(())
    }

    /// Compares the replay with the store beside the WAL, unless that is corrupt or in use.
    fn check_store(&self, end: LogPosition) -> Result<(), ToolError> {
        let Some(data_dir) = &self.data_dir else { return Ok(()) };
        match Source::open_data_dir(data_dir, NO_WAIT).and_then(|store| store.applied()) {
            Ok(applied) if end < applied => {
                let (name, end, applied) = (data_dir.display(), end.index, applied.index);
                let cause = format!("the replay ends at entry {end}, but the store of {name} has entry {applied}");
                self.omit(&cause, &format!("restore {name} itself"))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Compares the replay with the WAL of the restored directory. A killed member has its newest writes only there.
    fn check_own_wal(&self, start: LogPosition, end: LogPosition) -> Result<(), ToolError> {
        let Some(own_wal) = &self.displaced_wal_dir else { return Ok(()) };
        let name = own_wal.display();
        if !own_wal.try_exists().map_err(Fault::disk("look for", own_wal))? {
            eprint_line(format!(
                "Warning: there is no {name}. If that member ran with --wal-dir, its WAL may have later writes: compare with detcdutl survivors --wal-dir"
            ));
            return Ok(());
        }
        // If that WAL cannot be read at all, the other one must remain usable.
        if Continuation::read(own_wal, start).is_ok_and(|own| end < own.last) {
            let cause = format!("it lacks the newest entries of {name}");
            return self.omit(&cause, "omit --from-data-dir and --from-wal-dir");
        }
        let span = WalSpan::read(own_wal);
        match (span.as_ref().map_or_else(|_| last_synced(own_wal), |span| Some(span.last)), span) {
            (Some(last), _) if end < last => {
                let cause = format!("the replay ends at entry {}, but {name} had entry {}", end.index, last.index);
                self.omit(&cause, "use another member's WAL")
            }
            (_, Err(damage)) => {
                eprint_line(format!("Warning: cannot check {name} for later writes: {damage}"));
                Ok(())
            }
            (_, Ok(_)) => Ok(()),
        }
    }
}

/// The last entry that the watermark records. Its term is at most that of the vote, which stands in for it.
fn last_synced(wal_dir: &Path) -> Option<LogPosition> {
    let watermark = block_on(Watermark::read(&RealDisk::default(), wal_dir)).ok()??;
    Some(LogPosition::new(watermark.last, watermark.ballot.term))
}
