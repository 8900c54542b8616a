//! Lowers the scheduling priority of background threads.

use detcd_io::platform;

/// On Linux, this gives a thread about a tenth of the CPU weight of a normal one.
const NICENESS: i32 = 10;

/// Lowers the calling thread's priority, if that is permitted.
pub(crate) fn lower() {
    if let Err(error) = platform::set_thread_niceness(NICENESS) {
        tracing::debug!(%error, "failed to lower thread priority");
    }
}

/// Runs `compute` on a dedicated thread that gets only idle CPU time. On a busy machine that thread can starve for a
/// long time, and so can any thread waiting for a lock that it holds.
pub(crate) fn when_idle<T: Send>(compute: impl Fn() -> T + Sync) -> T {
    std::thread::scope(|scope| {
        let idle = std::thread::Builder::new().spawn_scoped(scope, || {
            if let Err(error) = platform::set_thread_idle() {
                tracing::debug!(%error, "failed to lower thread priority");
            }
            compute()
        });
        idle.map_or_else(|_| compute(), |idle| idle.join().expect("a panic aborts the process"))
    })
}
