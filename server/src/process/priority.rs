//! Threads that give way to others.

/// What a thread that gives way is worth to Linux: a tenth of another one.
const NICENESS: i32 = 10;

/// Lets other threads go before the calling one whenever they want a processor.
pub(crate) fn give_way() {
    // To Linux a thread is a process of its own here. Where that is forbidden, it works on as any other.
    if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
        tracing::debug!(%error, "a thread keeps its priority");
    }
}

/// Computes something in time that nobody else wants, on a thread that does nothing else. Such a thread stands still for long on a busy machine, and with it whoever waits for a lock that it holds.
pub(crate) fn when_idle<T: Send>(compute: impl Fn() -> T + Sync) -> T {
    std::thread::scope(|scope| {
        let idle = std::thread::Builder::new().spawn_scoped(scope, || {
            run_only_when_idle();
            compute()
        });
        idle.map_or_else(|_| compute(), |idle| idle.join().expect("a panic ends the process"))
    })
}

/// Lets the calling thread have only what others leave. Unlike a nice one, it is interrupted as soon as another wakes.
#[expect(unsafe_code, reason = "neither nix nor rustix has this call")]
fn run_only_when_idle() {
    use nix::libc;
    // SAFETY: the parameters are numbers, which this policy wants zero, and they are only read during the call.
    let errno = unsafe { libc::pthread_setschedparam(libc::pthread_self(), libc::SCHED_IDLE, &std::mem::zeroed()) };
    if errno != 0 {
        tracing::debug!(errno, "a thread keeps its priority");
    }
}
