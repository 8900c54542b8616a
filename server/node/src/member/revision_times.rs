//! Records the current revision once per second if it has changed. See [`detcd_io::revision_times`].

use std::path::PathBuf;
use std::time::Duration;

use detcd_io::clock::wall_millis;
use detcd_io::revision_times::{self, RevisionTime};
use detcd_io::store::backend::Backend;
use detcd_services::context::ServerContext;
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(1);
const SYNC_POLL: Duration = Duration::from_millis(20);

/// Runs until the member stops. Blocks its thread. Write failures are not fatal.
pub(crate) async fn record<B: Backend>(member: ServerContext<B>, directory: PathBuf) {
    let (mut recorded, mut has_failed, mut is_stopped) = (0, false, false);
    while !is_stopped {
        let changed = async {
            sleep(INTERVAL).await;
            member.store().wait_for_revision_change(recorded).await;
        };
        is_stopped = tokio::select! {
            biased;
            () = member.driver().stopped() => true,
            () = changed => false,
        };
        // Read the revision before the clock, so that it includes nothing written after the recorded time.
        let revision = member.store().current();
        if revision == recorded {
            continue;
        }
        let (millis, applied) = (wall_millis(), member.store().applied().index);
        // A restore from this directory must find the revision in its WAL.
        while member.driver().vitals().await.is_some_and(|vitals| vitals.persisted < applied) {
            sleep(SYNC_POLL).await;
        }
        match revision_times::append(&directory, RevisionTime { millis, revision }) {
            Ok(()) => (recorded, has_failed) = (revision, false),
            Err(_) if has_failed => {}
            Err(error) => {
                tracing::warn!(%error, "failed to record revision time; a restore to this time will use an older revision");
                has_failed = true;
            }
        }
    }
}
