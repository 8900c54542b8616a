//! The allocator, and what it and the system are told about memory.
//!
//! Requests are many small buffers that one thread makes and another drops: glibc's allocator spent a tenth of a put's time on them.

use std::ffi::c_long;
use std::io;
use std::time::Duration;

use libmimalloc_sys::mi_option_t;

use super::priority;
use super::worker_threads::run_alone;

/// mimalloc's number for the milliseconds after which whichever thread frees something gives back all that is unused.
const PURGE_DELAY: mi_option_t = 15;
/// Between two rounds of the thread that does it instead.
const GIVE_BACK_INTERVAL: Duration = Duration::from_secs(2);
/// Others do it only if that thread finds no time for so long.
const PURGE_DELAY_MILLIS: c_long = 10_000;

/// Everything that this process allocates comes from here.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Keeps huge pages from this process. The system clears each one whole at its first byte, which on a virtual machine takes milliseconds, and whoever waits for that thread waits with it. A member
/// whose memory grows, for a large answer or a log that a follower misses, would stall again and again.
pub(crate) fn refuse_huge_pages() {
    // A system that knows no such pages has nothing to refuse.
    let _ = nix::sys::prctl::set_thp_disable(true);
}

/// Gives back to the system what the allocator keeps for the next wishes of this thread, or of nobody in particular. Worth it after a load, which gathers and sorts in buffers that nothing later needs.
#[expect(unsafe_code, reason = "a call into the allocator that takes no pointer and has no condition")]
pub(crate) fn give_back() {
    // SAFETY: it may be called at any time by any thread.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

/// Leaves the giving back to [`keep_giving_back`]. For the first moment of the process.
#[expect(unsafe_code, reason = "a call into the allocator that takes no pointer")]
pub(crate) fn delay_giving_back() {
    // SAFETY: the option is one of the allocator's, and there is no other thread yet that could read it.
    unsafe { libmimalloc_sys::mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MILLIS) }
}

/// Has a thread of its own give back what is unused. After a large answer that takes tens of milliseconds, which the allocator would take from a thread that serves requests; and it would
/// not do it while the member is idle.
pub(crate) fn keep_giving_back() -> io::Result<()> {
    let work = async {
        priority::give_way();
        loop {
            tokio::time::sleep(GIVE_BACK_INTERVAL).await;
            give_back();
        }
    };
    run_alone("detcd-memory", work).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bindings have no name for it. No other option begins as one second.
    #[test]
    #[expect(unsafe_code, reason = "a call into the allocator that takes no pointer")]
    fn the_delay_has_its_number() {
        // SAFETY: it only reads, and checks the number.
        assert_eq!(unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY) }, 1_000);
    }
}
