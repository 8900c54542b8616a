//! Support for a data directory on a read-only file system, as after a disk error or in a volume snapshot.

use std::fs::{File, TryLockError};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{F_RDLCK, flock};
use nix::sys::statvfs::{FsFlags, statvfs};

pub(super) fn is_read_only(path: &Path) -> bool {
    statvfs(path).is_ok_and(|stats| stats.flags().contains(FsFlags::ST_RDONLY))
}

/// Excludes a member, which may run on a writable mount of the same directory. An exclusive lock needs write access.
/// Returns false if a member has the lock. Other errors mean that the file system has no such locks.
pub(super) fn try_lock_shared(file: &File) -> bool {
    // A member prefers a record lock to `flock`. On Linux, neither sees the other.
    let l_type = F_RDLCK.try_into().expect("a lock type is small");
    let whole_file = flock { l_type, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    !matches!(fcntl(file, FcntlArg::F_SETLK(&whole_file)), Err(Errno::EAGAIN | Errno::EACCES))
        && !matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))
}
