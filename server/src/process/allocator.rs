//! The allocator, and what it and the system are told about memory.
//!
//! Requests are many small buffers that one thread makes and another drops: glibc's allocator spent a tenth of a put's time on them.

/// Everything that this process allocates comes from here.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Keeps huge pages from this process. The system clears each one whole at its first byte, which on a virtual machine takes milliseconds, and whoever waits for that thread waits with it. A member
/// whose memory grows, for a large answer or a log that a follower misses, would stall again and again.
pub(crate) fn refuse_huge_pages() {
    // A system that knows no such pages has nothing to refuse.
    let _ = nix::sys::prctl::set_thp_disable(true);
}

/// Gives back to the system what this thread freed and the allocator keeps for its next wishes. Worth it after a load, which gathers and sorts in buffers that nothing later needs.
#[expect(unsafe_code, reason = "a call into the allocator that takes no pointer and has no condition")]
pub(crate) fn give_back() {
    // SAFETY: it may be called at any time by any thread.
    unsafe { libmimalloc_sys::mi_collect(true) }
}
