//! Truncates a torn write at the end of a WAL.
//!
//! Invariant: no readable data is destroyed. Before truncating, the whole segment is copied, and the copy and its
//! directory entry are synced. An earlier copy is never replaced. Only corruption that a torn write explains is
//! truncated; anything else is left as is.
//!
//! A full disk must not prevent startup. In that case only the discarded bytes are copied, or nothing if even they do
//! not fit.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::chain::open_decoder;
use super::decoder::{Decoder, Source};
use super::error::WalError;
use super::segment::{Segment, SegmentName, list_segments, remove_if_exists, spare_path};
use crate::disk::{Access, Disk, File, unused_broken_path};
use crate::fault::Fault;

const CHUNK_BYTES: usize = 1024 * 1024;

/// The outcome of a repair.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum RepairOutcome {
    /// The last segment is intact and was not modified. If the WAL is unreadable, an earlier segment is corrupt.
    Intact,
    /// The last segment was truncated.
    Truncated {
        file: PathBuf,
        /// The new length of the file.
        offset: u64,
        /// The backup of the original content.
        copy: PathBuf,
    },
    /// The last segment was truncated, and there was no disk space for a backup.
    TruncatedWithoutBackup,
}

/// Repairs the last segment if it ends in a torn write. Any other corruption is returned as an error.
pub async fn repair<D: Disk>(disk: &D, dir: &Path) -> Result<RepairOutcome, WalError> {
    let Some(name) = list_segments(disk, dir).await?.pop() else {
        return Err(WalError::FileNotFound { dir: dir.to_owned(), index: 0 });
    };
    let Segment { path, file, .. } = Segment::open(disk, dir, name).await?;
    tracing::info!(path = %path.display(), "repairing");
    let (offset, Some(error)) = find_end(disk, dir, &file, &path).await? else { return Ok(RepairOutcome::Intact) };
    if !error.is_repairable() {
        return Err(error);
    }
    let copy = back_up_segment(disk, dir, &file, &path).await?;
    file.set_size(offset).await.map_err(Fault::disk("truncate", &path))?;
    file.sync_all().await.map_err(Fault::disk("sync", &path))?;
    tracing::warn!(path = %path.display(), copy = %copy.display(), offset, %error, "repaired WAL");
    Ok(copy.0.map_or(RepairOutcome::TruncatedWithoutBackup, |copy| RepairOutcome::Truncated {
        file: path,
        offset,
        copy,
    }))
}

/// Returns the end of a segment's last intact record, and the corruption that follows it, if any.
async fn find_end<D: Disk>(
    disk: &D,
    dir: &Path,
    file: &Arc<D::File>,
    path: &Path,
) -> Result<(u64, Option<WalError>), WalError> {
    let mut source = Source::new(Arc::clone(file), path.to_owned()).await?;
    let mut decoder = match SegmentName::of_path(path) {
        Some(name) if source.is_headerless().await? => open_decoder(disk, dir, &[name]).await?,
        _ => Decoder::new(VecDeque::from([source])),
    };
    loop {
        match decoder.next().await {
            Ok(Some(_)) => {}
            // An offset in an earlier segment says nothing about the end of this one.
            Err(error) if matches!(error, WalError::Fault(_)) || decoder.path() != path => return Err(error),
            end => return Ok((decoder.offset(), end.err())),
        }
    }
}

/// The path of a segment's backup, or `None` if there was no disk space for one.
pub(super) struct Backup(Option<PathBuf>);

impl Backup {
    pub(super) fn display(&self) -> impl std::fmt::Display {
        self.0.as_deref().unwrap_or_else(|| Path::new("none")).display()
    }
}

/// Makes a durable backup of a segment before the bytes after its last intact record are discarded.
pub(super) async fn back_up_segment<D: Disk>(
    disk: &D,
    dir: &Path,
    file: &Arc<D::File>,
    path: &Path,
) -> Result<Backup, Fault> {
    match try_copy(disk, dir, file, path, Part::Whole).await {
        Err(fault) if fault.is_no_space() => tracing::warn!(%fault, "failed to copy the whole WAL segment"),
        result => return result.map(Some).map(Backup),
    }
    let offset = match find_end(disk, dir, file, path).await {
        Err(WalError::Fault(fault)) => return Err(fault),
        end => end.map_or(0, |(offset, _)| offset),
    };
    for frees_spare in [false, true] {
        if frees_spare {
            remove_if_exists(disk, &spare_path(dir, 0)).await?;
            remove_if_exists(disk, &spare_path(dir, 1)).await?;
        }
        match try_copy(disk, dir, file, path, Part::From(offset)).await {
            Err(fault) if fault.is_no_space() => tracing::warn!(%fault, "failed to copy the torn end of the WAL"),
            result => return result.map(Some).map(Backup),
        }
    }
    tracing::error!(path = %path.display(), offset, "the disk is full; discarding the torn end of the WAL without a copy");
    Ok(Backup(None))
}

/// The part of a segment to copy.
#[derive(Clone, Copy, Debug)]
enum Part {
    Whole,
    /// The non-zero bytes from this offset on, at their original offsets in a sparse file.
    From(u64),
}

async fn try_copy<D: Disk>(disk: &D, dir: &Path, file: &D::File, path: &Path, part: Part) -> Result<PathBuf, Fault> {
    let copy = unused_broken_path(disk, path).await.map_err(Fault::disk("find a backup name for", path))?;
    if let Err(fault) = copy_part(disk, file, path, &copy, part).await {
        // A partial copy is useless and may be what fills the disk. The segment itself is untouched.
        let _ = disk.remove_file(&copy).await;
        return Err(fault);
    }
    disk.sync_dir(dir).await.map_err(Fault::disk("sync", dir))?;
    Ok(copy)
}

async fn copy_part<D: Disk>(disk: &D, source: &D::File, path: &Path, copy: &Path, part: Part) -> Result<(), Fault> {
    let target = disk.open(copy, Access::CreateNew).await.map_err(Fault::disk("create", copy))?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut offset = match part {
        Part::Whole => 0,
        Part::From(offset) => offset,
    };
    loop {
        let bytes_read = source.read_at(&mut chunk, offset).await.map_err(Fault::disk("read", path))?;
        if bytes_read == 0 {
            break;
        }
        let length = match part {
            Part::Whole => bytes_read,
            Part::From(_) => chunk[..bytes_read].iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1),
        };
        if 0 < length {
            target.write_all_at(&chunk[..length], offset).await.map_err(Fault::disk("write", copy))?;
        }
        offset += bytes_read as u64;
    }
    target.sync_all().await.map_err(Fault::disk("sync", copy))
}
