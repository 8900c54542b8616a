//! Copies a source's rows into a new LMDB store, in transactions of bounded size.

use std::io::ErrorKind;
use std::path::Path;

use bytes::Bytes;
use detcd_io::fault::Fault;
use detcd_io::store::backend::{Backend as _, CommitOutcome, RawRow};
use detcd_io::store::buckets::Bucket;
use detcd_io::store::lmdb::Lmdb;

use super::block_on;
use super::source::Source;
use crate::output::progress::Progress;

/// Key and value bytes per transaction.
const BATCH_BYTES: u64 = 8 << 20;

/// Creates the store in `directory`, which must not exist yet.
pub(super) fn copy(source: &Source, directory: &Path) -> Result<Lmdb, Fault> {
    std::fs::create_dir(directory).map_err(Fault::disk("create", directory))?;
    let store = Lmdb::open(directory)?;
    let mut progress = Progress::new("copying");
    let mut rows = Vec::new();
    let mut read = 0;
    let mut written = 0;
    for bucket in Bucket::ALL {
        source.scan(bucket.name(), &mut |key, value| {
            rows.push(RawRow { bucket, key: Bytes::copy_from_slice(key), value: Some(Bytes::copy_from_slice(value)) });
            read += (key.len() + value.len()) as u64;
            if written + BATCH_BYTES <= read {
                write(&store, &std::mem::take(&mut rows), directory)?;
                written = read;
                progress.bytes(written, source.size()?);
            }
            Ok(())
        })?;
    }
    write(&store, &rows, directory).map(|()| store)
}

/// Writes `rows` in one durable transaction. `path` is used in error messages.
pub(super) fn write(store: &Lmdb, rows: &[RawRow], path: &Path) -> Result<(), Fault> {
    match block_on(store.load(rows))? {
        CommitOutcome::Done => Ok(()),
        CommitOutcome::NoSpace => Err(Fault::disk("write", path)(ErrorKind::StorageFull.into())),
    }
}
