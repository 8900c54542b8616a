//! A value that is loaded from files and reloaded, without a restart, when one of them changes.
//!
//! On each use, a background thread checks whether the files have changed. That takes microseconds, which is negligible
//! next to a handshake. If the file system hangs, the first callers wait for up to [`PATIENCE`], later ones do not
//! wait, and all get the previous value. The previous value also stays in use if the new files are invalid. Both cases
//! are logged.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use detcd_server::tls::files::Unusable;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

/// How long a check of the files may take before the previous value is used.
const PATIENCE: Duration = Duration::from_secs(1);

/// Identifies a version of a file: device, inode, size, mtime and ctime.
type Stamp = Option<(u64, u64, u64, [i64; 4])>;

type Make<T> = Box<dyn Fn() -> Result<T, Unusable> + Send>;

/// A value that is reloaded when its files change.
pub(super) struct FromFiles<T> {
    port: &'static str,
    /// Requests a check. The capacity is one: a queued check has not started yet, so it also serves all callers that
    /// arrive in the meantime.
    questions: mpsc::Sender<()>,
    begun: Arc<AtomicU64>,
    /// The number of the latest check that a caller timed out waiting for.
    given_up: AtomicU64,
    seen: watch::Receiver<Seen<T>>,
}

/// The result of the latest check.
struct Seen<T> {
    /// The sequence number of the check.
    look: u64,
    made: Arc<T>,
    is_outdated: bool,
}

/// Checks the files on its own thread, until the `FromFiles` is dropped.
struct Looker<T> {
    port: &'static str,
    paths: Vec<PathBuf>,
    stamps: Vec<Stamp>,
    make: Make<T>,
    questions: mpsc::Receiver<()>,
    begun: Arc<AtomicU64>,
    seen: watch::Sender<Seen<T>>,
}

impl<T: Send + Sync + 'static> FromFiles<T> {
    /// Performs the initial load and starts the checker thread.
    pub(super) fn new(
        port: &'static str,
        paths: Vec<PathBuf>,
        make: impl Fn() -> Result<T, Unusable> + Send + 'static,
    ) -> Result<Self, Unusable> {
        let stamps = stamps(&paths);
        let (told, seen) = watch::channel(Seen { look: 0, made: Arc::new(make()?), is_outdated: false });
        let (questions, asked) = mpsc::channel(1);
        let begun = Arc::new(AtomicU64::new(0));
        let first = paths.first().cloned().unwrap_or_default();
        let looker = Looker {
            port,
            paths,
            stamps,
            make: Box::new(make),
            questions: asked,
            begun: Arc::clone(&begun),
            seen: told,
        };
        // Never joined, because it may be blocked on a hung file system.
        let thread = std::thread::Builder::new().name("detcd-files".to_owned()).spawn(|| looker.run());
        thread.map_err(|error| Unusable::new(&first, error.to_string(), "let the process have more threads"))?;
        Ok(Self { port, questions, begun, given_up: AtomicU64::new(0), seen })
    }

    /// Returns the current value, and whether it is outdated because the files are invalid or the check hangs.
    pub(super) async fn current(&self) -> (Arc<T>, bool) {
        let mut seen = self.seen.clone();
        let wanted = self.begun.load(Ordering::SeqCst) + 1;
        let _ = self.questions.try_send(());
        let hangs = || self.seen.borrow().look < self.given_up.load(Ordering::Relaxed);
        if !hangs() && timeout(PATIENCE, seen.wait_for(|seen| wanted <= seen.look)).await.is_err() {
            let before = self.given_up.fetch_max(wanted, Ordering::Relaxed);
            if before < wanted && hangs() {
                tracing::warn!(
                    port = self.port,
                    "the files of certificates cannot be looked at; the earlier ones stay"
                );
            }
        }
        let hangs = hangs();
        let seen = self.seen.borrow();
        (Arc::clone(&seen.made), seen.is_outdated || hangs)
    }
}

impl<T> Looker<T> {
    fn run(mut self) {
        while self.questions.blocking_recv().is_some() {
            let look = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
            let stamps = stamps(&self.paths);
            let made = (self.stamps != stamps).then(|| (self.make)());
            self.stamps = stamps;
            self.seen.send_modify(|seen| {
                seen.look = look;
                match made {
                    None => {}
                    Some(Ok(made)) => {
                        tracing::info!(port = self.port, "certificates were read again");
                        (seen.made, seen.is_outdated) = (Arc::new(made), false);
                    }
                    Some(Err(error)) => {
                        let hint = error.hint.as_str();
                        tracing::warn!(port = self.port, %error, hint, "new certificates cannot be used; the earlier ones stay");
                        seen.is_outdated = true;
                    }
                }
            });
        }
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<Stamp> {
    let stamp = |path| {
        let file = fs::metadata(path).ok()?;
        let times = [file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()];
        Some((file.dev(), file.ino(), file.size(), times))
    };
    paths.iter().map(stamp).collect()
}
