//! Lowers the scheduling priority of background threads.

/// On Linux, this gives a thread about a tenth of the CPU weight of a normal one.
const NICENESS: i32 = 10;

/// Lowers the calling thread's priority.
pub(crate) fn lower() {
    // On Linux, `setpriority` applies to the calling thread only. If it is not permitted, the thread keeps its
    // priority.
    if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
        tracing::debug!(%error, "failed to lower thread priority");
    }
}

/// Runs `compute` on a dedicated thread that gets only idle CPU time. On a busy machine that thread can starve for a
/// long time, and so can any thread waiting for a lock that it holds.
pub(crate) fn when_idle<T: Send>(compute: impl Fn() -> T + Sync) -> T {
    std::thread::scope(|scope| {
        let idle = std::thread::Builder::new().spawn_scoped(scope, || {
            set_idle_policy();
            compute()
        });
        idle.map_or_else(|_| compute(), |idle| idle.join().expect("a panic aborts the process"))
    })
}

/// Moves the calling thread to `SCHED_IDLE`. Unlike a niced thread, it is preempted as soon as another thread wakes.
#[expect(unsafe_code, reason = "neither nix nor rustix has this call")]
fn set_idle_policy() {
    use nix::libc;
    // SAFETY: `sched_param` holds only integers, which this policy requires to be zero, and it is read only during the
    // call.
    let errno = unsafe { libc::pthread_setschedparam(libc::pthread_self(), libc::SCHED_IDLE, &std::mem::zeroed()) };
    if errno != 0 {
        tracing::debug!(errno, "failed to lower thread priority");
    }
}
