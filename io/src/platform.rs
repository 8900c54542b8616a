//! The Linux-only system calls of the server and the tools, and their fallbacks for other Unix systems.
//!
//! Invariant: `linux` and `portable` have the same items. The feature `portable` selects the fallbacks on Linux too.

#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod linux;
#[cfg(any(test, not(target_os = "linux"), feature = "portable"))]
#[cfg_attr(test, allow(dead_code, unreachable_pub, reason = "on Linux, only the tests use it"))]
mod portable;
#[cfg(test)]
mod tests;

use std::fs;
use std::ops::RangeInclusive;

#[cfg(all(target_os = "linux", not(feature = "portable")))]
pub use self::linux::*;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
pub use self::portable::*;

#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Allocation {
    #[allow(dead_code, reason = "the fallback cannot preallocate")]
    Done,
    Unsupported,
}

/// Finds the descriptor of `path` that child processes would inherit, and marks it close-on-exec.
#[expect(unsafe_code, reason = "safe APIs need a descriptor that is known to be open")]
pub(crate) fn close_on_exec(path: &std::path::Path) -> std::io::Result<()> {
    use nix::libc;
    // The OS assigns the lowest free number, so the search ends long before this.
    const DESCRIPTORS_MAX: libc::c_int = 1 << 20;
    let target = nix::sys::stat::stat(path)?;
    let mut stat = target;
    for descriptor in 0..DESCRIPTORS_MAX {
        // SAFETY: `stat` is writable, and the calls fail for a closed descriptor. Only one of `path` is modified.
        unsafe {
            let is_inherited = libc::fcntl(descriptor, libc::F_GETFD) == 0;
            if is_inherited
                && libc::fstat(descriptor, &raw mut stat) == 0
                && (stat.st_dev, stat.st_ino) == (target.st_dev, target.st_ino)
            {
                nix::errno::Errno::result(libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC))?;
                break;
            }
        }
    }
    Ok(())
}

/// The size of the file system that holds `path`, if it has one.
pub(crate) fn capacity_bytes(path: &std::path::Path) -> Option<u64> {
    let stat = nix::sys::statvfs::statvfs(path).ok()?;
    u64::try_from(u128::from(stat.blocks()) * u128::from(stat.fragment_size())).ok().filter(|bytes| 0 < *bytes)
}

/// Quotas are not included.
pub(crate) fn free_bytes(file: &fs::File) -> Option<RangeInclusive<u64>> {
    let stat = nix::sys::statvfs::fstatvfs(file).ok().filter(|stat| 0 < stat.blocks())?;
    // The file's owner stands in for this process's user. Only root may use the blocks that ext4 reserves.
    let is_root = std::os::unix::fs::MetadataExt::uid(&file.metadata().ok()?) == 0;
    let blocks = if is_root { stat.blocks_free() } else { stat.blocks_available() };
    let bytes = |blocks| u64::try_from(u128::from(blocks) * u128::from(stat.fragment_size())).ok();
    Some(bytes(stat.blocks_available())?..=bytes(blocks)?)
}
