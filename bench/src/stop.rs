//! Stops a benchmark on a signal. Dropping its future stops the servers it started, so none is left running.

use std::error::Error;

use tokio::signal::unix::{SignalKind, signal};

/// Runs `benchmark` until it completes or the process receives SIGTERM or SIGINT.
///
/// # Errors
/// Returns the future's error, or an error that names the signal.
pub async fn until_signalled<T>(
    benchmark: impl Future<Output = Result<T, Box<dyn Error>>>,
) -> Result<T, Box<dyn Error>> {
    let mut terminated = signal(SignalKind::terminate())?;
    let mut interrupted = signal(SignalKind::interrupt())?;
    tokio::select! {
        result = benchmark => result,
        _ = terminated.recv() => Err("terminated".into()),
        _ = interrupted.recv() => Err("interrupted".into()),
    }
}
