//! Measures how long writes stall when the leader is shut down gracefully or is removed through another member.
//!
//! Disk speed determines which member applies a removal first, and each disk's speed is drawn from the seed. Sometimes
//! the leader is first, and sometimes the followers learn of its removal before it does. No other faults are injected,
//! so a stall as long as an election timeout means that the leadership transfer failed.

use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use madsim::runtime::Handle;

use super::members::Cluster;
use super::options::ClusterOptions;
use super::sweep::LOOK;
use crate::check::quiet_period::QuietPeriod;
use crate::check::{Promise, Violation};
use crate::clients::Client;
use crate::clients::context::ClientContext;
use crate::clients::link::Link;
use crate::leases::{Span, now};
use crate::machine::Crash;
use crate::mutants::Mutant;
use crate::options::{Kind, Options, Weights, dice_of, pick};
use crate::record::{History, Lines, Outcome, Recorder, Trace};
use crate::run::{Members as _, end, on_thread};

/// Maximum latency of a disk call in milliseconds. Each member gets one of these. A sync takes up to four times as
/// long.
const SLOW_MILLIS: [u64; 4] = [0, 1, 3, 6];
/// Large enough that no WAL segment fills up. On a slow disk, starting a segment takes as long as a dozen syncs, and a
/// vote would queue behind several of those.
const SEGMENT_BYTES: u64 = 1 << 20;
/// The number of writing clients, and their combined writes per second.
const CLIENTS: u64 = 4;
const RATE: u64 = 400;
/// Client timeout. Proposals that are forwarded to a departed leader are lost.
const PATIENCE_MILLIS: u64 = 200;
/// Slightly longer than members must have been connected before one of them may be removed.
const ACQUAINTANCE: Duration = Duration::from_secs(6);
/// How long clients write before and after the departure. The time after it exceeds an election timeout plus the
/// election that follows.
const BEFORE: Duration = Duration::from_millis(300);
const AFTER: Duration = Duration::from_secs(4);

/// How the leader leaves.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Departure {
    /// It shuts down gracefully and restarts.
    Stopped,
    /// Another member receives a request to remove it.
    Removed,
}

/// Returns the options for a cluster of three to five members.
fn scenario(seed: u64) -> Options {
    let mut options = crate::sweep::scenario(false);
    (options.kind, options.seed) = (Kind::Cluster, seed);
    options.member.segment_bytes = SEGMENT_BYTES;
    options.load.weights = Weights { put: 1, range: 0, stream: 0, delete: 0, txn: 0, hash: 0, compact: 0 };
    (options.load.clients, options.load.rate, options.load.patience_millis) = (CLIENTS, RATE, PATIENCE_MILLIS);
    let members = pick(&mut Entropy::seeded(seed), &[3, 3, 4, 5]);
    options.cluster = ClusterOptions { members, ..ClusterOptions::ONE };
    options
}

/// Runs the scenario and returns the longest interval without an acknowledged write.
///
/// # Errors
/// An invariant was violated.
pub fn play(seed: u64, departure: Departure, mutant: Option<Mutant>, lines: Lines) -> Result<Duration, Violation> {
    let options = scenario(seed);
    on_thread(seed, move || async move { acts(&options, departure, mutant, Trace::new(lines)).await })?
}

async fn acts(
    options: &Options,
    departure: Departure,
    mutant: Option<Mutant>,
    trace: Trace,
) -> Result<Duration, Violation> {
    let recorder = Recorder::default();
    let mut cluster = Cluster::new(options, mutant, &trace, &recorder);
    let context = ClientContext::new(options, &cluster.worlds, &trace, &recorder);
    let client = |id: u64| Client::new(id, &context);
    cluster.recover().await?;
    cluster.rest(ACQUAINTANCE).await?;
    let mut dice = dice_of(options.seed, "disks\0");
    for world in &cluster.worlds {
        world.machine().look().trouble.slow_millis = pick(&mut dice, &SLOW_MILLIS);
    }

    let outside = Handle::current().create_node().name("outside").build();
    let writers: Vec<_> = (0..CLIENTS).map(|id| outside.spawn(client(id).run())).collect();
    cluster.rest(BEFORE).await?;
    let leader = cluster.ledger.leader().expect("there is one");
    let (leaves, link) = (cluster.net.id_at(leader).0, context.link());
    let asked = (leader + 1 + dice.draw(0, options.cluster.members as u64 - 2) as usize) % options.cluster.members;
    let since = now();
    trace.line(|| format!("{leaves:x} at {leader} leaves: {departure:?}"));
    match departure {
        Departure::Stopped => cluster.worlds[leader].machine().crash(Crash::Stop),
        Departure::Removed => cluster.accompany(LOOK, remove(link, asked, leaves)).await?,
    }
    cluster.rest(AFTER).await?;
    context.finish.begin();
    for writer in writers {
        cluster.accompany(LOOK, async { writer.await.expect("a panic ends the run") }).await?;
    }
    let has_left = match departure {
        Departure::Stopped => cluster.ledger.leader() != Some(leader),
        Departure::Removed => cluster.ledger.has_removed(MemberId(leaves)),
    };
    if !has_left {
        return Err(Violation::new(Promise::Progress, format!("the leader did not leave: {departure:?}")));
    }
    let stall = longest_pause(&recorder.history(), (since, since + AFTER));

    cluster.relieve();
    cluster.recover().await?;
    cluster.ledger.heal();
    let quiet = QuietPeriod::from(recorder.begin());
    cluster.accompany(LOOK, client(CLIENTS).run_some(CLIENTS)).await?;
    end(&mut cluster, &context, &quiet).await?;
    Ok(stall)
}

/// Sends a single `MemberRemove` request to the member at `asked`.
async fn remove(link: Link, asked: usize, id: u64) {
    link.go_to(asked);
    // The Raft log shows whether the removal was applied.
    let _ = link.member_remove(&pb::MemberRemoveRequest { id }).await;
}

/// Returns the longest gap between two write responses within the span.
fn longest_pause(history: &History, (from, upto): Span) -> Duration {
    let answered = history.operations.iter().filter(|operation| matches!(operation.outcome, Outcome::Answered(_)));
    let mut moments: Vec<Duration> = answered.map(|operation| operation.sent + operation.took).collect();
    moments.retain(|moment| (from..upto).contains(moment));
    moments.extend([from, upto]);
    moments.sort_unstable();
    moments.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}
