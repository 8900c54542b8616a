//! `--memory-mlock`: locks the pages that the process has touched into memory.
//!
//! Untouched pages are not locked. The store's memory map is larger than its file, and the allocator reserves space
//! that it may never use, so locking everything would waste memory.

use nix::errno::Errno;
use nix::sys::mman::{MlockAllFlags, mlockall};

/// Locks current and future mappings.
pub fn lock_memory() -> Result<(), Errno> {
    #[cfg(target_os = "linux")]
    let on_fault = MlockAllFlags::from_bits_retain(nix::libc::MCL_ONFAULT);
    #[cfg(not(target_os = "linux"))]
    let on_fault = MlockAllFlags::empty();
    mlockall(MlockAllFlags::MCL_CURRENT | MlockAllFlags::MCL_FUTURE | on_fault)
}
