//! Scripts runs of entries that change no rows, while a member crashes or is cut off. Such entries cause no store
//! commit, but log snapshots must still follow them.

use std::time::Duration;

use detcd_io::entropy::Entropy;

use super::lost_wal::{finish, isolate, start};
use super::members::Cluster;
use super::sweep::{POLL_INTERVAL, scenario};
use crate::check::replay::snapshot_index;
use crate::check::{Invariant, Violation};
use crate::clients::Client;
use crate::machine::Crash;
use crate::scenario::options::{Options, Weights};
use crate::supervise::{Members as _, client_context, run_on_thread};

/// Several times the snapshot interval, and the entries that are kept for followers.
const DELETES: u64 = 60;
const ROUNDS: u64 = 5;

/// # Errors
/// An invariant was violated.
pub fn run_scenario(seed: u64) -> Result<(), Violation> {
    let mut options = Options { seed, ..scenario() };
    // Nothing else may start a snapshot, as a new WAL segment would.
    options.member.segment_bytes = 4 << 20;
    run_on_thread(seed, move || async move {
        let (mut cluster, context, _) = start(&options, None).await?;
        // After the first few, these deletes find no key.
        options.load.weights = Weights { put: 0, range: 0, stream: 0, delete: 1, txn: 0, hash: 0, compact: 0 };
        let deleter = client_context(&options, &cluster.worlds, &context.trace, &context.recorder);
        let mut rng = Entropy::seeded(seed);
        let delete = |client, count| Client::new(client, &deleter).run_operations(count);
        for round in 0..ROUNDS {
            // A restart writes rows, so the check comes before it.
            cluster.supervise(POLL_INTERVAL, delete(3 + 2 * round, DELETES)).await?;
            cluster.run_for(Duration::from_secs(1)).await?;
            check_snapshots(&cluster, &options)?;

            let victim = rng.draw(0, 2) as usize;
            if rng.draw(0, 1) == 0 {
                isolate(&cluster, victim);
            }
            cluster.supervise(POLL_INTERVAL, delete(4 + 2 * round, rng.draw(1, DELETES))).await?;
            cluster.worlds[victim].crash(if rng.draw(0, 1) == 0 { Crash::Kill } else { Crash::PowerCut }).await;
            cluster.net.heal_partition();
            cluster.recover().await?;
        }
        finish(cluster, &context).await
    })?
}

fn check_snapshots(cluster: &Cluster, options: &Options) -> Result<(), Violation> {
    for slot in 0..options.cluster.members {
        let (member, _) = cluster.net.server_at(slot).expect("the member is running");
        let entries = member.driver().state().applied().0 - snapshot_index(cluster.worlds[slot].machine());
        if options.member.snapshot_entries < entries {
            let message = format!("m{slot} has applied {entries} entries since its last log snapshot");
            return Err(Violation::new(Invariant::Bounds, message));
        }
    }
    Ok(())
}
