//! Imports an etcd data directory: its database is copied into a staging store, verified there, and renamed into place.
//!
//! The import is crash-safe. Until the rename to `member/lmdb`, there is only a staging store, which the next start
//! discards. After the rename, there is a complete store that contains a marker, and the next start only finishes the
//! job: it renames etcd's database and removes the marker. A store with a marker has never been used.
//!
//! etcd's WAL and `.snap` files and the contents of its database are not modified. Any reason to reject the import is
//! detected before the first byte is written ([`fitness`]) or, for problems in the rows themselves, before the rename.

mod fitness;
pub mod rollback;
mod source;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use detcd_core::ids::Index;
use detcd_core::raft::snapshot::Snapshot;

use self::source::{Digest, Digesting, Source};
use super::execute::{BootError, Start};
use super::inspect::{MARKER, MemberPaths};
use super::plan::Import;
use crate::disk::{Access, Disk, File as _, Lock, exists, read_all, write_whole};
use crate::fault::Fault;
use crate::memory::Charge;
use crate::store::Store;
use crate::store::backend::{Backend, Committed, RawRow, Slice, Visit};
use crate::store::buckets::Bucket;
use crate::store::leases::LeaseSettings;
use crate::wal;

/// Maximum number of rows per import transaction.
const CHUNK_ROWS_MAX: usize = 10_000;
/// A transaction is committed once it reaches this size.
const CHUNK_BYTES_MAX: usize = 8 << 20;
/// Maximum page size in a snapshot from the leader. bbolt does not split a leaf of up to four rows, each of which may
/// have the maximum size.
const RECEIVED_PAGE_BYTES_MAX: u64 = 4 * crate::store::row_stream::FRAME_BYTES_MAX as u64;
/// A marker holds a single line.
const MARKER_BYTES_MAX: u64 = 4096;

/// Statistics of an import, for the server log.
struct Imported {
    digest: Digest,
    keys: usize,
    revision: i64,
    applied: Index,
}

/// Creates the store from etcd's database, or finishes an interrupted import.
pub(super) async fn import<D, B, F, O>(disk: &D, start: &Start, how: Import, open: &O) -> Result<(), BootError>
where
    D: Disk,
    B: Backend,
    F: Future<Output = Result<B, Fault>>,
    O: Fn(PathBuf) -> F,
{
    let places = &start.places;
    let _log = lock_log(disk, &places.wal_dir).await?;
    if how == Import::Finish {
        check_marker(disk, places).await?;
        return finish(disk, places).await;
    }
    if how == Import::Again && !rollback::choose_etcd_store(disk, start).await? {
        return Ok(());
    }
    let source = fitness::choose(disk, places).await?;
    fitness::check(disk, start, &source).await?;
    let staged = places.staged_store();
    discard(disk, &staged).await?;
    let imported = match stage(disk, start, &source, open).await {
        Ok(imported) => imported,
        Err(error) => {
            // Report the original error. The next start discards anything left behind.
            let _ = discard(disk, &staged).await;
            return Err(error);
        }
    };
    let marker = source.identity();
    write_whole(disk, &staged, MARKER, marker.as_bytes()).await?;
    disk.rename(&staged, &places.store()).await.map_err(Fault::disk("rename", &staged))?;
    sync(disk, &places.member()).await?;
    let Imported { digest, keys, revision, applied } = imported;
    tracing::info!(
        from = %source.path().display(), into = %places.store().display(), rows = digest.rows(), hash = format!("{:x}", digest.hash()), keys, revision,
        applied = applied.0, "imported the database of etcd"
    );
    finish(disk, places).await
}

/// Locks the last WAL segment, as etcd does, to keep etcd out while its files are read.
///
/// # Errors
/// Another process has the WAL open, or a disk operation failed.
pub async fn lock_log<D: Disk>(disk: &D, wal_dir: &Path) -> Result<Option<D::File>, BootError> {
    let Some(last) = wal::names(disk, wal_dir).await?.last().copied() else { return Ok(None) };
    let path = wal_dir.join(last.to_string());
    let file = disk.open(&path, Access::Write).await.map_err(Fault::disk("open", &path))?;
    match file.lock().await.map_err(Fault::disk("lock", &path))? {
        Lock::Taken => Ok(Some(file)),
        Lock::Elsewhere => Err(Fault::Locked { path }.into()),
    }
}

/// Copies the rows into the staging store and verifies them. The store is closed when this returns.
async fn stage<D, B, F, O>(disk: &D, start: &Start, source: &Source<D::File>, open: &O) -> Result<Imported, BootError>
where
    D: Disk,
    B: Backend,
    F: Future<Output = Result<B, Fault>>,
    O: Fn(PathBuf) -> F,
{
    let staged = start.places.staged_store();
    disk.create_dir_all(&staged).await.map_err(Fault::disk("create", &staged))?;
    sync(disk, &start.places.member()).await?;
    let backend = open(staged.clone()).await?;
    let copied = copy(source, &backend, &staged, drop).await?;
    let arrived = digest_of(&backend)?;
    if arrived != copied {
        let cause = format!("the import does not hold what was read: {arrived:?} instead of {copied:?}");
        return Err(Fault::Unfit { path: staged, cause }.into());
    }
    let unfit = |cause: String| Fault::Unfit { path: source.path().to_owned(), cause };
    let store =
        Store::load(backend, start.leases).await.map_err(|fault| unfit(format!("cannot be imported: {fault}")))?;
    if store.applied() != source.applied() {
        return Err(unfit("the import lost the applied index".to_owned()).into());
    }
    let (current, applied) = (store.current(), store.applied().index);
    Ok(Imported { digest: copied, keys: store.live_keys(), revision: current, applied })
}

/// Copies all rows in bounded transactions. `on_buffered` receives the size of the rows buffered for the current one.
async fn copy<F: crate::disk::File, B: Backend>(
    source: &Source<F>,
    backend: &B,
    staged: &Path,
    mut on_buffered: impl FnMut(usize),
) -> Result<Digest, Fault> {
    let (mut digest, mut chunk, mut bytes) = (Digesting::new(), Vec::new(), 0);
    for bucket in Bucket::ALL {
        let mut rows = source.rows(bucket);
        while let Some((key, value)) = rows.next().await? {
            digest.add(bucket, &key, &value);
            bytes += key.len() + value.len();
            on_buffered(bytes);
            chunk.push(RawRow { bucket, key, value: Some(value) });
            if chunk.len() == CHUNK_ROWS_MAX || bytes >= CHUNK_BYTES_MAX {
                load(backend, &chunk, staged).await?;
                chunk.clear();
                bytes = 0;
            }
        }
    }
    load(backend, &chunk, staged).await?;
    Ok(digest.finish())
}

async fn load<B: Backend>(backend: &B, rows: &[RawRow], staged: &Path) -> Result<(), Fault> {
    match backend.load(rows).await? {
        Committed::Done => Ok(()),
        Committed::NoRoom => Err(Fault::disk("import into", staged)(std::io::ErrorKind::StorageFull.into())),
    }
}

fn digest_of<B: Backend>(backend: &B) -> Result<Digest, Fault> {
    let mut digest = Digesting::new();
    for bucket in Bucket::ALL {
        let all = Slice { bucket, start: std::ops::Bound::Unbounded, end: std::ops::Bound::Unbounded };
        backend.scan(all, &mut |key, value| {
            digest.add(bucket, key, value);
            Visit::More
        })?;
    }
    Ok(digest.finish())
}

/// Fills an empty store from a snapshot file sent by the leader, and returns the loaded store. The file's position and
/// membership must match `snapshot`.
///
/// # Errors
/// The file is corrupt, does not match `snapshot`, or holds an unsupported store; or a local I/O error occurred.
pub(crate) async fn receive<D: Disk, B: Backend>(
    disk: &D,
    path: &Path,
    store: &B,
    rules: LeaseSettings,
    snapshot: &Snapshot,
    mut charge: Charge,
) -> Result<Store<B>, Fault> {
    let source = Source::open_within(disk, path.to_owned(), RECEIVED_PAGE_BYTES_MAX).await?;
    // The applied index is known at once, so reject a wrong file before copying it.
    if let Some(cause) = source.applied().differs_from(snapshot.mark) {
        return Err(source.unfit(cause));
    }
    let copied = copy(&source, store, path, move |bytes| charge.set(bytes)).await?;
    if digest_of(store)? != copied {
        return Err(source.unfit("what was copied is not what was read".to_owned()));
    }
    let loaded = Store::load_in_turns(store.clone(), rules).await?;
    loaded.differs_from(snapshot).map_or(Ok(loaded), |cause| Err(source.unfit(cause)))
}

/// Removes the leftovers of an interrupted import.
async fn discard<D: Disk>(disk: &D, staged: &Path) -> Result<(), Fault> {
    if exists(disk, staged).await.map_err(Fault::disk("look for", staged))? {
        disk.remove_dir_all(staged).await.map_err(Fault::disk("remove", staged))?;
    }
    Ok(())
}

/// Checks that the database is still the one that was imported: etcd may have run on it between two starts of detcd.
async fn check_marker<D: Disk>(disk: &D, places: &MemberPaths) -> Result<(), BootError> {
    if !exists(disk, &places.etcd_store()).await.map_err(Fault::disk("look for", &places.etcd_store()))? {
        return Ok(());
    }
    let marker = places.store().join(MARKER);
    let told = read_all(disk, &marker, MARKER_BYTES_MAX).await.map_err(Fault::disk("read", &marker))?;
    let source = fitness::choose(disk, places).await?;
    if told == source.identity().as_bytes() {
        return Ok(());
    }
    let cause = format!(
        "is an unfinished import of an earlier state of {}; move it away to import the database as it is now",
        source.path().display()
    );
    Err(Fault::Unfit { path: places.store(), cause }.into())
}

/// Renames etcd's database, and only then removes the marker, which makes the store usable.
async fn finish<D: Disk>(disk: &D, places: &MemberPaths) -> Result<(), BootError> {
    // An earlier start may have been killed between the rename and its sync.
    sync(disk, &places.member()).await?;
    let database = places.etcd_store();
    if exists(disk, &database).await.map_err(Fault::disk("look for", &database))? {
        let kept = kept_name(disk, &database).await?;
        disk.rename(&database, &kept).await.map_err(Fault::disk("rename", &database))?;
        tracing::info!(path = %kept.display(), "kept the database of etcd under another name");
    }
    sync(disk, &places.snap()).await?;
    let marker = places.store().join(MARKER);
    disk.remove_file(&marker).await.map_err(Fault::disk("remove", &marker))?;
    Ok(sync(disk, &places.store()).await?)
}

/// Returns `db.imported`, or a numbered variant if that name is taken.
async fn kept_name<D: Disk>(disk: &D, database: &Path) -> Result<PathBuf, Fault> {
    let mut number = 0_u64;
    loop {
        let mut name = database.as_os_str().to_owned();
        name.push(if number == 0 { ".imported".to_owned() } else { format!(".{number}.imported") });
        let candidate = PathBuf::from(name);
        if !exists(disk, &candidate).await.map_err(Fault::disk("look for", &candidate))? {
            return Ok(candidate);
        }
        number += 1;
    }
}

async fn sync<D: Disk>(disk: &D, directory: &Path) -> Result<(), Fault> {
    disk.sync_dir(directory).await.map_err(Fault::disk("sync", directory))
}
