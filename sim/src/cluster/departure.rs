//! The leader leaves while clients write, told to end or removed by a request to another member: how long does nobody get an answer?
//!
//! Who applies a removal first is a matter of disks, and each has a speed of its own, drawn from the seed: now the leader is the first, now the others, who then know before it does that it does not
//! belong to them any more. Everything else is in order, so whatever makes writes wait for as long as an election timeout is a hand-over that failed.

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

/// The longest that a call of a disk takes, in milliseconds, of which each member has one; a sync takes up to four times as long.
const SLOW_MILLIS: [u64; 4] = [0, 1, 3, 6];
/// So long that no file of the log is full: to begin another one takes a slow disk as long as a dozen syncs, and a vote would wait behind several of them.
const SEGMENT_BYTES: u64 = 1 << 20;
/// Clients that write, and what they write together in a second.
const CLIENTS: u64 = 4;
const RATE: u64 = 400;
/// How long a client waits for an answer: what is passed on to a leader that has gone is lost.
const PATIENCE_MILLIS: u64 = 200;
/// As long as members must know each other before one of them may be removed, and a little more.
const ACQUAINTANCE: Duration = Duration::from_secs(6);
/// How long clients write before the leader leaves and after it: longer than an election timeout and the election that follows.
const BEFORE: Duration = Duration::from_millis(300);
const AFTER: Duration = Duration::from_secs(4);

/// How the leader leaves.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Departure {
    /// It is told to end, and starts again.
    Stopped,
    /// Another member is asked to remove it.
    Removed,
}

/// A cluster of three to five members.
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

/// Plays it, and says for how long nobody's write was answered.
///
/// # Errors
/// A promise was broken.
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

/// Removes a member by a request to the one at `asked`, once.
async fn remove(link: Link, asked: usize, id: u64) {
    link.go_to(asked);
    // Whether it was carried out shows in the log.
    let _ = link.member_remove(&pb::MemberRemoveRequest { id }).await;
}

/// The longest time between two answers to writes.
fn longest_pause(history: &History, (from, upto): Span) -> Duration {
    let answered = history.operations.iter().filter(|operation| matches!(operation.outcome, Outcome::Answered(_)));
    let mut moments: Vec<Duration> = answered.map(|operation| operation.sent + operation.took).collect();
    moments.retain(|moment| (from..upto).contains(moment));
    moments.extend([from, upto]);
    moments.sort_unstable();
    moments.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}
