//! Measures how long writes stall when the leader is shut down, is killed, or is removed through another member.
//!
//! Disk speed determines which member applies a removal first, and each disk's speed is drawn from the seed. Sometimes
//! the leader is first, and sometimes the followers learn of its removal before it does. No other faults are injected,
//! so a stall as long as an election timeout means that the leadership transfer or the fast failover failed.

use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use madsim::runtime::Handle;

use super::members::Cluster;
use super::sweep::POLL_INTERVAL;
use crate::check::quiet_period::QuietPeriod;
use crate::check::{Invariant, Violation};
use crate::clients::Client;
use crate::clients::link::Link;
use crate::machine::Crash;
use crate::member::operator_commands::DesiredState;
use crate::mutants::Mutant;
use crate::random::{pick, rng_for};
use crate::record::leases::{Span, now};
use crate::record::{History, Outcome, Recorder, Trace, TraceOutput};
use crate::scenario::cluster::ClusterOptions;
use crate::scenario::options::{Features, Kind, Options, Weights};
use crate::supervise::{Members as _, client_context, run_on_thread, stop_and_check};

/// Maximum latency of a disk call in milliseconds. Each member gets one of these. A sync takes up to four times as
/// long.
const DISK_LATENCY_MILLIS: [u64; 4] = [0, 1, 3, 6];
/// Large enough that no WAL segment fills up. On a slow disk, starting a segment takes as long as a dozen syncs, and a
/// vote would queue behind several of those.
const SEGMENT_BYTES: u64 = 1 << 20;
/// The number of writing clients, and their combined writes per second.
const CLIENTS: u64 = 4;
const RATE: u64 = 400;
/// Client timeout. Proposals that are forwarded to a departed leader are lost.
const TIMEOUT_MILLIS: u64 = 200;
/// Slightly longer than members must have been connected before one of them may be removed.
const WARM_UP: Duration = Duration::from_secs(6);
/// How long clients write before and after the departure. The time after it exceeds an election timeout plus the
/// election that follows.
const WRITE_BEFORE: Duration = Duration::from_millis(300);
const WRITE_AFTER: Duration = Duration::from_secs(4);

/// How the leader leaves.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Departure {
    /// It shuts down gracefully and restarts.
    Stopped,
    /// It is killed, and its port refuses connections until writes have resumed.
    Killed,
    /// Another member receives a request to remove it.
    Removed,
}

/// Returns the options for a cluster of three to five members.
fn scenario(seed: u64) -> Options {
    let mut options = crate::sweep::scenario(false);
    (options.kind, options.seed) = (Kind::Cluster, seed);
    options.features = Features::preset(options.kind, options.seed);
    options.member.segment_bytes = SEGMENT_BYTES;
    // With a Raft log of 4 KiB, a slow follower falls far behind, and the next quorum must wait for it.
    options.member.has_default_memory = true;
    options.load.weights = Weights { put: 1, range: 0, stream: 0, delete: 0, txn: 0, hash: 0, compact: 0 };
    (options.load.clients, options.load.rate, options.load.timeout_millis) = (CLIENTS, RATE, TIMEOUT_MILLIS);
    let members = pick(&mut Entropy::seeded(seed), &[3, 3, 4, 5]);
    options.cluster = ClusterOptions { members, ..ClusterOptions::SINGLE_MEMBER };
    options
}

/// Runs the scenario and returns the longest interval without an acknowledged write.
///
/// # Errors
/// An invariant was violated.
pub fn run_scenario(
    seed: u64,
    departure: Departure,
    mutant: Option<Mutant>,
    lines: TraceOutput,
) -> Result<Duration, Violation> {
    let options = scenario(seed);
    run_on_thread(seed, move || async move { run_steps(&options, departure, mutant, Trace::new(lines)).await })?
}

async fn run_steps(
    options: &Options,
    departure: Departure,
    mutant: Option<Mutant>,
    trace: Trace,
) -> Result<Duration, Violation> {
    let recorder = Recorder::default();
    let mut cluster = Cluster::new(options, mutant, &trace, &recorder);
    let context = client_context(options, &cluster.worlds, &trace, &recorder);
    let client = |id: u64| Client::new(id, &context);
    cluster.recover().await?;
    cluster.run_for(WARM_UP).await?;
    let mut rng = rng_for(options.seed, "disks\0");
    for world in &cluster.worlds {
        world.machine().lock().faults.slow_millis = pick(&mut rng, &DISK_LATENCY_MILLIS);
    }

    let client_node = Handle::current().create_node().name("outside").build();
    let writers: Vec<_> = (0..CLIENTS).map(|id| client_node.spawn(client(id).run())).collect();
    cluster.run_for(WRITE_BEFORE).await?;
    let leader = cluster.ledger.leader().expect("the cluster has a leader");
    let leader_id = cluster.net.id_at(leader).0;
    let link = context.link();
    let via_slot = (leader + 1 + rng.draw(0, options.cluster.members as u64 - 2) as usize) % options.cluster.members;
    let departed_at = now();
    trace.log(|| format!("{leader_id:x} at {leader} leaves: {departure:?}"));
    match departure {
        Departure::Stopped => cluster.worlds[leader].machine().crash(Crash::Stop),
        Departure::Killed => {
            cluster.net.end_silent_exits();
            cluster.worlds[leader].decommission().await;
        }
        Departure::Removed => cluster.supervise(POLL_INTERVAL, remove(link, via_slot, leader_id)).await?,
    }
    cluster.run_for(WRITE_AFTER).await?;
    context.shutdown.request();
    for writer in writers {
        cluster.supervise(POLL_INTERVAL, async { writer.await.expect("a panic ends the run") }).await?;
    }
    let has_left = match departure {
        Departure::Stopped | Departure::Killed => cluster.ledger.leader() != Some(leader),
        Departure::Removed => cluster.ledger.is_removed(MemberId(leader_id)),
    };
    if !has_left {
        return Err(Violation::new(Invariant::Progress, format!("the leader did not leave: {departure:?}")));
    }
    let stall = longest_stall(&recorder.history(), (departed_at, departed_at + WRITE_AFTER));

    if departure == Departure::Killed {
        cluster.worlds[leader].desired_state = DesiredState::Running;
    }
    cluster.clear_faults();
    cluster.recover().await?;
    cluster.ledger.heal();
    let quiet_period = QuietPeriod::starting_at(recorder.begin());
    cluster.supervise(POLL_INTERVAL, client(CLIENTS).run_operations(CLIENTS)).await?;
    stop_and_check(&mut cluster, &context, &quiet_period).await?;
    Ok(stall)
}

/// Sends a single `MemberRemove` request to the member at `via_slot`.
async fn remove(link: Link, via_slot: usize, id: u64) {
    link.select_member(via_slot);
    // The Raft log shows whether the removal was applied.
    let _ = link.member_remove(&pb::MemberRemoveRequest { id }).await;
}

/// Returns the longest gap between two write responses within the span.
fn longest_stall(history: &History, (from, until): Span) -> Duration {
    let acknowledged = history.operations.iter().filter(|operation| matches!(operation.outcome, Outcome::Success(_)));
    let mut times: Vec<Duration> = acknowledged.map(|operation| operation.sent + operation.latency).collect();
    times.retain(|time| (from..until).contains(time));
    times.extend([from, until]);
    times.sort_unstable();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}
