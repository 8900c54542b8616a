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
