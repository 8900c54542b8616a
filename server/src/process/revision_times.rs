//! Records the current revision once per second if it has changed. See [`detcd_io::revision_times`].

use std::path::PathBuf;
use std::time::Duration;

use detcd_io::clock::wall_millis;
use detcd_io::revision_times::{self, RevisionTime};
use detcd_io::store::backend::Backend;
use detcd_server::context::ServerContext;
use tokio::time::sleep;

const PAUSE: Duration = Duration::from_secs(1);

/// Runs until the member stops. Blocks its thread. Write failures are not fatal.
pub(crate) async fn note<B: Backend>(member: ServerContext<B>, directory: PathBuf) {
    let (mut noted, mut has_failed, mut is_over) = (0, false, false);
    while !is_over {
        let changed = async {
            sleep(PAUSE).await;
            member.store().wait_for_other_than(noted).await;
        };
        is_over = tokio::select! {
            biased;
            () = member.driver().stopped() => true,
            () = changed => false,
        };
        // Read the revision before the clock, so that it includes nothing written after the recorded time.
        let revision = member.store().current();
        if revision == noted {
            continue;
        }
        match revision_times::append(&directory, RevisionTime { millis: wall_millis(), revision }) {
            Ok(()) => (noted, has_failed) = (revision, false),
            Err(_) if has_failed => {}
            Err(error) => {
                tracing::warn!(%error, "cannot note the times of revisions; a restore to this time will go further back");
                has_failed = true;
            }
        }
    }
}
