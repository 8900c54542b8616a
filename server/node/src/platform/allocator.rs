//! The global allocator and its memory settings.
//!
//! Requests consist of many small buffers that one thread allocates and another frees. glibc's allocator spent a tenth
//! of a put's time on them.

use std::ffi::c_long;
use std::io;
use std::time::Duration;

use libmimalloc_sys::mi_option_t;

use super::priority;
use super::worker_threads::spawn_with_runtime;

/// mimalloc's ID for the purge delay option: the milliseconds after which any thread that frees memory returns all
/// unused memory to the OS.
const PURGE_DELAY: mi_option_t = 15;
/// Interval of the background thread that purges instead.
const PURGE_INTERVAL: Duration = Duration::from_secs(2);
/// Other threads purge only if the background thread has not run for this long.
const PURGE_DELAY_MILLIS: c_long = 10_000;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Disables transparent huge pages for this process.
///
/// The kernel zeroes a whole huge page on first touch. On a virtual machine that takes milliseconds, and also stalls
/// everything that waits for the faulting thread. A member whose memory grows, for a large response or for the Raft log
/// of a lagging follower, would stall repeatedly.
pub(crate) fn disable_huge_pages() {
    // Fails only on a kernel without them.
    let _ = nix::sys::prctl::set_thp_disable(true);
}

/// Returns the allocator's unused memory, from this thread's cache and the shared pool, to the OS. Worthwhile after
/// loading the store, which uses large temporary buffers for sorting.
#[expect(unsafe_code, reason = "allocator FFI call without pointers or preconditions")]
pub(crate) fn purge() {
    // SAFETY: `mi_collect` may be called from any thread at any time.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

/// Leaves purging to `spawn_purge_thread`. Must be called first in `main`, before any other thread exists.
#[expect(unsafe_code, reason = "allocator FFI call without pointers")]
pub fn defer_purging() {
    // SAFETY: the option ID is valid, and no other thread exists yet that could read the option.
    unsafe { libmimalloc_sys::mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MILLIS) }
}

/// Starts a thread that periodically returns unused memory to the OS. After a large response, that takes tens of
/// milliseconds, which the allocator would otherwise spend on a thread that serves requests. The allocator would also
/// never purge while the member is idle.
pub(crate) fn spawn_purge_thread() -> io::Result<()> {
    let work = async {
        priority::lower();
        loop {
            tokio::time::sleep(PURGE_INTERVAL).await;
            purge();
        }
    };
    spawn_with_runtime("detcd-memory", work).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bindings have no constant for this option. It is the only one that defaults to one second.
    #[test]
    #[expect(unsafe_code, reason = "allocator FFI call without pointers")]
    fn purge_delay_option_id_is_correct() {
        // SAFETY: `mi_option_get` only reads, and validates the option ID.
        assert_eq!(unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY) }, 1_000);
    }
}
