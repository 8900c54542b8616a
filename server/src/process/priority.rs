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

/// Lets the calling thread have only what others leave. Unlike a nice one, it is interrupted as soon as another wakes.
#[expect(unsafe_code, reason = "neither nix nor rustix has this call")]
pub(crate) fn run_only_when_idle() {
    use nix::libc;
    // SAFETY: the parameters are numbers, which this policy wants zero, and they are only read during the call.
    let errno = unsafe { libc::pthread_setschedparam(libc::pthread_self(), libc::SCHED_IDLE, &std::mem::zeroed()) };
    if errno != 0 {
        tracing::debug!(errno, "a thread keeps its priority");
    }
}
