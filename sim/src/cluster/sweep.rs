//! Every crash point of what happens between members: one that was away is sent a store and starts on it, another one joins on an empty machine, is promoted, and the first leaves.
//!
//! As in the [sweep of a life](crate::sweep), the scenario is played once without a crash to count the calls of one machine from the moment on at which the way is open again, then once for
//! each call. Whoever crashes starts again, the script goes on until the members' tables show all of it, the power of that machine fails once more, and all oracles judge.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use madsim::runtime::Handle;

use super::members::Cluster;
use super::operator::{Deed, Operator};
use super::options::{ClusterOptions, Operations};
use super::partitions::ways;
use crate::check::Violation;
use crate::check::quiet_period::QuietPeriod;
use crate::clients::Client;
use crate::clients::snapshots::TakenSnapshots;
use crate::machine::{Crash, CrashPoint};
use crate::mutants::Mutant;
use crate::options::{Kind, Options};
use crate::record::{Lines, Recorder, Trace, Watches};
use crate::run::on_thread;
use crate::sweep::fate;

/// Operations before anybody is away, while somebody is, and in each act after that.
const OPERATIONS: [u64; 3] = [10, 60, 15];
/// The time between two looks at the members.
const LOOK: Duration = Duration::from_millis(10);

/// Whose machine crashes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Struck {
    /// That of the member that was away.
    Receiver,
    /// That of the leader, who sends stores and changes the membership.
    Sender,
    /// That of the member that joins.
    Joiner,
}

/// What a scenario came to.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Played {
    /// The calls of the struck machine, from when the way was open again until everybody was in order.
    pub calls: RangeInclusive<u64>,
    /// Whether the crash came.
    pub was_struck: bool,
}

/// Three members that forget soon, and a fourth machine.
#[must_use]
pub fn scenario() -> Options {
    let mut options = crate::sweep::scenario(false);
    options.kind = Kind::Cluster;
    options.member.catch_up_entries = 10;
    options.cluster =
        ClusterOptions { members: 3, operations: Operations { spares: 1, ..Operations::NONE }, ..ClusterOptions::ONE };
    options
}

/// Plays it with a crash of one machine.
///
/// # Errors
/// A promise was broken.
pub fn play(
    options: &Options,
    mutant: Option<Mutant>,
    (struck, point): (Struck, Option<CrashPoint>),
    lines: Lines,
) -> Result<Played, Violation> {
    let options = options.clone();
    on_thread(options.seed, move || async move { acts(&options, mutant, (struck, point), Trace::new(lines)).await })?
}

async fn acts(
    options: &Options,
    mutant: Option<Mutant>,
    (struck, point): (Struck, Option<CrashPoint>),
    trace: Trace,
) -> Result<Played, Violation> {
    let (recorder, settled) = (Recorder::default(), Arc::new(AtomicBool::new(true)));
    let mut cluster = Cluster::new(options, mutant, (&trace, &recorder));
    let all = cluster.ways();
    let client = |id: u64| Client::new(id, all.link(options.kind), options, recorder.clone(), trace.clone());
    cluster.recover(&settled).await?;
    accompany(&mut cluster, client(0).run_some(OPERATIONS[0])).await?;
    let leader = cluster.ledger.leader().expect("there is one");
    let (away, joiner) = ((leader + 1) % options.cluster.members, options.cluster.members);
    cluster.net.cut(&ways(cluster.net.places(), |from, to| from == away || to == away));
    accompany(&mut cluster, client(1).run_some(OPERATIONS[1])).await?;

    let place = match struck {
        Struck::Receiver => away,
        Struck::Sender => leader,
        Struck::Joiner => joiner,
    };
    let machine = cluster.worlds[place].machine().clone();
    machine.look().dice.fate = detcd_io::entropy::Entropy::seeded(fate(point));
    let first = machine.calls() + 1;
    machine.crash_at(point);
    cluster.net.mend();
    accompany(&mut cluster, client(2).run_some(OPERATIONS[2])).await?;
    let orders = cluster.worlds.iter().map(|world| world.operator()).collect();
    let operator = Operator::new(options, (all.link(options.kind), cluster.net.clone()), orders, trace.clone());
    let leaves = cluster.net.id_at(away);
    accompany(&mut cluster, operator.follow([Deed::AddLearner, Deed::Promote, Deed::Remove], leaves)).await?;
    cluster.recover(&settled).await?;
    let played = Played { calls: first..=machine.calls(), was_struck: point.is_some() && !machine.awaits_crash() };
    machine.crash_at(None);

    cluster.worlds[place].crash(Crash::PowerCut).await;
    cluster.recover(&settled).await?;
    cluster.ledger.heal();
    let calm = QuietPeriod::from(recorder.begin());
    accompany(&mut cluster, client(3).run_some(OPERATIONS[2])).await?;
    cluster.end(options, &trace, (&recorder, &Watches::default(), &TakenSnapshots::default()), &calm).await?;
    Ok(played)
}

/// Lets somebody work to the end, and starts members that are down.
pub(super) async fn accompany(
    cluster: &mut Cluster,
    work: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Violation> {
    let working = Handle::current().create_node().name("outside").build().spawn(work);
    while !working.is_finished() {
        cluster.rest(LOOK).await?;
    }
    working.await.expect("a panic ends the run");
    Ok(())
}
