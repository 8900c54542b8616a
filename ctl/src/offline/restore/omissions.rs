//! Finds the writes that a WAL replay would omit.
//!
//! Invariant: an omission is never silent. If a WAL proves one, the restore needs `--accept-data-loss`. If a live copy
//! can explain it, or the files cannot rule it out, the restore warns.

use detcd_core::raft::LogPosition;
use detcd_io::fault::Fault;

use super::forward::WalReplay;
use crate::offline::continuation::{Continuation, Defect};
use crate::offline::source::{NO_WAIT, Source};
use crate::offline::wal_span::{WalSpan, last_synced};
use crate::offline::{ToolError, refused};
use crate::text::eprint_line;

const OTHER_WAL: &str = "use another member's WAL";
const OWN_WAL: &str = "omit --from-data-dir and --from-wal-dir";

fn describe(position: LogPosition) -> String {
    format!("entry {} of term {}", position.index, position.term.0)
}

impl WalReplay {
    /// `end` is the last replayed entry. With a target revision, later writes are meant to be omitted.
    pub(super) fn check_omissions(
        &self,
        replayed: &Continuation,
        end: LogPosition,
        has_target: bool,
    ) -> Result<(), ToolError> {
        self.compare_with_store(replayed, end, has_target);
        self.compare_with_own_wal(replayed, end, has_target)?;
        match &replayed.defect {
            // Records after the damage may replace entries before it, so a target does not make the damage harmless.
            Some(defect @ Defect::Corrupt(_)) => {
                let synced = last_synced(&self.wal_dir).map(|it| format!(", and the last synced one is {}", it.index));
                let intact = replayed.last.index;
                self.omit(
                    &format!("{defect}; the last intact entry is {intact}{}", synced.unwrap_or_default()),
                    OTHER_WAL,
                )
            }
            None => Ok(()),
            Some(_) if has_target => Ok(()),
            Some(defect @ Defect::Snapshot(_)) if self.is_own => {
                self.omit(&defect.to_string(), "start that member with --force-new-cluster, which installs it")
            }
            Some(defect @ Defect::Snapshot(_)) => self.omit(&defect.to_string(), OTHER_WAL),
            Some(defect) => {
                eprint_line(format!("Warning: {}: {defect}. The newest writes may be missing", self.wal_dir.display()));
                Ok(())
            }
        }
    }

    pub(super) fn omit(&self, cause: &str, remedy: &str) -> Result<(), ToolError> {
        if !self.accepts_loss {
            let cause = format!("{cause}. Writes may be lost: {remedy}, or add --accept-data-loss");
            return Err(refused(&self.wal_dir, cause));
        }
        eprint_line(format!("Warning: {}: {cause}", self.wal_dir.display()));
        Ok(())
    }

    /// Warns if the store beside the WAL is ahead of it, unless that store is corrupt or in use.
    fn compare_with_store(&self, replayed: &Continuation, end: LogPosition, has_target: bool) {
        // The leader of a later term may have replaced entries that were not committed.
        let may_be_replaced = |applied: LogPosition| replayed.committed() < end && end.term < applied.term;
        if let Some(data_dir) = &self.data_dir
            && let Ok(applied) = Source::open_data_dir(data_dir, NO_WAIT).and_then(|store| store.applied())
            && replayed.last < applied
            && (!has_target || may_be_replaced(applied))
        {
            let (name, last, applied) = (data_dir.display(), describe(replayed.last), describe(applied));
            eprint_line(format!(
                "Warning: the WAL can be replayed up to {last}, but the store of {name} has {applied}. To keep its writes, restore {name} itself"
            ));
        }
    }

    /// Compares the replay with the WAL of the restored directory. A killed member has its newest writes only there.
    fn compare_with_own_wal(
        &self,
        replayed: &Continuation,
        end: LogPosition,
        has_target: bool,
    ) -> Result<(), ToolError> {
        let Some(own_wal) = &self.displaced_wal_dir else { return Ok(()) };
        let name = own_wal.display();
        if !own_wal.try_exists().map_err(Fault::disk("look for", own_wal))? {
            eprint_line(format!(
                "Warning: there is no {name}. If that member ran with --wal-dir, its WAL may have later writes: compare with detcdutl survivors --wal-dir"
            ));
            return Ok(());
        }
        // If that WAL cannot be read at all, the other one must remain usable.
        if let Ok(own) = Continuation::read(own_wal, replayed.start) {
            // A forced cluster has a later term, although it may lack committed entries.
            let is_behind = end < own.last || end.index < own.committed().index;
            if is_behind && !has_target {
                return self.omit(&format!("it lacks the newest entries of {name}"), OWN_WAL);
            }
            if !(if is_behind { own.agrees_with(replayed, end) } else { replayed.agrees_with(&own, own.committed()) }) {
                return self.omit(&format!("its entries differ from those of {name}"), OWN_WAL);
            }
        }
        if has_target {
            return Ok(());
        }
        let span = WalSpan::read(own_wal);
        match (span.as_ref().map_or_else(|_| last_synced(own_wal), |span| Some(span.last)), span) {
            (Some(last), _) if end < last => self
                .omit(&format!("the replay ends at {}, but {name} had {}", describe(end), describe(last)), OTHER_WAL),
            (_, Err(damage)) => {
                eprint_line(format!("Warning: cannot check {name} for later writes: {damage}"));
                Ok(())
            }
            (_, Ok(_)) => Ok(()),
        }
    }
}
