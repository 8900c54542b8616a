//! Rolls a backup forward by replaying a member's WAL onto a copy, using the server's own apply code.
//!
//! Entries past the WAL's commit index are replayed too: after a crash they can include acknowledged writes.

use std::path::{Path, PathBuf};

use detcd_core::ids::Index;
use detcd_core::raft::LogPosition;
use detcd_io::disk::RealDisk;
use detcd_io::store::Store;
use detcd_io::store::lmdb::Lmdb;
use detcd_io::wal::{self, Recovered, WalError};
use detcd_io::workers::replay::replay;

use super::omissions::{self, Replayed};
use crate::offline::source::Source;
use crate::offline::{ToolError, block_on, lmdb_copy, load_store, refused};
use crate::text::eprint_line;

/// The WALs of one restore.
#[derive(Clone, Debug)]
pub(super) struct WalDirs {
    pub(super) replayed: PathBuf,
    /// The WAL of the restored data directory, if another member's is replayed. It need not exist.
    pub(super) own: Option<PathBuf>,
}

/// Builds a store in `scratch` and replays the WAL until it reaches `target` or the WAL ends.
pub(super) fn roll_forward(
    backup: &Source,
    wals: &WalDirs,
    target: Option<i64>,
    scratch: &Path,
) -> Result<Source, ToolError> {
    let store = load_store(lmdb_copy::copy(backup, scratch)?)?;
    match target {
        Some(revision) if revision <= store.current() => {}
        Some(_) => replay_until(&store, &wals.replayed, target)?,
        None => replay_to_end(&store, wals)?,
    }
    Ok(Source::from_store(&backup.path, store.backend().clone()))
}

fn replay_to_end(store: &Store<Lmdb>, wals: &WalDirs) -> Result<(), ToolError> {
    let (wal_dir, start) = (&*wals.replayed, last_applied(store));
    // This comes first, because the member may still be appending.
    let tail = omissions::verify_tail(wal_dir, start.index);
    replay_until(store, wal_dir, None)?;
    let replayed = Replayed { wal_dir, start, end: last_applied(store), revision: store.current() };
    tail.map_err(|error| replayed.refuse_lost_tail(&error))?;
    wals.own.as_deref().map_or(Ok(()), |own| replayed.check_own_wal(own))
}

fn replay_until(store: &Store<Lmdb>, wal_dir: &Path, target: Option<i64>) -> Result<(), ToolError> {
    let (recovered, skip) = read_wal_after(store, wal_dir).map_err(|error| explain_corruption(error, wal_dir))?;
    let revision = target.unwrap_or(i64::MAX);
    let mut reader = wal::EntryReader::new(RealDisk::default(), wal_dir);
    while store.current() < revision {
        let entries = block_on(reader.batch_after(&recovered, store.applied().index))?;
        if entries.is_empty() {
            break;
        }
        block_on(replay(store, entries, revision))?;
    }
    if let Some(skip) = skip.filter(|skip| target.is_none() || *skip <= store.applied().index) {
        let cause = format!(
            "the WAL lacks entries up to {skip}, which its member received as a snapshot: use a newer backup, or \
             another member's WAL"
        );
        return Err(refused(wal_dir, cause));
    }
    if recovered.hard_state.commit < store.applied().index && store.membership().iter().len() > 1 {
        eprint_line(
            "Note: the last entries were not known to be committed; if this member was partitioned, use another member's WAL",
        );
    }
    Ok(())
}

fn last_applied(store: &Store<Lmdb>) -> LogPosition {
    let applied = store.applied();
    LogPosition::new(applied.index, applied.term)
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

/// Also returns the index of the first snapshot from a leader after the store. The entries up to it are missing, or
/// include some that were never committed.
pub(in crate::offline) fn read_wal_after(
    store: &Store<Lmdb>,
    wal_dir: &Path,
) -> Result<(Recovered, Option<Index>), ToolError> {
    let disk = RealDisk::default();
    let end = last_applied(store);
    let oldest_file = block_on(wal::list_segments(&disk, wal_dir))?.first().map(|name| name.index);
    let records = block_on(wal::snapshot_records(&disk, wal_dir))?;
    let snapshots = || records.iter().map(|record| record.position);
    let Some(start) = snapshots().rfind(|snapshot| oldest_file <= Some(snapshot.index) && snapshot.index <= end.index)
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
    let skip = snapshots().find(|it| end.index < it.index && recovered.term_at(start, it.index) != Some(it.term));
    Ok((recovered, skip.map(|snapshot| snapshot.index)))
}
