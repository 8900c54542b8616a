//! Sends several membership changes at the same moment, through the same member or through different ones.
//!
//! Each change could be safe on its own, and two of them could still cost the quorum. The oracle,
//! `check::quorum_check`, replays the Raft log and checks each accepted change against
//! the configuration that it met.
//!
//! The network has no faults and added members never start, so the oracle knows which members are connected. Disk
//! speeds differ, so that a member often checks a change before it has applied the previous one.

use std::collections::BTreeSet;
use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use futures_util::future::join_all;
use madsim::runtime::Handle;

use super::members::Cluster;
use super::sweep::POLL_INTERVAL;
use crate::check::{Violation, quorum_check};
use crate::clients::link::Link;
use crate::member::net::initial_member_ids;
use crate::mutants::Mutant;
use crate::random::{chance, pick, rng_for};
use crate::record::{Recorder, Trace, TraceOutput};
use crate::scenario::cluster::ClusterOptions;
use crate::scenario::options::{Features, Kind, Options};
use crate::supervise::{Members as _, client_context, run_on_thread};

/// Maximum latency of a disk call in milliseconds. Each member gets one of these.
const DISK_LATENCY_MILLIS: [u64; 4] = [0, 1, 5, 20];
/// Longer than members must have been connected before the check counts them, and than it takes to miss a dead peer.
const WARM_UP: Duration = Duration::from_secs(7);
/// Longer than a member takes to time out a change.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Each change is sent after a delay of at most this many milliseconds.
const DELAY_MILLIS_MAX: [u64; 3] = [0, 5, 50];

/// The number of changes that a run sent, by their result.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    pub accepted: usize,
    pub not_accepted: usize,
}

#[derive(Clone, Copy, Debug)]
enum Change {
    AddVoter,
    AddLearner,
    Remove(MemberId),
}

/// Runs the scenario on a cluster of two to five members.
///
/// # Errors
/// An invariant was violated.
pub fn run_scenario(seed: u64, mutant: Option<Mutant>, lines: TraceOutput) -> Result<Tally, Violation> {
    let mut options = crate::sweep::scenario(false);
    (options.kind, options.seed) = (Kind::Cluster, seed);
    options.features = Features::preset(options.kind, options.seed);
    let members = pick(&mut Entropy::seeded(seed), &[2, 3, 3, 4, 5]);
    options.cluster = ClusterOptions { members, ..ClusterOptions::SINGLE_MEMBER };
    run_on_thread(seed, move || async move { run_steps(&options, mutant, Trace::new(lines)).await })?
}

async fn run_steps(options: &Options, mutant: Option<Mutant>, trace: Trace) -> Result<Tally, Violation> {
    let recorder = Recorder::default();
    let mut cluster = Cluster::new(options, mutant, &trace, &recorder);
    let context = client_context(options, &cluster.worlds, &trace, &recorder);
    let mut rng = rng_for(options.seed, "changes");
    let ids = initial_member_ids(options.cluster.members);
    let mut running_slots: Vec<usize> = (0..ids.len()).collect();
    cluster.recover().await?;
    if 3 <= ids.len() && chance(&mut rng, 300) {
        let dead_slot = running_slots.pop().expect("the cluster has members");
        cluster.net.end_silent_exits();
        cluster.worlds[dead_slot].decommission().await;
    }
    cluster.run_for(WARM_UP).await?;
    for world in &cluster.worlds {
        world.machine().lock().faults.slow_millis = pick(&mut rng, &DISK_LATENCY_MILLIS);
    }

    let first_index = cluster.ledger.committed().len();
    let delay_millis_max = pick(&mut rng, &DELAY_MILLIS_MAX);
    let client_node = Handle::current().create_node().name("outside").build();
    let mut requests = Vec::new();
    for number in 0..rng.draw(2, 5) {
        let removal = Change::Remove(pick(&mut rng, &ids));
        let change =
            pick(&mut rng, &[Change::AddVoter, Change::AddVoter, Change::AddLearner, removal, removal, removal]);
        let delay = Duration::from_millis(rng.draw(0, delay_millis_max));
        let link = context.link();
        link.select_member(pick(&mut rng, &running_slots));
        trace.log(|| format!("after {delay:?}: {change:?}"));
        requests.push(client_node.spawn(send(link, delay, change, number)));
    }
    let sent = requests.len();
    cluster.supervise(POLL_INTERVAL, join_all(requests)).await?;

    let connected: BTreeSet<MemberId> = running_slots.iter().map(|slot| ids[*slot]).collect();
    let accepted = quorum_check::check(&ids, &connected, &cluster.ledger.committed()[first_index..])?;
    cluster.ledger.check()?;
    Ok(Tally { accepted, not_accepted: sent - accepted })
}

/// Sends one change. The Raft log shows whether it was accepted.
async fn send(link: Link, delay: Duration, change: Change, number: u64) {
    tokio::time::sleep(delay).await;
    let request = async {
        let peer_ur_ls = vec![format!("http://never-started-{number}:2380")];
        match change {
            Change::AddVoter => drop(link.member_add(&pb::MemberAddRequest { peer_ur_ls, is_learner: false }).await),
            Change::AddLearner => drop(link.member_add(&pb::MemberAddRequest { peer_ur_ls, is_learner: true }).await),
            Change::Remove(id) => drop(link.member_remove(&pb::MemberRemoveRequest { id: id.0 }).await),
        }
    };
    let _ = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
}
