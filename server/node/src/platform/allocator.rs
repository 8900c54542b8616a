//! Process-wide resource settings. The binary applies them, and an embedded member leaves them to its host.

use std::io;
use std::time::Duration;

use super::priority;
use super::worker_threads::spawn_with_runtime;

const PURGE_INTERVAL: Duration = Duration::from_secs(2);

/// Tunes the process for serving. `purge` returns the allocator's unused memory to the OS.
///
/// # Errors
/// A thread cannot be spawned.
pub fn tune_process(purge: fn()) -> io::Result<()> {
    disable_huge_pages();
    super::descriptors::raise_limit();
    spawn_purge_thread(purge)
}

/// Disables transparent huge pages for this process.
///
/// The kernel zeroes a whole huge page on first touch. On a virtual machine that takes milliseconds, and also stalls
/// everything that waits for the faulting thread. A member whose memory grows, for a large response or for the Raft log
/// of a lagging follower, would stall repeatedly.
fn disable_huge_pages() {
    detcd_io::platform::disable_huge_pages();
}

/// Starts a thread that periodically returns unused memory to the OS. After a large response, that takes tens of
/// milliseconds, which the allocator would otherwise spend on a thread that serves requests. The allocator would also
/// never purge while the member is idle.
fn spawn_purge_thread(purge: fn()) -> io::Result<()> {
    let work = async move {
        priority::lower();
        loop {
            tokio::time::sleep(PURGE_INTERVAL).await;
            purge();
            // A follower without clients must warn too.
            let _ = detcd_io::memory::process::usage();
        }
    };
    spawn_with_runtime("detcd-memory", work).map(drop)
}
