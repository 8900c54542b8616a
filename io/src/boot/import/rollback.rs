//! Supports rollback by swapping the binary: the in-place export, and how the next detcd start chooses between two
//! stores.
//!
//! Both programs share the WAL, so the export is only `member/snap/db`. A marker in detcd's store records that file's
//! bbolt transaction. etcd commits to its database before it appends to the WAL, so an unchanged file means that etcd
//! has not run.
//!
//! Invariant: detcd never writes while `member/snap/db` exists, so etcd never finds a stale database.

use std::path::{Path, PathBuf};

use detcd_core::ids::Index;

use super::source::Source;
use super::{MARKER_BYTES_MAX, discard, fitness, sync};
use crate::boot::execute::{BootError, Start};
use crate::boot::inspect::MemberPaths;
use crate::boot::refusal::StartRefusal;
use crate::disk::{Access, Disk, File as _, exists, read_all, write_whole};
use crate::fault::Fault;
use crate::store::backend::Backend;
use crate::store::buckets::Bucket;
use crate::store::database::{self, Digest};
use crate::wal;

const MARKER: &str = "exported";
/// etcd removes files with this prefix when it starts.
const STAGED: &str = "db.tmp.export";
/// Free space that an export needs beyond the store's live data.
const SLACK_BYTES: u64 = 4 << 20;

/// The path of the marker file that identifies an in-place export.
#[must_use]
pub fn marker(places: &MemberPaths) -> PathBuf {
    places.store().join(MARKER)
}

/// Writes a stopped member's store as `member/snap/db`, atomically. The caller holds the directory's lock.
///
/// # Errors
/// There is not enough disk space, the store is behind the WAL, or a disk operation failed. No export is created.
pub async fn export<D: Disk, B: Backend>(disk: &D, places: &MemberPaths, backend: &B) -> Result<Digest, BootError> {
    let staged = places.snap().join(STAGED);
    let exported = stage(disk, places, backend, &staged).await;
    let digest = match exported {
        Ok(digest) => digest,
        Err(error) => {
            // Cleanup is best effort; report the original error.
            let _ = disk.remove_file(&staged).await;
            return Err(error);
        }
    };
    disk.rename(&staged, &places.etcd_store()).await.map_err(Fault::disk("rename", &staged))?;
    sync(disk, &places.snap()).await?;
    Ok(digest)
}

async fn stage<D: Disk, B: Backend>(
    disk: &D,
    places: &MemberPaths,
    backend: &B,
    path: &Path,
) -> Result<Digest, BootError> {
    let in_use = backend.size().await?.in_use;
    let probe = disk.open(path, Access::WriteOrCreate).await.map_err(Fault::disk("create", path))?;
    probe.allocate(in_use + in_use / 16 + SLACK_BYTES).await.map_err(Fault::disk("allocate disk space for", path))?;
    drop(probe);
    disk.remove_file(path).await.map_err(Fault::disk("remove", path))?;

    let digest = database::write(disk, backend, path).await?;
    let source = Source::open(disk, path.to_owned()).await?;
    let (applied, mark) = (source.applied().index, fitness::newest_mark(disk, places).await?.index);
    if applied < mark {
        let cause = format!("ends at entry {applied}, before the WAL's snapshot at {mark}; start and stop detcd once");
        return Err(Fault::Unfit { path: places.store(), cause }.into());
    }
    write_whole(disk, &places.store(), MARKER, source.identity().as_bytes()).await?;
    Ok(digest)
}

/// Whether `member/snap/db` adds nothing to detcd's store. It is then either an export that etcd has not opened, or the
/// empty database that etcd leaves when it fails to start without an export.
pub async fn is_unused<D: Disk>(disk: &D, places: &MemberPaths) -> bool {
    let Ok(source) = fitness::choose(disk, places).await else { return false };
    let exported = read_all(disk, &marker(places), MARKER_BYTES_MAX).await;
    let has_keys = !matches!(source.rows(Bucket::Key).next().await, Ok(None));
    exported.is_ok_and(|exported| exported == source.identity().as_bytes())
        || source.applied().index == Index::ZERO && !has_keys
}

/// Removes `member/snap/db` if it [`is_unused`], and returns whether it did. The caller holds the locks of the
/// directory and of the WAL.
///
/// # Errors
/// A disk operation failed.
pub async fn retire_unused<D: Disk>(disk: &D, places: &MemberPaths) -> Result<bool, Fault> {
    if !is_unused(disk, places).await {
        return Ok(false);
    }
    let path = places.etcd_store();
    disk.remove_file(&path).await.map_err(Fault::disk("remove", &path))?;
    sync(disk, &places.snap()).await?;
    tracing::info!(path = %path.display(), "removed a database that etcd has not used");
    Ok(true)
}

/// Leaves one of the two stores in place. Returns true if that is etcd's, which must then be imported.
pub(super) async fn choose_etcd_store<D: Disk>(disk: &D, start: &Start) -> Result<bool, BootError> {
    let places = &start.places;
    if retire_unused(disk, places).await? {
        return Ok(false);
    }
    let was_exported = exists(disk, &marker(places)).await.map_err(Fault::disk("look for", &marker(places)))?;
    // Without an export, a file that is not this member's database was put there manually.
    let refuse = |error| if was_exported { error } else { BootError::Refused(StartRefusal::TwoStores) };
    let source = fitness::choose(disk, places).await.map_err(refuse)?;
    fitness::check(disk, start, &source).await.map_err(refuse)?;
    if !was_exported {
        // etcd may have replayed a complete WAL. Then its database ends within that WAL.
        let base = fitness::newest_mark(disk, places).await?;
        let last = wal::read_within(disk, &places.wal_dir, base, wal::SCAN_BYTES).await?.last(base).index;
        if last < source.applied().index {
            return Err(StartRefusal::TwoStores.into());
        }
    }
    // The saved index belongs to the store that is being replaced.
    let _ = disk.remove_file(&places.key_index()).await;
    discard(disk, &places.stale_store()).await?;
    disk.rename(&places.store(), &places.stale_store()).await.map_err(Fault::disk("rename", &places.store()))?;
    sync(disk, &places.member()).await?;
    tracing::warn!(previous = %places.stale_store().display(), "etcd has run on this directory; importing its database");
    Ok(true)
}

/// Removes the leftovers of an export after a successful start. Errors are ignored, because the leftovers are harmless.
pub(in crate::boot) async fn clean_up<D: Disk>(disk: &D, places: &MemberPaths) {
    for path in [marker(places), places.snap().join(STAGED)] {
        if exists(disk, &path).await.unwrap_or(false) {
            let _ = disk.remove_file(&path).await;
        }
    }
    // A store that was never exported is kept: nothing proves that etcd's database descends from it.
    if exists(disk, &places.stale_store().join(MARKER)).await.unwrap_or(false) {
        let _ = disk.remove_dir_all(&places.stale_store()).await;
    }
}
