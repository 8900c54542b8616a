//! The real file system, through blocking system calls.
//!
//! Invariant: each trait call is one operation of the operating system, repeated only after `EINTR`. Nothing is
//! buffered, retried after an error, or moved to another thread.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::ops::Range;
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use self::system::Direct;
use super::{Access, Disk, File, Kind, Lock, Stat};

const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;
/// Allocations from this size on are first compared with the free space of the file system.
const CHECKED_BYTES_MIN: u64 = 16 << 20;

/// The local file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk {
    /// Disables fsync. A power failure may then lose acknowledged writes and leave files that prevent a restart.
    pub skips_fsync: bool,
}

/// An open file on the local file system.
#[derive(Debug)]
pub struct RealFile {
    file: fs::File,
    skips_fsync: bool,
    direct: Mutex<Direct>,
}

impl RealFile {
    fn direct(&self) -> MutexGuard<'_, Direct> {
        self.direct.lock().expect("a panic aborts the process")
    }

    /// Returns the file for a modification other than an append, and resets the direct I/O state.
    fn reset_direct(&self) -> &fs::File {
        *self.direct() = Direct::default();
        &self.file
    }
}

impl Disk for RealDisk {
    type File = RealFile;

    async fn available_bytes(&self, path: &Path) -> Option<u64> {
        free_bytes(&fs::File::open(path).ok()?).map(|free| *free.start())
    }

    async fn open(&self, path: &Path, access: Access) -> io::Result<RealFile> {
        let mut options = fs::OpenOptions::new();
        options.read(true).mode(FILE_MODE);
        match access {
            Access::Read => {}
            Access::Write => {
                options.write(true);
            }
            Access::WriteOrCreate => {
                options.write(true).create(true).truncate(false);
            }
            Access::CreateNew => {
                options.write(true).create_new(true);
            }
        }
        Ok(RealFile { file: options.open(path)?, skips_fsync: self.skips_fsync, direct: Mutex::default() })
    }

    async fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path)
    }

    async fn list(&self, path: &Path) -> io::Result<Vec<OsString>> {
        let mut names = fs::read_dir(path)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    async fn rename(&self, source: &Path, target: &Path) -> io::Result<()> {
        fs::rename(source, target)
    }

    async fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    async fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    async fn stat(&self, path: &Path) -> io::Result<Stat> {
        let metadata = fs::metadata(path)?;
        let kind = match metadata.file_type() {
            kind if kind.is_file() => Kind::File,
            kind if kind.is_dir() => Kind::Directory,
            _ => Kind::Other,
        };
        Ok(Stat { kind, size_bytes: metadata.len(), mode: metadata.mode() & 0o7777 })
    }

    async fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        fs::canonicalize(path)
    }

    async fn sync_dir(&self, path: &Path) -> io::Result<()> {
        if self.skips_fsync {
            return Ok(());
        }
        fs::File::open(path)?.sync_all()
    }
}

impl File for RealFile {
    async fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        loop {
            match self.file.read_at(buffer, offset) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }

    async fn data_from(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        system::data_from(&self.file, offset)
    }

    async fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.reset_direct().write_all_at(bytes, offset)
    }

    async fn append_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.skips_fsync {
            self.file.write_all_at(bytes, offset)
        } else {
            self.direct().append(&self.file, bytes, offset)
        }
    }

    async fn sync_data(&self) -> io::Result<()> {
        if self.skips_fsync { Ok(()) } else { self.file.sync_data() }
    }

    async fn sync_all(&self) -> io::Result<()> {
        if self.skips_fsync { Ok(()) } else { self.file.sync_all() }
    }

    async fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    async fn is_linked(&self) -> io::Result<bool> {
        Ok(0 < self.file.metadata()?.nlink())
    }

    async fn set_size(&self, size_bytes: u64) -> io::Result<()> {
        self.reset_direct().set_len(size_bytes)
    }

    async fn allocate(&self, size_bytes: u64) -> io::Result<()> {
        allocate(self.reset_direct(), size_bytes)
    }

    async fn lock(&self) -> io::Result<Lock> {
        if let Some(lock) = system::lock(&self.file)? {
            return Ok(lock);
        }
        match self.file.try_lock() {
            Ok(()) => Ok(Lock::Acquired),
            Err(fs::TryLockError::WouldBlock) => Ok(Lock::Contended),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }
}

/// The space that can be allocated on a file's file system, if that is known. It is a range because root may use some,
/// but not all, of the blocks that ext4 reserves.
pub(crate) fn free_bytes(file: &fs::File) -> Option<RangeInclusive<u64>> {
    system::free_bytes(file)
}

/// Extends a file to at least this length and allocates its blocks, if the file system supports that. On failure the
/// length is unchanged.
pub(crate) fn allocate(file: &fs::File, size_bytes: u64) -> io::Result<()> {
    let before = file.metadata()?;
    // XFS requires free space for the whole range of an `fallocate`, even for the part that is already allocated.
    let is_sparse = before.blocks() * 512 < before.len();
    let start = if is_sparse { 0 } else { before.len() };
    if size_bytes <= start {
        return Ok(());
    }
    // A doomed attempt would take all free blocks for a moment, and make other writes fail.
    let missing = size_bytes.saturating_sub(before.len());
    if CHECKED_BYTES_MIN <= missing && free_bytes(file).is_some_and(|free| *free.end() < missing) {
        return Err(nix::errno::Errno::ENOSPC.into());
    }
    match system::allocate(file, start..size_bytes) {
        Ok(system::Allocation::Unsupported) if before.len() < size_bytes => file.set_len(size_bytes),
        Ok(_) => Ok(()),
        Err(error) => {
            // ext4 keeps the blocks that it allocated before it ran out of space.
            if before.len() < file.metadata()?.len() {
                file.set_len(before.len())?;
            }
            Err(error)
        }
    }
}

/// System calls that the standard library lacks. etcd uses open file description (OFD) locks, which do not conflict
/// with `flock`. So that etcd and detcd exclude each other, detcd uses them too, and like etcd falls back to `flock`
/// only if the file system lacks them.
#[cfg(target_os = "linux")]
mod system {
    use std::fs;
    use std::io;
    use std::ops::Range;

    use nix::errno::Errno;
    use nix::fcntl::{FallocateFlags, FcntlArg, PosixFadviseAdvice, fallocate, fcntl, posix_fadvise};
    use nix::libc;
    use nix::unistd::{Whence, lseek};

    use crate::disk::Lock;
    pub(super) use crate::disk::direct::Direct;

    /// An upper bound on the page size.
    const PAGE_BYTES: i64 = 64 * 1024;

    #[derive(Debug, Eq, PartialEq)]
    pub(super) enum Allocation {
        Done,
        Unsupported,
    }

    /// Quotas are not included.
    pub(super) fn free_bytes(file: &fs::File) -> Option<super::RangeInclusive<u64>> {
        let stat = nix::sys::statvfs::fstatvfs(file).ok().filter(|stat| 0 < stat.blocks())?;
        // The file's owner stands in for this process's user. Only root may use the blocks that ext4 reserves.
        let is_root = std::os::unix::fs::MetadataExt::uid(&file.metadata().ok()?) == 0;
        let blocks = if is_root { stat.blocks_free() } else { stat.blocks_available() };
        let bytes = |blocks| u64::try_from(u128::from(blocks) * u128::from(stat.fragment_size())).ok();
        Some(bytes(stat.blocks_available())?..=bytes(blocks)?)
    }

    pub(super) fn allocate(file: &fs::File, range: Range<u64>) -> io::Result<Allocation> {
        let signed = |bytes| i64::try_from(bytes).map_err(|_| io::ErrorKind::FileTooLarge);
        let (start, length) = (signed(range.start)?, signed(range.end - range.start)?);
        loop {
            return match fallocate(file, FallocateFlags::empty(), start, length) {
                Ok(()) => Ok(Allocation::Done),
                Err(Errno::EINTR) => continue,
                Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => Ok(Allocation::Unsupported),
                Err(errno) => Err(errno.into()),
            };
        }
    }

    /// `SEEK_DATA` treats preallocated, unwritten space as a hole, except for pages that readahead has cached. So those
    /// pages are dropped and readahead is disabled. Otherwise a sequential reader would find data up to the end of the
    /// file.
    pub(super) fn data_from(file: &fs::File, offset: u64) -> io::Result<Option<Range<u64>>> {
        let position = i64::try_from(offset).map_err(|_| io::ErrorKind::FileTooLarge)?;
        for advice in [PosixFadviseAdvice::POSIX_FADV_RANDOM, PosixFadviseAdvice::POSIX_FADV_DONTNEED] {
            // Only whole pages are dropped. If the advice is ignored, the scan is merely slower.
            let _ = posix_fadvise(file, position / PAGE_BYTES * PAGE_BYTES, 0, advice);
        }
        let data = match lseek(file, position, Whence::SeekData) {
            Ok(data) => data,
            Err(Errno::ENXIO) => return Ok(None),
            // Not every file system supports `SEEK_DATA`.
            Err(Errno::EINVAL | Errno::EOPNOTSUPP | Errno::ENOSYS) => return Ok(Some(offset..u64::MAX)),
            Err(errno) => return Err(errno.into()),
        };
        let end = lseek(file, data, Whence::SeekHole)?;
        Ok(Some(data.unsigned_abs()..end.unsigned_abs()))
    }

    /// Tries to take an OFD lock. `None` if they are unsupported.
    pub(super) fn lock(file: &fs::File) -> io::Result<Option<Lock>> {
        let exclusive = i16::try_from(libc::F_WRLCK).map_err(io::Error::other)?;
        let from_start = i16::try_from(libc::SEEK_SET).map_err(io::Error::other)?;
        let whole_file = libc::flock { l_type: exclusive, l_whence: from_start, l_start: 0, l_len: 0, l_pid: 0 };
        match fcntl(file, FcntlArg::F_OFD_SETLK(&whole_file)) {
            Ok(_) => Ok(Some(Lock::Acquired)),
            Err(Errno::EAGAIN | Errno::EACCES) => Ok(Some(Lock::Contended)),
            Err(Errno::EINVAL | Errno::ENOSYS | Errno::EOPNOTSUPP | Errno::ENOLCK) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// Fallbacks for other operating systems.
#[cfg(not(target_os = "linux"))]
mod system {
    use std::fs;
    use std::io;
    use std::ops::Range;

    use crate::disk::Lock;

    #[derive(Debug, Eq, PartialEq)]
    pub(super) enum Allocation {
        Unsupported,
    }

    #[derive(Debug, Default)]
    pub(super) struct Direct;

    impl Direct {
        pub(super) fn append(&mut self, file: &fs::File, bytes: &[u8], offset: u64) -> io::Result<()> {
            std::os::unix::fs::FileExt::write_all_at(file, bytes, offset)
        }
    }

    pub(super) fn free_bytes(_: &fs::File) -> Option<super::RangeInclusive<u64>> {
        None
    }

    pub(super) fn allocate(_: &fs::File, _: Range<u64>) -> io::Result<Allocation> {
        Ok(Allocation::Unsupported)
    }

    pub(super) fn data_from(_: &fs::File, offset: u64) -> io::Result<Option<Range<u64>>> {
        Ok(Some(offset..u64::MAX))
    }

    pub(super) fn lock(_: &fs::File) -> io::Result<Option<Lock>> {
        Ok(None)
    }
}
