//! The files `member/corrupt` and `member/wal-corrupt`, with which a member remembers corruption across restarts.
//!
//! The text of `member/corrupt` is the cause. An operator's marker has none.

use std::io::ErrorKind;
use std::path::PathBuf;

use super::inspect::MemberPaths;
use crate::disk::{Access, Disk, File as _, exists, read_all};
use crate::fault::Fault;
use crate::wal::WalError;

const CAUSE_BYTES_MAX: u64 = 4096;

/// Writes the marker unless it exists. If that fails, the corruption is found again when the row is next read.
pub async fn write<D: Disk>(disk: &D, paths: &MemberPaths, fault: &Fault) {
    let Fault::StoreCorrupt { cause, .. } = fault else { return };
    let write = async {
        let file = disk.open(&paths.corruption_marker(), Access::CreateNew).await?;
        disk.sync_dir(&paths.member()).await?;
        file.write_all_at(format!("{cause}\n").as_bytes(), 0).await?;
        file.sync_all().await
    };
    match write.await {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            tracing::warn!(%error, path = %paths.corruption_marker().display(), "failed to write the corruption marker");
            if fault.is_read_error() {
                // Without its text, it would pass for an operator's marker.
                let _ = disk.remove_file(&paths.corruption_marker()).await;
            }
        }
        Ok(()) | Err(_) => {}
    }
}

/// # Errors
/// [`Fault::StoreCorrupt`] if the marker exists.
pub async fn check<D: Disk>(disk: &D, paths: &MemberPaths) -> Result<(), Fault> {
    let path = paths.corruption_marker();
    if !exists(disk, &path).await.map_err(Fault::disk("look for", &path))? {
        return Ok(());
    }
    let text = read_all(disk, &path, CAUSE_BYTES_MAX).await.unwrap_or_default();
    let cause = String::from_utf8_lossy(text.trim_ascii());
    Err(Fault::store_corrupt(format!("{} exists{}{cause}", path.display(), if cause.is_empty() { "" } else { ": " })))
}

/// Like [`check`], but only for an operator's marker. That one asks for a peer's data, so it outlasts an import.
pub(super) async fn check_requested<D: Disk>(disk: &D, paths: &MemberPaths) -> Result<(), Fault> {
    let text = read_all(disk, &paths.corruption_marker(), CAUSE_BYTES_MAX).await;
    if text.is_ok_and(|text| text.trim_ascii().is_empty()) { check(disk, paths).await } else { Ok(()) }
}

pub(crate) async fn remove<D: Disk>(disk: &D, paths: &MemberPaths) -> Result<(), Fault> {
    remove_file(disk, paths, paths.corruption_marker()).await
}

pub async fn write_wal<D: Disk>(disk: &D, paths: &MemberPaths) -> Result<(), Fault> {
    let path = paths.wal_corruption_marker();
    disk.open(&path, Access::WriteOrCreate).await.map_err(Fault::disk("create", &path))?;
    disk.sync_dir(&paths.member()).await.map_err(Fault::disk("sync", &paths.member()))
}

pub async fn check_wal<D: Disk>(disk: &D, paths: &MemberPaths) -> Result<(), WalError> {
    let marker = paths.wal_corruption_marker();
    let is_marked = exists(disk, &marker).await.map_err(Fault::disk("look for", &marker))?;
    if is_marked { Err(WalError::Marked { marker }) } else { Ok(()) }
}

pub(crate) async fn remove_wal<D: Disk>(disk: &D, paths: &MemberPaths) -> Result<(), Fault> {
    remove_file(disk, paths, paths.wal_corruption_marker()).await
}

async fn remove_file<D: Disk>(disk: &D, paths: &MemberPaths, path: PathBuf) -> Result<(), Fault> {
    let member = paths.member();
    if exists(disk, &path).await.map_err(Fault::disk("look for", &path))? {
        disk.remove_file(&path).await.map_err(Fault::disk("remove", &path))?;
        disk.sync_dir(&member).await.map_err(Fault::disk("sync", &member))?;
    }
    Ok(())
}
