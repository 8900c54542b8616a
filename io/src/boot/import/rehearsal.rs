//! Runs the steps of an import without writing to etcd's files, for `detcdutl preflight`.

use std::path::{Path, PathBuf};

use super::source::Source;
use super::{copy, digest_of, preflight};
use crate::boot::execute::BootError;
use crate::boot::inspect::MemberPaths;
use crate::disk::Disk;
use crate::fault::Fault;
use crate::store::backend::Backend;

/// Checks a data directory's database against its WAL. Returns the database that a start would import.
///
/// # Errors
/// A start would refuse the import, or a file cannot be read.
pub async fn check_directory<D: Disk>(disk: &D, paths: &MemberPaths) -> Result<PathBuf, BootError> {
    let source = preflight::open_source(disk, paths).await?;
    preflight::check_with(disk, paths, None, &source).await?;
    Ok(source.path().to_owned())
}

/// Copies a database into an empty store in `directory`, and verifies the copy. `on_read` gets the bytes read so far.
///
/// # Errors
/// The database cannot be imported, or a disk operation failed.
pub async fn import<D: Disk, B: Backend>(
    disk: &D,
    database: &Path,
    store: &B,
    directory: &Path,
    mut on_read: impl FnMut(u64),
) -> Result<(), Fault> {
    let source = Source::open(disk, database.to_owned()).await?;
    if copy(disk, &source, store, directory, |_, read| on_read(read)).await? != digest_of(store)? {
        return Err(source.invalid("the imported rows differ from the source".to_owned()));
    }
    Ok(())
}
