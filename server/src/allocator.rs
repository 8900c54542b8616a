//! The global allocator and its memory settings.
//!
//! Requests consist of many small buffers that one thread allocates and another frees. glibc's allocator spent a tenth
//! of a put's time on them.

use std::ffi::c_long;

use libmimalloc_sys::mi_option_purge_delay;

/// After this delay, any thread that frees memory returns all unused memory to the OS.
/// Other threads purge only if the background thread has not run for this long.
const PURGE_DELAY_MILLIS: c_long = 10_000;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns the allocator's unused memory, from this thread's cache and the shared pool, to the OS. Worthwhile after
/// loading the store, which uses large temporary buffers for sorting.
#[expect(unsafe_code, reason = "allocator FFI call without pointers or preconditions")]
pub(crate) fn purge() {
    // SAFETY: `mi_collect` may be called from any thread at any time.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

/// Leaves purging to a background thread. Must be called first in `main`, before any other thread exists.
#[expect(unsafe_code, reason = "allocator FFI call without pointers")]
pub(crate) fn defer_purging() {
    // SAFETY: the option ID is valid, and no other thread exists yet that could read the option.
    unsafe { libmimalloc_sys::mi_option_set_default(mi_option_purge_delay, PURGE_DELAY_MILLIS) }
}
