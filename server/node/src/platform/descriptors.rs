//! The process's file descriptor limit.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Raises the soft limit to the hard limit, as the Go runtime does. The soft default exists only for programs that
/// cannot handle more descriptors.
pub(crate) fn raise_limit() {
    let result = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(soft, hard)| if soft < hard { setrlimit(Resource::RLIMIT_NOFILE, hard, hard) } else { Ok(()) });
    if let Err(error) = result {
        tracing::warn!(%error, limit = limit(), "failed to raise the open file limit");
    }
}

/// The current soft limit, or zero if it cannot be read.
pub(crate) fn limit() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft)
}
