//! Scripts the cases in which a member with a corrupt WAL must wait before it returns.

use std::sync::Arc;
use std::time::Duration;

use detcd_io::entropy::Entropy;
use detcd_io::marks::{self, Mark};

use super::members::Cluster;
use super::partitions::links_where;
use super::sweep::{POLL_INTERVAL, ScenarioResult, scenario};
use crate::check::quiet_period::QuietPeriod;
use crate::check::{Invariant, Violation};
use crate::clients::Client;
use crate::clients::context::ClientContext;
use crate::machine::corruption::CorruptionScope;
use crate::machine::{Crash, CrashPoint};
use crate::mutants::Mutant;
use crate::record::{Recorder, Trace, TraceOutput};
use crate::scenario::options::Options;
use crate::supervise::{Members as _, client_context, run_on_thread, stop_and_check};
use crate::sweep::crash_seed;

/// Client operations per phase.
const OPERATIONS: u64 = 15;
/// Long enough for several elections.
const WAIT: Duration = Duration::from_secs(8);
const RETURN_TIMEOUT: Duration = Duration::from_secs(30);

/// A follower loses writes that only it and the leader have, and then reaches only the member that lacks them. `point`
/// crashes it during its repair.
///
/// # Errors
/// An invariant was violated.
pub fn lose_acknowledged_writes(
    mutant: Option<Mutant>,
    point: Option<CrashPoint>,
) -> Result<ScenarioResult, Violation> {
    let options = scenario();
    run_on_thread(options.seed, move || async move {
        let (mut cluster, context, leader) = start(&options, mutant).await?;
        let victim = (leader + 1) % 3;
        // If its store had the writes too, it would reject the stale member even without a barrier.
        cluster.worlds[victim].machine().lock().faults.commit_millis = 3_600_000;
        cluster.run_for(Duration::from_millis(100)).await?;
        isolate(&cluster, (leader + 2) % 3);
        cluster.supervise(POLL_INTERVAL, Client::new(1, &context).run_operations(OPERATIONS)).await?;
        isolate(&cluster, leader);
        cluster.worlds[victim].crash(Crash::Kill).await;
        let machine = cluster.worlds[victim].machine().clone();
        machine.lock().faults.commit_millis = 0;
        machine.lose_wal_tail(cluster.worlds[victim].wal_dir(), cluster.ledger.committed().len() as u64);
        expect_waiting(&mut cluster, victim).await?;

        machine.lock().rngs.data_loss = Entropy::seeded(crash_seed(point));
        let first_call = machine.calls() + 1;
        machine.crash_at(point);
        cluster.net.heal_partition();
        cluster.recover().await?;
        let crashed = point.is_some() && !machine.has_pending_crash();
        let result = ScenarioResult { calls: first_call..=machine.calls(), crashed };
        assert!(crashed || marks::reached().contains(&Mark::WalRepaired));
        machine.crash_at(None);
        cluster.worlds[victim].crash(Crash::PowerCut).await;
        finish(cluster, &context).await.map(|()| result)
    })?
}

/// One of five voters votes for a candidate that no other member hears, and then loses its WAL. The other three commit
/// entries in an older term. Without the second copy of its vote, the member must wait for that candidate.
///
/// # Errors
/// An invariant was violated.
pub fn lose_vote(has_copy: bool) -> Result<(), Violation> {
    let mut options = scenario();
    options.cluster.members = 5;
    options.cluster.pre_vote = false;
    run_on_thread(options.seed, move || async move {
        let (mut cluster, context, leader) = start(&options, None).await?;
        let pair = [(leader + 1) % 5, (leader + 2) % 5];
        let net = cluster.net.clone();
        let state = |slot| net.server_at(slot).expect("the member is running").0.driver().shared_state();
        net.partition(&links_where(net.slot_count(), |from, to| pair.contains(&from) != pair.contains(&to)));
        let [victim, candidate] = loop {
            cluster.run_for(Duration::from_millis(100)).await?;
            let has_voted = |[voter, other]: &[usize; 2]| {
                state(leader).term() < state(*voter).term() && state(*voter).vote() == Some(net.id_at(*other))
            };
            if let Some(roles) = [pair, [pair[1], pair[0]]].into_iter().find(has_voted) {
                break roles;
            }
        };
        let voted_in = state(victim).term();
        cluster.run_for(Duration::from_millis(50)).await?;
        cluster.worlds[victim].crash(Crash::PowerCut).await;
        isolate(&cluster, candidate);
        let world = &cluster.worlds[victim];
        world.machine().lose_wal_tail(world.wal_dir(), 1);
        if !has_copy {
            world.machine().lose_watermark(world.wal_dir());
            expect_waiting(&mut cluster, victim).await?;
            net.heal_partition();
        }
        cluster.worlds[victim].recover().await?;
        assert!(voted_in <= state(victim).term() && marks::reached().contains(&Mark::WalRepaired));
        net.heal_partition();
        finish(cluster, &context).await
    })?
}

/// The others commit the barrier. Then the transfer of the store fails, and they lose their quorum.
///
/// # Errors
/// An invariant was violated.
pub fn lose_quorum_after_barrier() -> Result<(), Violation> {
    let options = scenario();
    run_on_thread(options.seed, move || async move {
        let (mut cluster, context, leader) = start(&options, None).await?;
        let victim = (leader + 1) % 3;
        cluster.worlds[victim].crash(Crash::Kill).await;
        let machine = cluster.worlds[victim].machine().clone();
        machine.lose_wal_tail(cluster.worlds[victim].wal_dir(), 1);
        while !machine.lock().is_replacing_wal() {
            cluster.run_for(Duration::from_micros(100)).await?;
        }
        isolate(&cluster, victim);
        expect_waiting(&mut cluster, victim).await?;
        isolate(&cluster, (leader + 2) % 3);
        cluster.worlds[victim].recover().await?;
        cluster.net.heal_partition();
        finish(cluster, &context).await
    })?
}

/// Damages a random record in any segment on each of five members in turn, half of the time while another member is cut
/// off. Returns the number of damages.
///
/// # Errors
/// An invariant was violated.
pub fn damage_each_member(seed: u64) -> Result<u64, Violation> {
    let mut options = Options { seed, ..scenario() };
    options.cluster.members = 5;
    run_on_thread(seed, move || async move {
        let (mut cluster, context, _) = start(&options, None).await?;
        let mut rng = Entropy::seeded(seed);
        let mut damages = 0;
        for victim in 0..5 {
            if rng.draw(0, 1) == 0 {
                isolate(&cluster, (victim + rng.draw(1, 4) as usize) % 5);
            }
            cluster.supervise(POLL_INTERVAL, Client::new(3 + victim as u64, &context).run_operations(4)).await?;
            let world = &mut cluster.worlds[victim];
            world.crash(if rng.draw(0, 1) == 0 { Crash::Kill } else { Crash::PowerCut }).await;
            damages +=
                u64::from(world.machine().corrupt_wal(world.wal_dir(), CorruptionScope::WatermarkOrStore, &mut rng));
            let too_late = |_| Violation::new(Invariant::Recovery, "the WAL was not repaired in time".to_owned());
            tokio::time::timeout(RETURN_TIMEOUT, world.recover()).await.map_err(too_late)??;
            cluster.net.heal_partition();
        }
        finish(cluster, &context).await.map(|()| damages)
    })?
}

/// Also returns the leader's slot.
pub(super) async fn start(
    options: &Options,
    mutant: Option<Mutant>,
) -> Result<(Cluster, Arc<ClientContext>, usize), Violation> {
    let recorder = Recorder::default();
    let trace = Trace::new(TraceOutput::Discard);
    let mut cluster = Cluster::new(options, mutant, &trace, &recorder);
    let context = client_context(options, &cluster.worlds, &trace, &recorder);
    cluster.recover().await?;
    cluster.supervise(POLL_INTERVAL, Client::new(0, &context).run_operations(4 * OPERATIONS)).await?;
    let leader = cluster.ledger.leader().expect("the cluster has a leader");
    Ok((cluster, context, leader))
}

pub(super) fn isolate(cluster: &Cluster, slot: usize) {
    cluster.net.partition(&links_where(cluster.net.slot_count(), |from, to| from == slot || to == slot));
}

async fn expect_waiting(cluster: &mut Cluster, slot: usize) -> Result<(), Violation> {
    cluster.run_for(WAIT).await?;
    if cluster.net.server_at(slot).is_some() {
        return Err(Violation::new(Invariant::Recovery, "a member with a corrupt WAL returned too early".to_owned()));
    }
    Ok(())
}

pub(super) async fn finish(mut cluster: Cluster, context: &Arc<ClientContext>) -> Result<(), Violation> {
    cluster.recover().await?;
    cluster.ledger.heal();
    let quiet = QuietPeriod::starting_at(context.recorder.begin());
    cluster.supervise(POLL_INTERVAL, Client::new(2, context).run_operations(OPERATIONS)).await?;
    stop_and_check(&mut cluster, context, &quiet).await.map(drop)
}
