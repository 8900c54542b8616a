//! Sweeps every crash point of a snapshot transfer and of membership changes.
//!
//! In the scenario, an isolated member receives a snapshot and starts from it. A new member then joins on an empty
//! machine and is promoted, and the first one is removed.
//!
//! As in the [single-member sweep](crate::sweep), a run without a crash counts one machine's calls from the moment the
//! partition heals. The scenario then runs once per call. The crashed member restarts, and the script continues until
//! the members' tables reflect every step. That machine then loses power again, and all oracles check the run.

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

/// Client operations before the partition, during it, and in each later phase.
const OPERATIONS: [u64; 3] = [10, 60, 15];
/// Interval between polls of the members.
pub(super) const LOOK: Duration = Duration::from_millis(10);

/// The member whose machine crashes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Struck {
    /// The isolated member, which receives the snapshot.
    Receiver,
    /// The leader, which sends snapshots and changes the membership.
    Sender,
    /// The joining member.
    Joiner,
}

/// The result of one run of the scenario.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Played {
    /// The target machine's call numbers, from the end of the partition until all members had recovered.
    pub calls: RangeInclusive<u64>,
    /// Whether the crash point was reached.
    pub was_struck: bool,
}

/// Three members that retain few Raft log entries, plus a spare machine.
#[must_use]
pub fn scenario() -> Options {
    let mut options = crate::sweep::scenario(false);
    options.kind = Kind::Cluster;
    options.member.catch_up_entries = 10;
    options.cluster =
        ClusterOptions { members: 3, operations: Operations { spares: 1, ..Operations::NONE }, ..ClusterOptions::ONE };
    options
}

/// Runs the scenario with a crash of one machine.
///
/// # Errors
/// An invariant was violated.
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
