//! WAL segment files: naming, preallocation of the next segment, and purging.
//!
//! Invariant: the sequence numbers in the directory never have a gap, even after a power loss at any point. A segment
//! is therefore added only by a rename that is synced before any acknowledged write goes to it. Segments are removed
//! one at a time, oldest first, and each removal is synced before the next.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use detcd_core::ids::Index;

use super::error::WalError;
use super::record::FRAME_HEADER_BYTES;
use crate::disk::{Access, Disk, File, Kind, Lock};
use crate::fault::Fault;
use crate::marks::Mark;

/// Size at which a new segment is started. This is etcd's value, which is not a power of two.
pub const SEGMENT_BYTES: u64 = 64 * 1000 * 1000;

/// A segment's file name: its sequence number and the first index that it may contain.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct SegmentName {
    /// Counts from zero, without gaps.
    pub seq: u64,
    /// No earlier segment contains an entry at or after this index, except entries that were later overwritten.
    pub index: Index,
}

impl SegmentName {
    pub(crate) fn of_path(path: &Path) -> Option<Self> {
        Self::parse(path.file_name()?.to_str()?)
    }

    /// Parses a file name. Returns `None` if it is not a segment name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let (seq, index) = name.strip_suffix(".wal")?.split_once('-')?;
        Some(Self { seq: parse_hex(seq)?, index: Index(parse_hex(index)?) })
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}.wal", self.seq, self.index.0)
    }
}

/// An open segment. It is locked if the WAL is open for writing.
pub(crate) struct Segment<F> {
    pub(crate) name: SegmentName,
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<F>,
}

impl<F: File> Segment<F> {
    /// Opens a segment for writing and locks it.
    pub(crate) async fn open<D: Disk<File = F>>(disk: &D, dir: &Path, name: SegmentName) -> Result<Self, Fault> {
        let path = dir.join(name.to_string());
        let file = disk.open(&path, Access::Write).await.map_err(Fault::disk("open", &path))?;
        lock(&file, &path).await?;
        Ok(Self { name, path, file: Arc::new(file) })
    }
}

/// Lists the segments, oldest first. Other files are skipped, with a warning if they are unexpected.
pub async fn list_segments<D: Disk>(disk: &D, dir: &Path) -> Result<Vec<SegmentName>, Fault> {
    let mut segment_names = Vec::new();
    for name in disk.list(dir).await.map_err(Fault::disk("list", dir))? {
        let Some(parsed) = name.to_str().and_then(SegmentName::parse) else {
            let is_known = name.to_str().is_some_and(|name| name.ends_with(".tmp") || name.ends_with(".broken"));
            if !is_known && name != "lost+found" {
                tracing::warn!(path = %dir.join(&name).display(), "ignored file in WAL directory");
            }
            continue;
        };
        segment_names.push(parsed);
    }
    segment_names.sort();
    Ok(segment_names)
}

/// The segments to read when starting from `index`: the newest that can contain it, and all later ones.
pub(crate) fn select_segments<'names>(
    dir: &Path,
    names: &'names [SegmentName],
    index: Index,
) -> Result<&'names [SegmentName], WalError> {
    let Some(first) = names.iter().rposition(|name| name.index <= index) else {
        return Err(WalError::FileNotFound { dir: dir.to_owned(), index: index.0 });
    };
    let selected = &names[first..];
    for pair in selected.windows(2) {
        // As in etcd, a gap after sequence number zero is not checked here. The checksums detect it instead.
        if pair[0].seq != 0 && pair[1].seq != pair[0].seq.wrapping_add(1) {
            return Err(WalError::Sequence { dir: dir.to_owned(), seq: pair[0].seq });
        }
    }
    Ok(selected)
}

/// How much disk space the WAL or the store has left, from most to least.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum DiskSpace {
    /// The reserve is complete.
    #[default]
    Enough,
    /// The disk is full and the reserve is in use: requests that add data are rejected.
    Low,
    /// The reserve is used up too: no entries are accepted.
    Exhausted,
}

/// The next segment, preallocated so that a full disk is detected while the active segment still has space.
pub(crate) struct SpareSegment<F> {
    /// Selects the next file name. Like etcd, each process alternates between two names, starting at zero.
    counter: u64,
    ready: Option<(PathBuf, Arc<F>)>,
}

impl<F: File> SpareSegment<F> {
    pub(crate) const fn new() -> Self {
        Self { counter: 0, ready: None }
    }

    pub(crate) const fn disk_space(&self) -> DiskSpace {
        if self.ready.is_some() { DiskSpace::Enough } else { DiskSpace::Low }
    }

    /// Preallocates the file unless that is already done.
    pub(crate) async fn prepare<D: Disk<File = F>>(
        &mut self,
        disk: &D,
        dir: &Path,
        size_bytes: u64,
    ) -> Result<DiskSpace, Fault> {
        if self.ready.is_some() {
            return Ok(DiskSpace::Enough);
        }
        if self.counter == 0 && self.adopt(disk, dir, size_bytes.next_multiple_of(FRAME_HEADER_BYTES)).await? {
            return Ok(DiskSpace::Enough);
        }
        let path = spare_path(dir, self.counter);
        match create_preallocated(disk, &path, size_bytes).await {
            Ok(file) => {
                self.ready = Some((path, Arc::new(file)));
                self.counter += 1;
                Ok(DiskSpace::Enough)
            }
            Err(fault) if fault.is_no_space() => Ok(DiskSpace::Low),
            Err(fault) => Err(fault),
        }
    }

    pub(crate) fn take(&mut self) -> Option<(PathBuf, Arc<F>)> {
        self.ready.take()
    }

    pub(crate) fn put_back(&mut self, path: PathBuf, file: Arc<F>) {
        self.ready = Some((path, file));
    }

    /// Reuses a spare left by an earlier process without releasing its space, which another program could take on a
    /// full disk. A file that is not all zeros is not adopted, but its name is used next, which wipes it.
    async fn adopt<D: Disk<File = F>>(&mut self, disk: &D, dir: &Path, size_bytes: u64) -> Result<bool, Fault> {
        for number in 0..2 {
            let path = spare_path(dir, number);
            let stat = disk.stat(&path).await.ok();
            let Some(stat) = stat.filter(|stat| stat.kind == Kind::File && size_bytes <= stat.size_bytes) else {
                continue;
            };
            self.counter = number;
            let file = disk.open(&path, Access::Write).await.map_err(Fault::disk("open", &path))?;
            lock(&file, &path).await?;
            // etcd's segments have their full size on a small volume too.
            if size_bytes < stat.size_bytes {
                file.set_size(size_bytes).await.map_err(Fault::disk("truncate", &path))?;
            }
            let is_zero = is_zero_from(&file, 0).await.map_err(Fault::disk("read", &path))?;
            // A copied file may be sparse.
            if is_zero && file.allocate(size_bytes).await.is_ok() {
                (self.ready, self.counter) = (Some((path, Arc::new(file))), number + 1);
            }
            break;
        }
        Ok(self.ready.is_some())
    }
}

pub(super) fn spare_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{}.tmp", number % 2))
}

pub(super) async fn is_zero_from<F: File>(file: &F, offset: u64) -> io::Result<bool> {
    const ZEROS: &[u8] = &[0; 128 * 1024];
    let mut chunk = vec![0; ZEROS.len()];
    let mut position = offset;
    // Skip ranges that were preallocated but never written. Reading them would only fill the page cache with zeros.
    while let Some(data) = file.data_from(position).await? {
        position = data.start;
        while position < data.end {
            let length = usize::try_from(data.end - position).unwrap_or(usize::MAX).min(chunk.len());
            let bytes_read = file.read_at(&mut chunk[..length], position).await?;
            if bytes_read == 0 {
                return Ok(true);
            }
            if chunk[..bytes_read] != ZEROS[..bytes_read] {
                return Ok(false);
            }
            position += bytes_read as u64;
        }
    }
    Ok(true)
}

/// Creates a locked, preallocated file of zeros.
///
/// Content left by an earlier process is wiped, because bytes after a shorter header would be read as records. The
/// length is rounded up to a frame boundary, because a run of zeros shorter than a frame header would look like a torn
/// write.
pub(crate) async fn create_preallocated<D: Disk>(disk: &D, path: &Path, size_bytes: u64) -> Result<D::File, Fault> {
    let file = disk.open(path, Access::WriteOrCreate).await.map_err(Fault::disk("create", path))?;
    lock(&file, path).await?;
    file.set_size(0).await.map_err(Fault::disk("truncate", path))?;
    if let Err(error) = file.allocate(size_bytes.next_multiple_of(FRAME_HEADER_BYTES)).await {
        // Release any partial allocation. Only the original error is reported.
        let _ = file.set_size(0).await;
        return Err(Fault::disk("preallocate", path)(error));
    }
    Ok(file)
}

/// Removes the oldest segment if there are more than `keep_max`, unless it is locked or a replay from `snapshot_index`
/// may need it. Returns the removed file, whose space is freed when it is dropped.
///
/// Only one segment is removed per call, because each removal syncs the directory and would delay the caller's other
/// work.
///
/// Locks alone are not enough: the WAL releases them when it is closed, and a purge may be running at that time.
pub async fn purge_one<D: Disk>(
    disk: &D,
    dir: &Path,
    keep_max: usize,
    snapshot_index: Index,
) -> Result<Option<D::File>, Fault> {
    let names = list_segments(disk, dir).await?;
    // A segment without a header needs its predecessor, so they are purged together or not at all.
    for kept in 1.. {
        let is_obsolete = names.get(kept).is_some_and(|next| next.index < snapshot_index);
        if !is_obsolete || names.len() - kept < keep_max {
            return Ok(None);
        }
        if super::has_header(disk, dir, names[kept]).await {
            break;
        }
    }
    let path = dir.join(names[0].to_string());
    let file = disk.open(&path, Access::Write).await.map_err(Fault::disk("open", &path))?;
    if file.lock().await.map_err(Fault::disk("lock", &path))? == Lock::Contended {
        return Ok(None);
    }
    disk.remove_file(&path).await.map_err(Fault::disk("remove", &path))?;
    disk.sync_dir(dir).await.map_err(Fault::disk("sync", dir))?;
    Mark::WalPurged.hit();
    tracing::info!(path = %path.display(), "purged");
    Ok(Some(file))
}

/// Calls [`purge_one`] until nothing is left to purge, for callers that can block. Returns the number of segments
/// removed.
pub async fn purge<D: Disk>(disk: &D, dir: &Path, keep_max: usize, snapshot_index: Index) -> Result<usize, Fault> {
    let mut removed = 0;
    while purge_one(disk, dir, keep_max, snapshot_index).await?.is_some() {
        removed += 1;
    }
    Ok(removed)
}

pub(crate) async fn lock<F: File>(file: &F, path: &Path) -> Result<(), Fault> {
    match file.lock().await.map_err(Fault::disk("lock", path))? {
        Lock::Acquired => Ok(()),
        Lock::Contended => Err(Fault::Locked { path: path.to_owned() }),
    }
}

pub(crate) async fn remove_if_exists<D: Disk>(disk: &D, path: &Path) -> Result<(), Fault> {
    match disk.remove_file(path).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Fault::disk("remove", path)(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn parse_hex(digits: &str) -> Option<u64> {
    let is_canonical = digits.len() == 16 && digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if is_canonical { u64::from_str_radix(digits, 16).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_names_match_etcd() {
        let name = SegmentName { seq: 26, index: Index(0xabc) };
        assert_eq!(name.to_string(), "000000000000001a-0000000000000abc.wal");
        assert_eq!(SegmentName::parse("000000000000001a-0000000000000abc.wal"), Some(name));
        for other in [
            "0.tmp",
            "1a-abc.wal",
            "000000000000001A-0000000000000abc.wal",
            "000000000000001a-0000000000000abc.wal.broken",
            "-.wal",
            "+00000000000001a-0000000000000abc.wal",
        ] {
            assert_eq!(SegmentName::parse(other), None, "{other}");
        }
    }

    #[test]
    fn replay_starts_in_newest_segment_that_can_contain_index() {
        let dir = Path::new("wal");
        let names = [(3, 10), (4, 20), (5, 20), (6, 31)].map(|(seq, index)| SegmentName { seq, index: Index(index) });
        let first = |index| select_segments(dir, &names, Index(index)).map(|selected| selected[0].seq).ok();
        assert_eq!(
            [9, 10, 19, 20, 30, 31, 99].map(first),
            [None, Some(3), Some(3), Some(5), Some(5), Some(6), Some(6)]
        );
    }

    #[test]
    fn sequence_gap_is_an_error() {
        let dir = Path::new("wal");
        let with_sequence = |numbers: &[u64]| {
            numbers.iter().map(|seq| SegmentName { seq: *seq, index: Index(*seq) }).collect::<Vec<_>>()
        };
        assert!(matches!(
            select_segments(dir, &with_sequence(&[1, 2, 4]), Index(1)),
            Err(WalError::Sequence { seq: 2, .. })
        ));
        assert_eq!(select_segments(dir, &with_sequence(&[1, 2, 4]), Index(4)).unwrap().len(), 1);
        assert_eq!(select_segments(dir, &with_sequence(&[0, 3]), Index(0)).unwrap().len(), 2, "matches etcd");
    }
}
