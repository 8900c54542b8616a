//! Lists the backup archive for a fenced member's ranking of the survivors.
//!
//! Invariant: a caller never waits for the archive, so an unreachable bucket cannot delay a recovery. At most one
//! listing runs, and none starts unless a report is requested.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use detcd_backup::open::open_archive;
use detcd_backup::uploader::load_timeline;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::boot::survivor_archive::ArchiveReport;
use detcd_io::disk::RealDisk;
use detcd_services::task;
use tokio::time::{sleep, timeout};

/// The pause between two listings. They are repeated because an old leader may still be uploading.
const LIST_INTERVAL: Duration = Duration::from_secs(10);
const LIST_TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Default)]
pub(super) struct ArchiveReader(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    report: Option<ArchiveReport>,
    /// Whether a listing, or the pause after it, is in progress.
    is_busy: bool,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ArchiveReader {
    /// Returns the result of the last listing, and starts the next one if that is due.
    pub(super) fn report(&self, url: &str, data_dir: &Path) -> ArchiveReport {
        let mut state = lock(&self.0);
        if !state.is_busy {
            state.is_busy = true;
            let shared = Arc::clone(&self.0);
            let listing = list(url.to_owned(), data_dir.to_owned());
            task::spawn(async move {
                let report = listing.await;
                lock(&shared).report = Some(report);
                sleep(LIST_INTERVAL).await;
                lock(&shared).is_busy = false;
            });
        }
        let pending = || ArchiveReport { timeline: None, ends: Err("The listing has not finished yet.".to_owned()) };
        state.report.clone().unwrap_or_else(pending)
    }
}

async fn list(url: String, data_dir: PathBuf) -> ArchiveReport {
    let timeline = load_timeline(&RealDisk::default(), &MemberPaths::new(data_dir.clone(), None)).await;
    let listing = async { open_archive(&url, &[], Some(data_dir))?.timeline_ends().await };
    let ends = match timeout(LIST_TIMEOUT, listing).await {
        Ok(Ok(ends)) => Ok(ends),
        Ok(Err(error)) => {
            // The ranking is served without authentication, and the error may name the bucket.
            tracing::warn!(%error, hint = error.hint(), "failed to list the backup archive");
            Err("The listing has failed: see this member's server log.".to_owned())
        }
        Err(_) => Err("The listing has timed out.".to_owned()),
    };
    ArchiveReport { timeline: timeline.map(|timeline| timeline.id), ends }
}
