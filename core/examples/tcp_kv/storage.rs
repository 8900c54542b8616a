//! The WAL: one file with a checkpoint, followed by Raft's writes.
//!
//! A snapshot replaces the file by a rename, so its data and its log position become durable together. At boot, an
//! incomplete last write is discarded, because it was never synced. Any other corruption stops the member.

use std::fs::{self, File};
use std::io::{BufReader, ErrorKind};
use std::mem;
use std::path::{Path, PathBuf};

use detcd_core::raft::{Restored, Snapshot, Sync, Write};
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::{Result, frame};

#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Checkpoint {
    pub(crate) restored: Restored,
    /// As of `restored.applied`.
    pub(crate) state: State,
}

pub(crate) struct Storage {
    /// The file's contents, with all writes replayed.
    pub(crate) checkpoint: Checkpoint,
    directory: PathBuf,
    file: File,
    unreported_writes: u32,
    needs_sync: bool,
    _lock: File,
}

impl Storage {
    /// Uses `first_boot` only if the directory has no WAL.
    pub(crate) fn open(directory: &Path, first_boot: Checkpoint) -> Result<Self> {
        fs::create_dir_all(directory)?;
        File::open(directory.join(".."))?.sync_all()?;
        let lock = File::open(directory)?;
        lock.try_lock().map_err(|error| format!("failed to lock the directory: {error}"))?;
        let checkpoint = match File::open(directory.join("wal")) {
            Err(error) if error.kind() == ErrorKind::NotFound => first_boot,
            file => load(BufReader::new(file?)).map_err(|error| format!("failed to load the WAL: {error}"))?,
        };
        let file = replace(directory, &checkpoint)?;
        Ok(Self { checkpoint, directory: directory.into(), file, unreported_writes: 0, needs_sync: false, _lock: lock })
    }

    /// `snapshot_data` accompanies a write that has a snapshot.
    pub(crate) fn append(&mut self, write: Write, snapshot_data: Option<State>) -> Result<()> {
        self.unreported_writes += 1;
        self.needs_sync |= write.sync == Sync::Required;
        self.checkpoint.restored.replay(write.clone())?;
        match snapshot_data {
            Some(state) => self.save(state),
            None => Ok(frame::write(&self.file, &write)?),
        }
    }

    /// Completes all writes since the last call with at most one fsync, and returns their number.
    pub(crate) fn sync(&mut self) -> Result<u32> {
        if mem::take(&mut self.needs_sync) {
            self.file.sync_data()?;
        }
        Ok(mem::take(&mut self.unreported_writes))
    }

    pub(crate) fn compact(&mut self, snapshot: Snapshot, state: State) -> Result<()> {
        self.checkpoint.restored.compact(snapshot);
        self.save(state)
    }

    fn save(&mut self, state: State) -> Result<()> {
        self.checkpoint.state = state;
        self.file = replace(&self.directory, &self.checkpoint)?;
        Ok(())
    }
}

fn load(mut file: BufReader<File>) -> Result<Checkpoint> {
    let mut checkpoint: Checkpoint = frame::read(&mut file)?;
    loop {
        match frame::read(&mut file) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(checkpoint),
            write => checkpoint.restored.replay(write?)?,
        }
    }
}

fn replace(directory: &Path, checkpoint: &Checkpoint) -> Result<File> {
    let file = File::create(directory.join("wal.tmp"))?;
    frame::write(&file, checkpoint)?;
    file.sync_all()?;
    fs::rename(directory.join("wal.tmp"), directory.join("wal"))?;
    File::open(directory)?.sync_all()?;
    Ok(file)
}
