//! Reads a restore point synchronously, so that it can be a [`Source`](super::source::Source).

use std::cell::Cell;
use std::path::Path;

use detcd_backup::error::BackupError;
use detcd_backup::replay::Replay;
use detcd_io::fault::Fault;
use detcd_io::store::buckets::Bucket;
use detcd_io::store::checked::summary::{Digests, TableDigest};
use tokio::runtime::Handle;

use super::source::{OnRow, invalid_store};

pub(super) struct ArchiveSource {
    replay: Replay,
    runtime: Handle,
    key_digest: Cell<TableDigest>,
}

impl ArchiveSource {
    pub(super) fn new(replay: Replay, runtime: Handle) -> Self {
        Self { replay, runtime, key_digest: Cell::default() }
    }

    pub(super) fn scan(&self, url: &Path, table: Bucket, on_row: &mut OnRow<'_>) -> Result<(), Fault> {
        let mut on_row = |key: &[u8], value: &[u8]| Ok(on_row(key, value)?);
        let result = match table {
            Bucket::Key => {
                self.runtime.block_on(self.replay.scan_keys(&mut on_row)).map(|digest| self.key_digest.set(digest))
            }
            _ => self.replay.scan_table(table, &mut on_row),
        };
        result.map_err(|error| match (error.hint().filter(|_| error.damaged_object().is_none()), error) {
            (_, BackupError::Local(fault)) => fault,
            (Some(hint), error) => invalid_store(url, format!("{error}; {hint}")),
            (None, error) => invalid_store(url, error.to_string()),
        })
    }

    /// The digests recorded at backup time. Complete once the key history has been scanned.
    pub(super) fn recorded_digests(&self) -> Digests {
        let mut digests = *self.replay.table_digests();
        digests[Bucket::Key.position()] = self.key_digest.get();
        digests
    }
}
