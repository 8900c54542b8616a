//! `--memory-mlock`: locks the pages that the process has touched into memory.
//!
//! Untouched pages are not locked. The store's memory map is larger than its file, and the allocator reserves space
//! that it may never use, so locking everything would waste memory.

use nix::errno::Errno;

/// Locks current and future mappings.
pub fn lock_memory() -> Result<(), Errno> {
    detcd_io::platform::lock_touched_pages()
}
