//! Scripts a burst of read errors on all members at once, as from shared storage.

use std::time::Duration;

use super::lost_wal::{finish, start};
use super::sweep::scenario;
use crate::check::Violation;
use crate::machine::Crash;
use crate::supervise::{Members as _, run_on_thread};

/// Longer than the scrub interval, so that every member reads its store.
const BURST: Duration = Duration::from_secs(12);

/// `crash` hits all members at the end of the burst.
///
/// # Errors
/// An invariant was violated.
pub fn run_scenario(crash: Option<Crash>) -> Result<(), Violation> {
    let mut options = scenario();
    // This only shortens the scrub interval, because a script has no fault phase.
    options.cluster.store_fault_millis = 1;
    run_on_thread(options.seed, move || async move {
        let (mut cluster, context, _) = start(&options, None).await?;
        for world in &cluster.worlds {
            let stores = &mut world.machine().lock().stores;
            stores.is_unreadable = true;
            stores.was_corrupted = true;
        }
        cluster.run_for(BURST).await?;
        for world in &mut cluster.worlds {
            assert!(!world.is_serving(), "the burst stops every member");
            world.machine().lock().stores.is_unreadable = false;
            if let Some(crash) = crash {
                world.crash(crash).await;
            }
        }
        finish(cluster, &context).await
    })?
}
