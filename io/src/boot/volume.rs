//! The files of automatic membership: the member ID of an empty volume, the generation, and data set aside.
//!
//! Invariant: `member/pending-id` is durable before its ID is reported, and is durably gone before Raft runs under that
//! ID. A restart therefore keeps an unused ID, and losing the WAL never brings back a used one.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::PathBuf;

use detcd_core::ids::MemberId;
use detcd_core::membership::auto_cluster::recovery::Record;

use super::inspect::{MemberPaths, lock_data_dir, sync_ancestors};
use crate::disk::{Disk, exists, read_all, write_atomically};
use crate::fault::Fault;
use crate::marks::Mark;
use crate::mutants::mutated;

const PENDING_ID: &str = "pending-id";
const PENDING_ID_BYTES: u64 = 17;
/// Exists once an empty member has seen any sign of a cluster.
const CLUSTER_SEEN: &str = "cluster-seen";
/// The number of the recovery that the data descends from. Absent before the first.
const GENERATION: &str = "generation";
/// That number with its ticket. Earlier releases know only [`GENERATION`], so that file takes precedence.
const ORIGIN: &str = "origin";
const RECORD_BYTES_MAX: u64 = 38;
/// The name of `member` after the member's removal.
pub(super) const RETIRED: &str = "member.removed";

fn retired(paths: &MemberPaths) -> PathBuf {
    paths.data_dir.join(RETIRED)
}

/// The ID that an earlier process drew and never used. Replacing an unreadable one is safe.
pub async fn pending_id(disk: &impl Disk, paths: &MemberPaths) -> Option<MemberId> {
    let bytes = read_all(disk, &paths.member().join(PENDING_ID), PENDING_ID_BYTES).await.ok()?;
    u64::from_str_radix(str::from_utf8(&bytes).ok()?.strip_suffix('\n')?, 16).ok().filter(|id| *id != 0).map(MemberId)
}

/// The caller holds the data directory lock.
pub async fn save_pending_id(disk: &impl Disk, paths: &MemberPaths, id: MemberId) -> Result<(), Fault> {
    sync_ancestors(disk, &paths.member()).await?;
    write_atomically(disk, &paths.member(), PENDING_ID, format!("{:016x}\n", id.0).as_bytes()).await
}

/// An invalid file counts as generation 0, which every recovery fences.
async fn read_record(disk: &impl Disk, path: PathBuf) -> Result<Record, Fault> {
    match read_all(disk, &path, RECORD_BYTES_MAX).await {
        Ok(bytes) => Ok(Record::parse(&String::from_utf8_lossy(&bytes)).unwrap_or_default()),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::FileTooLarge) => Ok(Record::default()),
        Err(error) => Err(Fault::disk("read", &path)(error)),
    }
}

/// The recovery that the data descends from.
pub async fn origin(disk: &impl Disk, paths: &MemberPaths) -> Result<Record, Fault> {
    let number = read_record(disk, paths.member().join(GENERATION)).await?;
    if number.generation == 0 {
        return Ok(number);
    }
    let whole = read_record(disk, paths.member().join(ORIGIN)).await?;
    Ok(if whole.generation == number.generation { whole } else { number })
}

pub async fn save_origin(disk: &impl Disk, paths: &MemberPaths, new: Record) -> Result<(), Fault> {
    if new.generation == 0 && origin(disk, paths).await?.generation == 0 {
        return Ok(());
    }
    write_atomically(disk, &paths.member(), ORIGIN, format!("{new}\n").as_bytes()).await?;
    write_atomically(disk, &paths.member(), GENERATION, format!("{}\n", new.generation).as_bytes()).await
}

/// Deletes the pending ID. Called between boot and the start of Raft.
pub async fn on_booted(disk: &impl Disk, paths: &MemberPaths) -> Result<(), Fault> {
    let member = paths.member();
    let path = paths.member().join(PENDING_ID);
    if exists(disk, &path).await.map_err(Fault::disk("look for", &path))? {
        disk.remove_file(&path).await.map_err(Fault::disk("remove", &path))?;
    }
    disk.sync_dir(&member).await.map_err(Fault::disk("sync", &member))
}

/// Removes the files of a stopped member that never got past waiting to join, so that a restore finds no data.
pub async fn clear_if_pending(disk: &impl Disk, paths: &MemberPaths) -> Result<(), Fault> {
    let member = paths.member();
    let is_pending = async || {
        disk.list(&member).await.is_ok_and(|names| {
            names
                .iter()
                .filter(|name| *name != CLUSTER_SEEN && *name != GENERATION && *name != ORIGIN)
                .eq(["lock", PENDING_ID])
        })
    };
    if !is_pending().await {
        return Ok(());
    }
    let _lock = lock_data_dir(disk, paths).await.map_err(|_| Fault::Locked { path: paths.lock() })?;
    if is_pending().await {
        disk.remove_dir_all(&member).await.map_err(Fault::disk("remove", &member))?;
    }
    Ok(())
}

/// Records that this empty volume must never take part in a bootstrap.
pub async fn remember_cluster(disk: &impl Disk, paths: &MemberPaths) -> Result<(), Fault> {
    write_atomically(disk, &paths.member(), CLUSTER_SEEN, b"\n").await
}

/// Whether this empty volume has seen a cluster, or holds the data of a removed member.
pub async fn knows_cluster(disk: &impl Disk, paths: &MemberPaths) -> Result<bool, Fault> {
    let path = paths.member().join(CLUSTER_SEEN);
    Ok(exists(disk, &path).await.map_err(Fault::disk("look for", &path))?
        || is_retired(disk, paths).await?
        || 0 < retired_count(disk, paths).await)
}

async fn is_retired(disk: &impl Disk, paths: &MemberPaths) -> Result<bool, Fault> {
    let path = retired(paths);
    exists(disk, &path).await.map_err(Fault::disk("look for", &path))
}

/// Sets the data of a removed and stopped member aside in one rename, so that the volume can join under a new ID.
///
/// It is never deleted: a forced cluster has the same ID and reuses log indexes, so it may lack this data.
pub async fn retire(disk: &impl Disk, paths: &MemberPaths) -> Result<(), Fault> {
    let _lock = lock_data_dir(disk, paths).await.map_err(|_| Fault::Locked { path: paths.lock() })?;
    if is_retired(disk, paths).await? {
        rotate_retired(disk, paths).await?;
    }
    let member = paths.member();
    let target = retired(paths);
    disk.rename(&member, &target).await.map_err(Fault::disk("rename", &member))?;
    Mark::RemovedDataSetAside.hit();
    if mutated!(SetAsideDataDeleted) {
        let _ = disk.remove_dir_all(&target).await;
    }
    let hint = "it may have writes that the cluster lacks; detcdutl reads it, and only you delete it";
    tracing::warn!(path = %target.display(), hint, "set the data of the removed member aside");
    disk.sync_dir(&paths.data_dir).await.map_err(Fault::disk("sync", &paths.data_dir))
}

/// The number of directories that [`retire`] has left on this volume.
pub async fn retired_count(disk: &impl Disk, paths: &MemberPaths) -> usize {
    disk.list(&paths.data_dir).await.unwrap_or_default().iter().filter(|name| is_set_aside(name)).count()
}

/// Whether [`retire`] uses this name in a data directory.
#[must_use]
pub fn is_set_aside(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(RETIRED.as_bytes())
}

/// Renames `member.removed` to the first unused `member.removed.N`.
async fn rotate_retired(disk: &impl Disk, paths: &MemberPaths) -> Result<(), Fault> {
    let path = retired(paths);
    for target in (1_u64..).map(|number| paths.data_dir.join(format!("{RETIRED}.{number}"))) {
        if !exists(disk, &target).await.map_err(Fault::disk("look for", &target))? {
            disk.rename(&path, &target).await.map_err(Fault::disk("rename", &path))?;
            tracing::info!(path = %target.display(), "renamed the data that was set aside earlier");
            break;
        }
    }
    disk.sync_dir(&paths.data_dir).await.map_err(Fault::disk("sync", &paths.data_dir))
}
