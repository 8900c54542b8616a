//! Rolls a backup forward by replaying a member's WAL onto a copy, using the server's own apply code.
//!
//! Entries past the WAL's commit index are replayed too: after a crash they can include acknowledged writes.

use std::path::{Path, PathBuf};

use detcd_core::ids::Index;
use detcd_core::raft::LogPosition;
use detcd_io::disk::RealDisk;
use detcd_io::store::Store;
use detcd_io::store::lmdb::Lmdb;
use detcd_io::wal;
use detcd_io::workers::replay::replay;

use super::lineage::Origin;
use crate::offline::continuation::{Continuation, Defect, NOT_CONTINUED};
use crate::offline::source::Source;
use crate::offline::{ToolError, block_on, lmdb_copy, load_store, refused};
use crate::text::eprint_line;

/// The WAL to replay, and the other files that may have later writes.
#[derive(Clone, Debug)]
pub(super) struct WalReplay {
    pub(super) wal_dir: PathBuf,
    /// Whether the backup is the data directory to which the WAL belongs.
    pub(super) is_own: bool,
    /// The data directory to which the WAL belongs, if it is another one.
    pub(super) data_dir: Option<PathBuf>,
    /// The WAL of the restored data directory, if another one is replayed. It need not exist.
    pub(super) displaced_wal_dir: Option<PathBuf>,
    pub(super) accepts_loss: bool,
    /// Whether the user vouches that the backup and the WAL have the same history.
    pub(super) accepts_unconfirmed: bool,
}

impl WalReplay {
    /// Builds a store in `scratch` and replays the WAL until it reaches `target` or the WAL ends.
    pub(super) fn roll_forward(
        &self,
        backup: &Source,
        target: Option<i64>,
        scratch: &Path,
    ) -> Result<Source, ToolError> {
        let store = load_store(lmdb_copy::copy(backup, scratch)?)?;
        if target.is_none_or(|revision| store.current() < revision) {
            self.replay_onto(&store, target, scratch)?;
        } else if let Some(target) = target.filter(|_| !self.is_own) {
            self.check_without_replay(&store, target, scratch)?;
        }
        Ok(Source::from_store(&backup.path, store.backend().clone()))
    }

    fn replay_onto(&self, store: &Store<Lmdb>, target: Option<i64>, scratch: &Path) -> Result<(), ToolError> {
        let own_owner = self.displaced_wal_dir.as_ref().map(|dir| block_on(wal::read_owner(&RealDisk::default(), dir)));
        let cluster = own_owner.and_then(|owner| Some(owner.ok()??.cluster));
        let mut continuation = read_wal_after(store, &self.wal_dir, cluster)?;
        if matches!(continuation.defect, Some(Defect::BehindStore)) && !self.is_own {
            return Err(refused(&self.wal_dir, NOT_CONTINUED.to_owned()));
        }
        let origin = (!self.is_own).then(|| Origin::of(store)).transpose()?;
        let revision = target.unwrap_or(i64::MAX);
        let mut doubt = None;
        if let Some(origin) = &origin {
            let witness = self.open_witness();
            if let Ok(witness) = &witness {
                replay_until(store, &mut continuation, witness.index, revision)?;
            }
            doubt = self.check_against(witness, origin, store, scratch)?;
        }
        replay_until(store, &mut continuation, Index(u64::MAX), revision)?;
        if let Some(defect) = continuation.defect.as_ref().filter(|_| Some(store.current()) < target) {
            let cause = format!("the replay ends at revision {}, before {revision}: {defect}", store.current());
            return Err(refused(&self.wal_dir, format!("{cause}; use a newer backup, or another member's WAL")));
        }
        self.check_omissions(&continuation, last_applied(store), target.is_some())?;
        if let Some((origin, doubt)) = origin.zip(doubt) {
            self.check_wal_alone(&origin, &doubt)?;
        }
        if continuation.committed().index < store.applied().index && store.membership().iter().len() > 1 {
            eprint_line(
                "Note: the last entries were not known to be committed; if this member was partitioned, use another member's WAL",
            );
        }
        Ok(())
    }
}

/// Applies entries until the store reaches `index` or `revision`, or the WAL ends.
pub(in crate::offline) fn replay_until(
    store: &Store<Lmdb>,
    wal: &mut Continuation,
    index: Index,
    revision: i64,
) -> Result<(), ToolError> {
    while store.applied().index < index && store.current() < revision {
        let mut entries = wal.batch_after(store.applied().index)?;
        entries.retain(|entry| entry.index <= index);
        if entries.is_empty() {
            break;
        }
        block_on(replay(store, entries, revision))?;
    }
    Ok(())
}

fn last_applied(store: &Store<Lmdb>) -> LogPosition {
    let applied = store.applied();
    LogPosition::new(applied.index, applied.term)
}

/// A store does not record its `cluster`. If that is unknown, only its own members' WALs are accepted.
pub(in crate::offline) fn read_wal_after(
    store: &Store<Lmdb>,
    wal_dir: &Path,
    cluster: Option<u64>,
) -> Result<Continuation, ToolError> {
    let continuation = Continuation::read(wal_dir, last_applied(store))?;
    let (membership, owner) = (store.membership(), continuation.log.metadata);
    let is_known =
        membership.iter().len() == 0 || membership.get(owner.member).is_some() || cluster == Some(owner.cluster);
    if !is_known || matches!(continuation.defect, Some(Defect::Diverged)) {
        return Err(refused(wal_dir, NOT_CONTINUED.to_owned()));
    }
    Ok(continuation)
}
