//! Cuts the power of all members during an election, while the WAL and its watermark are synced at the same time.

use std::time::Duration;

use detcd_io::entropy::Entropy;
use detcd_io::marks::{self, Mark};

use super::lost_wal::{finish, isolate, start};
use super::members::Cluster;
use super::sweep::scenario;
use crate::check::{Invariant, Violation};
use crate::machine::Crash;
use crate::scenario::options::Options;
use crate::supervise::{Members as _, run_on_thread};

const SYNC_MILLIS: u64 = 20;
const ELECTIONS: usize = 4;

/// Returns whether a member has started with a term or vote that only its watermark had.
///
/// # Errors
/// An invariant was violated, or a member took its WAL for corrupt.
pub fn run_scenario(seed: u64) -> Result<bool, Violation> {
    let options = Options { seed, ..scenario() };
    run_on_thread(seed, move || async move {
        let (mut cluster, context, _) = start(&options, None).await?;
        let mut rng = Entropy::seeded(seed);
        for _ in 0..ELECTIONS {
            start_election(&mut cluster).await?;
            // The candidate syncs its vote, then the voter, and then both sync the first entry.
            cluster.run_for(Duration::from_millis(rng.draw(0, 3 * SYNC_MILLIS))).await?;
            for world in &mut cluster.worlds {
                world.crash(Crash::PowerCut).await;
            }
            cluster.clear_faults();
            cluster.recover().await?;
        }
        if marks::reached().contains(&Mark::WalRepaired) {
            return Err(Violation::new(Invariant::Recovery, "a power cut passed for corruption".to_owned()));
        }
        finish(cluster, &context).await?;
        Ok(marks::reached().contains(&Mark::BallotRecovered))
    })?
}

/// Cuts the leader off, and returns as soon as another member has started a new term.
async fn start_election(cluster: &mut Cluster) -> Result<(), Violation> {
    let leader = cluster.ledger.leader().expect("the cluster has a leader");
    let term = highest_term(cluster);
    for world in &cluster.worlds {
        world.machine().lock().faults.sync_millis = SYNC_MILLIS;
    }
    isolate(cluster, leader);
    while highest_term(cluster) == term {
        cluster.run_for(Duration::from_millis(2)).await?;
    }
    cluster.net.heal_partition();
    Ok(())
}

fn highest_term(cluster: &Cluster) -> u64 {
    let members = (0..cluster.worlds.len()).filter_map(|slot| cluster.net.server_at(slot));
    members.map(|(member, _)| member.driver().state().term().0).max().unwrap_or(0)
}
