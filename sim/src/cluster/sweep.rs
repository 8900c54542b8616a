//! Every crash point of what happens between members: one that was away is sent a store and starts on it, another one joins on an empty machine, is promoted, and the first leaves.
//!
//! As in the [sweep of a life](crate::sweep), the scenario is played once without a crash to count the calls of one machine from the moment on at which the way is open again, then once for
//! each call. Whoever crashes starts again, the script goes on until the members' tables show all of it, the power of that machine fails once more, and all oracles judge.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::members::Cluster;
use super::operator::Deed;
use super::options::{ClusterOptions, Operations};
use super::partitions::ways;
use crate::check::Violation;
use crate::check::quiet_period::QuietPeriod;
use crate::clients::Client;
use crate::clients::context::ClientContext;
use crate::machine::{Crash, CrashPoint};
use crate::mutants::Mutant;
use crate::options::{Kind, Options};
use crate::record::{Lines, Recorder, Trace};
use crate::run::{end, on_thread};
use crate::sweep::fate;

/// Operations before anybody is away, while somebody is, and in each act after that.
const OPERATIONS: [u64; 3] = [10, 60, 15];
/// The time between two looks at the members.
pub(super) const LOOK: Duration = Duration::from_millis(10);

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
    let recorder = Recorder::default();
    let mut cluster = Cluster::new(options, mutant, &trace, &recorder);
    let context = ClientContext::new(options, &cluster.worlds, &trace, &recorder);
    let client = |id: u64| Client::new(id, &context);
    cluster.recover().await?;
    cluster.accompany(LOOK, client(0).run_some(OPERATIONS[0])).await?;
    let leader = cluster.ledger.leader().expect("there is one");
    let (away, joiner) = ((leader + 1) % options.cluster.members, options.cluster.members);
    cluster.net.cut(&ways(cluster.net.places(), |from, to| from == away || to == away));
    cluster.accompany(LOOK, client(1).run_some(OPERATIONS[1])).await?;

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
    cluster.accompany(LOOK, client(2).run_some(OPERATIONS[2])).await?;
    let deeds = [Deed::AddLearner, Deed::Promote, Deed::Remove];
    let operating = cluster.operator(&context).follow(deeds, cluster.net.id_at(away));
    cluster.accompany(LOOK, operating).await?;
    cluster.recover().await?;
    let played = Played { calls: first..=machine.calls(), was_struck: point.is_some() && !machine.awaits_crash() };
    machine.crash_at(None);

    cluster.worlds[place].crash(Crash::PowerCut).await;
    cluster.recover().await?;
    cluster.ledger.heal();
    let quiet = QuietPeriod::from(recorder.begin());
    cluster.accompany(LOOK, client(3).run_some(OPERATIONS[2])).await?;
    end(&mut cluster, &context, &quiet).await?;
    Ok(played)
}
