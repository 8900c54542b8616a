//! Scripts different corrupt values on all members, while a client works. No member may replace its store.

use detcd_io::marks::{self, Mark};

use super::lost_wal::{finish, start};
use super::sweep::{POLL_INTERVAL, scenario};
use crate::check::Violation;
use crate::clients::Client;
use crate::machine::Crash;
use crate::scenario::options::Options;
use crate::supervise::run_on_thread;

/// With an odd seed, all members lose power too. Returns whether a value was restored before a compaction removed it.
///
/// # Errors
/// An invariant was violated.
pub fn run_scenario(seed: u64) -> Result<bool, Violation> {
    let mut options = Options { seed, ..scenario() };
    // This only shortens the scrub interval, because a script has no fault phase.
    options.cluster.store_fault_millis = 1;
    run_on_thread(seed, move || async move {
        let (mut cluster, context, _) = start(&options, None).await?;
        for (world, remainder) in cluster.worlds.iter_mut().zip(0..3) {
            if seed % 2 == 1 {
                world.crash(Crash::PowerCut).await;
            }
            world.machine().corrupt_values(remainder, 3, 4);
        }
        cluster.supervise(POLL_INTERVAL, Client::new(1, &context).run_operations(40)).await?;
        finish(cluster, &context).await?;
        let reached = marks::reached();
        assert!(!reached.contains(&Mark::RestartedForRepair) && !reached.contains(&Mark::RepairedFromPeer));
        Ok(reached.contains(&Mark::ValueRestored))
    })?
}
