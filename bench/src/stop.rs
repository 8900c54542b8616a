//! Ends a comparison on a signal. Dropping what runs stops the servers that it started: none is left behind.

use std::error::Error;

use tokio::signal::unix::{SignalKind, signal};

/// Runs `comparing` to its end, or until the process is told to end.
///
/// # Errors
/// Its own, or the signal.
pub async fn until_signalled<T>(
    comparing: impl Future<Output = Result<T, Box<dyn Error>>>,
) -> Result<T, Box<dyn Error>> {
    let mut terminated = signal(SignalKind::terminate())?;
    let mut interrupted = signal(SignalKind::interrupt())?;
    tokio::select! {
        done = comparing => done,
        _ = terminated.recv() => Err("terminated".into()),
        _ = interrupted.recv() => Err("interrupted".into()),
    }
}
