//! A value that is loaded from files and reloaded, without a restart, when one of them changes.
//!
//! On each use, a background thread checks whether the files have changed. That takes microseconds, which is negligible
//! next to a handshake. If the file system hangs, the first callers wait for up to [`CHECK_TIMEOUT`], later ones do not
//! wait, and all get the previous value. The previous value also stays in use if the new files are invalid. Both cases
//! are logged.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use detcd_common::tls::files::TlsFileError;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use crate::platform::worker_threads::spawn_thread;

/// How long a check of the files may take before the previous value is used.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after a failed load unchanged files are tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Identifies a version of a file: device, inode, size, mtime and ctime.
type FileStamp = Option<(u64, u64, u64, [i64; 4])>;

type LoadFn<T> = Box<dyn Fn() -> Result<T, TlsFileError> + Send>;

/// A value that is reloaded when its files change.
pub(super) struct Reloadable<T> {
    port: &'static str,
    /// Requests a check. The capacity is one: a queued check has not started yet, so it also serves all callers that
    /// arrive in the meantime.
    requests: mpsc::Sender<()>,
    checks_started: Arc<AtomicU64>,
    /// The number of the latest check that a caller timed out waiting for.
    timed_out_check: AtomicU64,
    state: watch::Receiver<ReloadState<T>>,
}

/// The result of the latest check.
struct ReloadState<T> {
    /// The sequence number of the check.
    check: u64,
    value: Arc<T>,
    is_outdated: bool,
}

/// Checks the files on its own thread, until the `Reloadable` is dropped.
struct FileChecker<T> {
    port: &'static str,
    paths: Vec<PathBuf>,
    stamps: Vec<FileStamp>,
    load: LoadFn<T>,
    requests: mpsc::Receiver<()>,
    checks_started: Arc<AtomicU64>,
    state: watch::Sender<ReloadState<T>>,
}

impl<T: Send + Sync + 'static> Reloadable<T> {
    /// Performs the initial load and starts the checker thread.
    pub(super) fn new(
        port: &'static str,
        paths: Vec<PathBuf>,
        load: impl Fn() -> Result<T, TlsFileError> + Send + 'static,
    ) -> Result<Self, TlsFileError> {
        let stamps = stamps(&paths);
        let (state_sender, state) =
            watch::channel(ReloadState { check: 0, value: Arc::new(load()?), is_outdated: false });
        let (requests, request_receiver) = mpsc::channel(1);
        let checks_started = Arc::new(AtomicU64::new(0));
        let first_path = paths.first().cloned().unwrap_or_default();
        let checker = FileChecker {
            port,
            paths,
            stamps,
            load: Box::new(load),
            requests: request_receiver,
            checks_started: Arc::clone(&checks_started),
            state: state_sender,
        };
        // Never joined, because it may be blocked on a hung file system.
        let thread = spawn_thread("detcd-files", || checker.run());
        thread
            .map_err(|error| TlsFileError::new(&first_path, error.to_string(), "raise the process's thread limit"))?;
        Ok(Self { port, requests, checks_started, timed_out_check: AtomicU64::new(0), state })
    }

    /// Returns the current value, and whether it is outdated because the files are invalid or the check hangs.
    pub(super) async fn current(&self) -> (Arc<T>, bool) {
        let mut state = self.state.clone();
        let next_check = self.checks_started.load(Ordering::SeqCst) + 1;
        let _ = self.requests.try_send(());
        let is_hung = || self.state.borrow().check < self.timed_out_check.load(Ordering::Relaxed);
        if !is_hung() && timeout(CHECK_TIMEOUT, state.wait_for(|state| next_check <= state.check)).await.is_err() {
            let before = self.timed_out_check.fetch_max(next_check, Ordering::Relaxed);
            if before < next_check && is_hung() {
                tracing::warn!(
                    port = self.port,
                    "timed out checking certificate files; keeping the previous certificates"
                );
            }
        }
        let is_hung = is_hung();
        let state = self.state.borrow();
        (Arc::clone(&state.value), state.is_outdated || is_hung)
    }
}

impl<T> FileChecker<T> {
    fn run(mut self) {
        let mut failed_at = None;
        while self.requests.blocking_recv().is_some() {
            let check = self.checks_started.fetch_add(1, Ordering::SeqCst) + 1;
            let stamps = stamps(&self.paths);
            let is_changed = self.stamps != stamps;
            // A load can also fail transiently, for example from a lack of file descriptors.
            let should_retry = failed_at.is_some_and(|at: Instant| RETRY_INTERVAL <= at.elapsed());
            let reloaded = (is_changed || should_retry).then(|| (self.load)());
            if let Some(result) = &reloaded {
                failed_at = result.is_err().then(Instant::now);
            }
            self.stamps = stamps;
            self.state.send_modify(|state| {
                state.check = check;
                match reloaded {
                    None => {}
                    Some(Ok(value)) => {
                        tracing::info!(port = self.port, "reloaded certificates");
                        (state.value, state.is_outdated) = (Arc::new(value), false);
                    }
                    Some(Err(_)) if !is_changed => {}
                    Some(Err(error)) => {
                        let hint = error.hint.as_str();
                        tracing::warn!(port = self.port, %error, hint, "failed to reload certificates; keeping the previous ones");
                        state.is_outdated = true;
                    }
                }
            });
        }
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<FileStamp> {
    let stamp = |path| {
        let file = fs::metadata(path).ok()?;
        let times = [file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()];
        Some((file.dev(), file.ino(), file.size(), times))
    };
    paths.iter().map(stamp).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failed_load_is_retried_without_a_further_change() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (path, loads) = (file.path().to_owned(), AtomicU64::new(0));
        let load = move || match loads.fetch_add(1, Ordering::SeqCst) {
            1 => Err(TlsFileError::new(&path, "too many open files".to_owned(), "")),
            count => Ok(count),
        };
        let files = Reloadable::new("tests", vec![file.path().to_owned()], load).unwrap();
        fs::write(file.path(), "renewed").unwrap();
        for _ in 0..600 {
            if files.current().await == (Arc::new(2), false) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("the old value stayed");
    }
}
