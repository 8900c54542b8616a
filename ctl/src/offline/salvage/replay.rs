//! Adds the writes that are only in the WAL to a salvaged backup. After a crash, those are the newest ones.

use std::path::Path;
use std::time::Duration;

use detcd_io::fault::Fault;
use detcd_io::store::Store;
use detcd_io::store::buckets::Bucket;
use detcd_io::store::lmdb::Lmdb;

use super::Backup;
use crate::offline::continuation::Continuation;
use crate::offline::restore::forward::{read_wal_after, replay_until};
use crate::offline::source::Source;
use crate::offline::{ToolError, lmdb_copy, load_store};
use crate::text::eprint_line;

/// A backup after a replay.
pub(super) struct Replayed {
    pub(super) entries: u64,
    pub(super) keys: usize,
    pub(super) revision: i64,
}

/// Replays the entries that follow the backup at `path`, and replaces that file. Returns `None` if there are none. An
/// error leaves the file as it was.
pub(super) fn onto_backup(path: &Path, wal_dir: &Path) -> Result<Option<Replayed>, ToolError> {
    let backup = Source::open(path, Duration::ZERO)?;
    let start = backup.applied()?;
    // This check comes first, because the replay needs a copy of the whole backup.
    let Continuation { last, defect, .. } = Continuation::read(wal_dir, start)?;
    if let Some(defect) = defect {
        eprint_line(format!("Warning: the backup may lack writes that were only in the WAL: {defect}"));
    }
    if last == start {
        return Ok(None);
    }
    let parent = std::path::absolute(path).map_err(Fault::disk("find", path))?.with_file_name("");
    let scratch = tempfile::tempdir_in(&parent).map_err(Fault::disk("create a directory in", &parent))?;
    let store = load_store(lmdb_copy::copy(&backup, &scratch.path().join("replayed"))?)?;
    let mut continuation = read_wal_after(&store, wal_dir, None)?;
    replay_until(&store, &mut continuation, last.index, i64::MAX)?;
    save(&store, path)?;
    let entries = store.applied().index.distance_from(start.index);
    Ok(Some(Replayed { entries, keys: store.live_keys(), revision: store.current() }))
}

fn save(store: &Store<Lmdb>, path: &Path) -> Result<(), Fault> {
    let source = Source::from_store(path, store.backend().clone());
    let mut backup = Backup::create(path)?;
    for bucket in Bucket::ALL {
        backup.writer.bucket(bucket.name().as_bytes());
        if bucket != Bucket::Alarm {
            source.scan(bucket.name(), &mut |key, value| backup.write_row(key, value))?;
        }
    }
    backup.finish()
}
