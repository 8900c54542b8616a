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
use super::operator::Action;
use super::partitions::links_where;
use crate::check::Violation;
use crate::check::quiet_period::QuietPeriod;
use crate::clients::Client;
use crate::machine::{Crash, CrashPoint};
use crate::mutants::Mutant;
use crate::record::{Recorder, Trace, TraceOutput};
use crate::scenario::cluster::{ClusterOptions, MembershipChanges};
use crate::scenario::options::{Kind, Options};
use crate::supervise::{client_context, run_on_thread, stop_and_check};
use crate::sweep::crash_seed;

/// Client operations before the partition, during it, and in each later phase.
const OPERATIONS: [u64; 3] = [10, 60, 15];
/// Interval between polls of the members.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The member whose machine crashes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CrashTarget {
    /// The isolated member, which receives the snapshot.
    Receiver,
    /// The leader, which sends snapshots and changes the membership.
    Sender,
    /// The joining member.
    Joiner,
}

/// The result of one run of the scenario.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ScenarioResult {
    /// The target machine's call numbers, from the end of the partition until all members had recovered.
    pub calls: RangeInclusive<u64>,
    /// Whether the crash point was reached.
    pub crashed: bool,
}

/// Three members that retain few Raft log entries, plus a spare machine.
#[must_use]
pub fn scenario() -> Options {
    let mut options = crate::sweep::scenario(false);
    options.kind = Kind::Cluster;
    options.member.catch_up_entries = 10;
    options.cluster = ClusterOptions {
        members: 3,
        membership_changes: MembershipChanges { spares: 1, ..MembershipChanges::NONE },
        ..ClusterOptions::SINGLE_MEMBER
    };
    options
}

/// Runs the scenario with a crash of one machine.
///
/// # Errors
/// An invariant was violated.
pub fn run_scenario(
    options: &Options,
    mutant: Option<Mutant>,
    target: CrashTarget,
    point: Option<CrashPoint>,
    lines: TraceOutput,
) -> Result<ScenarioResult, Violation> {
    let options = options.clone();
    run_on_thread(
        options.seed,
        move || async move { run_steps(&options, mutant, target, point, Trace::new(lines)).await },
    )?
}

async fn run_steps(
    options: &Options,
    mutant: Option<Mutant>,
    target: CrashTarget,
    point: Option<CrashPoint>,
    trace: Trace,
) -> Result<ScenarioResult, Violation> {
    let recorder = Recorder::default();
    let mut cluster = Cluster::new(options, mutant, &trace, &recorder);
    let context = client_context(options, &cluster.worlds, &trace, &recorder);
    let client = |id: u64| Client::new(id, &context);
    cluster.recover().await?;
    cluster.supervise(POLL_INTERVAL, client(0).run_operations(OPERATIONS[0])).await?;
    let leader = cluster.ledger.leader().expect("the cluster has a leader");
    let isolated = (leader + 1) % options.cluster.members;
    let joiner = options.cluster.members;
    cluster.net.partition(&links_where(cluster.net.slot_count(), |from, to| from == isolated || to == isolated));
    cluster.supervise(POLL_INTERVAL, client(1).run_operations(OPERATIONS[1])).await?;

    let target_index = match target {
        CrashTarget::Receiver => isolated,
        CrashTarget::Sender => leader,
        CrashTarget::Joiner => joiner,
    };
    let machine = cluster.worlds[target_index].machine().clone();
    machine.lock().rngs.data_loss = detcd_io::entropy::Entropy::seeded(crash_seed(point));
    let first_call = machine.calls() + 1;
    machine.crash_at(point);
    cluster.net.heal_partition();
    cluster.supervise(POLL_INTERVAL, client(2).run_operations(OPERATIONS[2])).await?;
    let actions = [Action::AddLearner, Action::Promote, Action::Remove];
    let membership_changes = cluster.operator(&context).run_script(actions, cluster.net.id_at(isolated));
    cluster.supervise(POLL_INTERVAL, membership_changes).await?;
    cluster.recover().await?;
    let result = ScenarioResult {
        calls: first_call..=machine.calls(),
        crashed: point.is_some() && !machine.has_pending_crash(),
    };
    machine.crash_at(None);

    cluster.worlds[target_index].crash(Crash::PowerCut).await;
    cluster.recover().await?;
    cluster.ledger.heal();
    let quiet = QuietPeriod::starting_at(recorder.begin());
    cluster.supervise(POLL_INTERVAL, client(3).run_operations(OPERATIONS[2])).await?;
    stop_and_check(&mut cluster, &context, &quiet).await?;
    Ok(result)
}
