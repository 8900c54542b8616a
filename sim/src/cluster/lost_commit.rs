//! Scripts the repair of one of two voters, whose peer has not learned that the last entry is committed.

use std::time::Duration;

use detcd_io::entropy::Entropy;
use detcd_io::marks::{self, Mark};

use super::lost_wal::{finish, isolate, start};
use super::sweep::{POLL_INTERVAL, scenario};
use crate::check::Violation;
use crate::check::replay::snapshot_index;
use crate::clients::Client;
use crate::machine::Crash;
use crate::scenario::options::{Options, Weights};
use crate::supervise::{Members as _, run_on_thread};

/// Long enough for a store commit and a log snapshot.
const SETTLE: Duration = Duration::from_millis(200);

/// # Errors
/// An invariant was violated.
pub fn run_scenario(seed: u64) -> Result<(), Violation> {
    let mut options = Options { seed, ..scenario() };
    options.cluster.members = 2;
    options.load.weights = Weights { put: 1, range: 0, stream: 0, delete: 0, txn: 0, hash: 0, compact: 0 };
    run_on_thread(seed, move || async move {
        let (mut cluster, context, leader) = start(&options, None).await?;
        let follower = 1 - leader;
        let [corrupt, intact] = [leader, follower].map(|slot| cluster.worlds[slot].machine().clone());
        let net = cluster.net.clone();
        let applied = |slot| net.server_at(slot).expect("the member is running").0.driver().state().applied().0;
        // The follower's store would prove the commit. Its WAL records the commit index only with the next entry.
        intact.lock().faults.commit_millis = 3_600_000;
        for client in 3.. {
            cluster.supervise(POLL_INTERVAL, Client::new(client, &context).run_operations(1)).await?;
            cluster.run_for(SETTLE).await?;
            if snapshot_index(&corrupt) == applied(leader) {
                break;
            }
        }
        isolate(&cluster, leader);
        for slot in [leader, follower] {
            cluster.worlds[slot].crash(Crash::PowerCut).await;
        }
        intact.lock().faults.commit_millis = 0;
        corrupt.corrupt_summary(&mut Entropy::seeded(seed));
        cluster.run_for(Duration::from_secs(5)).await?;
        assert!(applied(follower) < snapshot_index(&corrupt), "the follower has lost the commit index");

        net.heal_partition();
        finish(cluster, &context).await?;
        assert!(marks::reached().contains(&Mark::RepairedFromPeer));
        Ok(())
    })?
}
