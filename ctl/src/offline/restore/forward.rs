//! Rolls a backup forward by replaying a member's WAL onto a copy, using the server's own apply code.
//!
//! Entries past the WAL's commit index are replayed too: after a crash they can include acknowledged writes.

use std::path::Path;

use detcd_core::raft::LogPosition;
use detcd_io::disk::RealDisk;
use detcd_io::store::Store;
use detcd_io::store::lmdb::Lmdb;
use detcd_io::wal::{self, Recovered, WalError};
use detcd_io::workers::replay::replay;

use crate::offline::source::Source;
use crate::offline::{ToolError, block_on, lmdb_copy, load_store, refused};
use crate::text::eprint_line;

/// Builds a store in `scratch` and replays the WAL until it reaches `revision` or the WAL ends.
pub(super) fn roll_forward(
    backup: &Source,
    wal_dir: &Path,
    revision: i64,
    scratch: &Path,
) -> Result<Source, ToolError> {
    let store = load_store(lmdb_copy::copy(backup, scratch)?)?;
    if store.current() < revision {
        let recovered = read_wal_after(&store, wal_dir).map_err(|error| explain_corruption(error, wal_dir))?;
        let mut reader = wal::EntryReader::new(RealDisk::default(), wal_dir);
        while store.current() < revision {
            let entries = block_on(reader.batch_after(&recovered, store.applied().index))?;
            if entries.is_empty() {
                break;
            }
            block_on(replay(&store, entries, revision))?;
        }
        if recovered.hard_state.commit < store.applied().index && store.membership().iter().len() > 1 {
            eprint_line(
                "Note: the last entries were not known to be committed; if this member was partitioned, use another member's WAL",
            );
        }
    }
    Ok(Source::from_store(&backup.path, store.backend().clone()))
}

/// Records after the damage may replace entries before it, so only the operator may decide to ignore them.
fn explain_corruption(error: ToolError, wal_dir: &Path) -> ToolError {
    let ToolError::Wal(WalError::Corrupt(damage)) = error else { return error };
    let cause = format!(
        "{damage}; use another member's WAL. Otherwise, pass an edited copy as --from-wal-dir. For a point before \
         the damage, truncate that segment to {} bytes and remove the later ones. If the backup is newer than that \
         segment, remove it and the earlier ones",
        damage.offset
    );
    refused(wal_dir, cause)
}

pub(in crate::offline) fn read_wal_after(store: &Store<Lmdb>, wal_dir: &Path) -> Result<Recovered, ToolError> {
    let disk = RealDisk::default();
    let applied = store.applied();
    let end = LogPosition::new(applied.index, applied.term);
    let oldest_file = block_on(wal::list_segments(&disk, wal_dir))?.first().map(|name| name.index);
    let mut snapshots = block_on(wal::snapshot_records(&disk, wal_dir))?.into_iter().map(|record| record.position);
    let Some(start) = snapshots.rfind(|snapshot| oldest_file <= Some(snapshot.index) && snapshot.index <= end.index)
    else {
        let cause = format!(
            "the WAL does not reach back to the backup's entry {}: use a newer backup; --max-wals retains more",
            end.index
        );
        return Err(refused(wal_dir, cause));
    };
    let recovered = block_on(wal::read_within(&disk, wal_dir, start, wal::SCAN_BYTES))?;
    let membership = store.membership();
    let is_known = membership.iter().len() == 0 || membership.get(recovered.metadata.member).is_some();
    if !is_known || recovered.term_at(start, end.index) != Some(end.term) {
        let cause =
            "the WAL does not continue this backup: use the WAL of a member that was in the cluster at backup time";
        return Err(refused(wal_dir, cause.to_owned()));
    }
    Ok(recovered)
}
