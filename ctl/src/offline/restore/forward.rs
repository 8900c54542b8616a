//! Rolls a backup forward by replaying a member's WAL onto a copy, using the server's own apply code.
//!
//! Entries past the WAL's commit index are replayed too: after a crash they can include acknowledged writes.

use std::path::Path;

use detcd_core::raft::LogPosition;
use detcd_io::disk::RealDisk;
use detcd_io::store::Store;
use detcd_io::store::lmdb::Lmdb;
use detcd_io::wal::{self, Recovered};
use detcd_io::workers::replay::replay;

use crate::offline::source::Source;
use crate::offline::{ToolError, lmdb_copy, load, now, refused};
use crate::output::note;

/// Builds a store in `scratch` and replays the WAL until it reaches `revision` or the WAL ends.
pub(super) fn forward(backup: &Source, log: &Path, revision: i64, scratch: &Path) -> Result<Source, ToolError> {
    let store = load(lmdb_copy::copy(backup, scratch)?)?;
    if store.current() < revision {
        let recovered = log_behind(&store, log)?;
        let mut reader = wal::EntryReader::new(RealDisk::default(), log);
        while store.current() < revision {
            let entries = now(reader.batch_after(&recovered, store.applied().index))?;
            if entries.is_empty() {
                break;
            }
            now(replay(&store, entries, revision))?;
        }
        if recovered.hard_state.commit < store.applied().index && store.membership().iter().len() > 1 {
            note(
                "Note: the last entries were not known to be committed; if this member was cut off, take another one's log",
            );
        }
    }
    Ok(Source::made_of(&backup.path, store.backend().clone()))
}

fn log_behind(store: &Store<Lmdb>, log: &Path) -> Result<Recovered, ToolError> {
    let (disk, applied) = (RealDisk::default(), store.applied());
    let end = LogPosition::new(applied.index, applied.term);
    let oldest_file = now(wal::names(&disk, log))?.first().map(|name| name.index);
    let mut marks = now(wal::marks(&disk, log))?.into_iter().map(|record| record.mark);
    let Some(start) = marks.rfind(|mark| oldest_file <= Some(mark.index) && mark.index <= end.index) else {
        let cause = format!(
            "the log does not reach back to the backup's entry {}: take a newer backup; --max-wals keeps more",
            end.index
        );
        return Err(refused(log, cause));
    };
    let read = now(wal::read_within(&disk, log, start, wal::SCAN_BYTES))?;
    let membership = store.membership();
    let is_known = membership.iter().len() == 0 || membership.get(read.metadata.member).is_some();
    if !is_known || read.term_at(start, end.index) != Some(end.term) {
        let cause = "the log does not go on from this backup: take that of a member that was in the cluster when the backup was made";
        return Err(refused(log, cause.to_owned()));
    }
    Ok(read)
}
