//! Manages the members of a simulated cluster: starts them, injects and heals faults, waits for convergence and stops
//! them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use detcd_core::ids::MemberId;
use madsim::runtime::Handle;
use madsim::task::JoinHandle;
use madsim::time::Instant;

use super::leader_mover::LeaderMover;
use super::net::Net;
use super::node_config::NodeConfig;
use super::operator::Operator;
use super::partitions::{Blackouts, Partitions};
use crate::check::consensus::Ledger;
use crate::check::quiet_period::QuietPeriod;
use crate::check::{Promise, Violation};
use crate::clients::context::ClientContext;
use crate::clients::start::spawn_on_node;
use crate::fault_schedule::FaultSchedule;
use crate::gauges::Gauges;
use crate::leases::LeaseRecorder;
use crate::machine::Machine;
use crate::mutants::Mutant;
use crate::options::Options;
use crate::read_gate::ReadGates;
use crate::record::{Recorder, Trace};
use crate::run::{FATE, Members};
use crate::world::World;

/// How long operations may remain indeterminate after healing. A request that was lost earlier takes this long to time
/// out.
const SETTLE: Duration = Duration::from_secs(3);
/// Time allowed for recovery after healing. It covers the operator's last indeterminate requests, a snapshot in transit
/// and an election.
const RECOVERY_PATIENCE: Duration = Duration::from_secs(45);
const LOOK: Duration = Duration::from_millis(250);
/// Maximum call latency of the disk that stays slow, in milliseconds. A sync takes up to four times as long, which
/// exceeds every request's latency budget.
const LAGGARD_MILLIS: u64 = 25;
/// Time allowed for all members to reach the same applied index once writes have stopped.
const LEVEL_PATIENCE: Duration = Duration::from_secs(10);

/// The simulated members, their network, and the state recorded for the oracles.
pub(crate) struct Cluster {
    pub(super) worlds: Vec<World>,
    pub(super) net: Net,
    pub(super) ledger: Ledger,
    leases: LeaseRecorder,
    /// Set once faults are healed, which signals the operators to stop.
    is_healed: Arc<AtomicBool>,
    /// Whether no membership change is pending.
    is_settled: Arc<AtomicBool>,
}

impl Cluster {
    /// Creates the members without starting them.
    pub(crate) fn new(options: &Options, mutant: Option<Mutant>, trace: &Trace, recorder: &Recorder) -> Self {
        let founders = options.cluster.members;
        let places = options.cluster.places();
        let ledger = Ledger::new(trace.clone());
        let net = Net::new(&options.cluster, options.seed, ledger.clone(), trace.clone());
        let (leases, gates) = (LeaseRecorder::default(), ReadGates::default());
        let world = |place: usize| {
            let seed = seed_of(options, place);
            let machine = Machine::new(seed, seed ^ FATE, trace.of_member(place), recorder.of_member(place));
            let (net, ledger) = (net.clone(), ledger.clone());
            let seat = NodeConfig { place, founders, pre_vote: options.cluster.pre_vote, net, ledger };
            let mut world = World::seated(&options.of_member(place), machine, mutant, Some(seat));
            world.leases = leases.of_member(place + 1);
            world.given.ways.gates = gates.clone();
            world
        };
        let worlds: Vec<World> = (0..places).map(world).collect();
        let gauges = worlds.iter().map(|world| world.given.gauges.clone()).collect();
        let outside = Handle::current().create_node().name("network").build();
        outside.spawn(net.clone().run());
        outside.spawn(Gauges::watch_all(gauges, net.clone()));
        let (is_healed, is_settled) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(true)));
        Self { worlds, net, ledger, leases, is_healed, is_settled }
    }

    /// Creates the operator that changes the membership.
    pub(super) fn operator(&self, context: &ClientContext) -> Operator {
        Operator::new(context, self.net.clone(), self.worlds.iter().map(World::operator).collect())
    }

    /// Clears the faults of all machines.
    pub(super) fn relieve(&self) {
        self.worlds.iter().for_each(|world| world.machine().relieve());
    }

    /// If the run calls for a slow follower, makes that follower's disk permanently slow and returns its slot and ID.
    fn slow_one_down(&self, options: &Options) -> Option<(usize, MemberId)> {
        let leader = self.ledger.leader().filter(|_| options.cluster.has_laggard)?;
        let place = (leader + 1 + options.seed as usize % (options.cluster.members - 1)) % options.cluster.members;
        self.worlds[place].machine().look().trouble.slow_millis = LAGGARD_MILLIS;
        self.worlds[place].machine().look().trace.line(|| "its disk stays slow".to_owned());
        Some((place, self.net.id_at(place)))
    }

    /// Waits until all current members serve requests and agree on the leader, and no other member is running.
    pub(super) async fn recover(&mut self) -> Result<(), Violation> {
        let end = Instant::now() + RECOVERY_PATIENCE;
        loop {
            self.rest(LOOK).await?;
            self.dismiss_forlorn().await;
            let is_late = |world: &&World| world.is_wanted() != world.is_serving() || self.is_removed(world);
            let late: Vec<usize> =
                self.worlds.iter().enumerate().filter(|(_, world)| is_late(world)).map(|(place, _)| place).collect();
            let is_settled = self.is_settled.load(Ordering::Relaxed);
            if late.is_empty() && is_settled && self.is_led() {
                return Ok(());
            }
            if end < Instant::now() {
                let led = self.is_led();
                let what = format!(
                    "after {RECOVERY_PATIENCE:?} members {late:?} are not in order (operator: {is_settled}, led: {led})"
                );
                return Err(Violation::new(Promise::Progress, what));
            }
        }
    }

    /// Whether all members agree on the leader and term. Without pre-vote, a member that was away campaigns with its
    /// stale log until another member campaigns, and delays the others each time, as in etcd. The random election
    /// timeouts determine how long that takes.
    fn is_led(&self) -> bool {
        let wanted = (0..self.worlds.len()).filter(|place| self.worlds[*place].is_wanted());
        let leaders: Vec<_> = wanted
            .map(|place| {
                let (member, _) = self.net.housed(place)?;
                let gauges = member.driver().gauges();
                gauges.leader().map(|leader| (leader, gauges.term()))
            })
            .collect();
        leaders.iter().all(|leader| leader.is_some() && *leader == leaders[0])
    }

    /// Kills members that joined, restarted before they learned of any peer, and were removed in the meantime. No
    /// member contacts them, and they have no peer to contact. In etcd they also wait forever.
    async fn dismiss_forlorn(&mut self) {
        for place in 0..self.worlds.len() {
            if self.is_removed(&self.worlds[place]) && self.net.knows_nobody(place) {
                self.worlds[place].dismiss().await;
            }
        }
    }

    /// Whether a member is still running although it was removed.
    fn is_removed(&self, world: &World) -> bool {
        world.place().is_some_and(|place| world.is_up() && self.ledger.has_removed(self.net.id_at(place)))
    }

    /// Runs a task to completion while restarting members that are down. Polls the task every `pause`.
    pub(super) async fn accompany(
        &mut self,
        pause: Duration,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), Violation> {
        let working = tokio::spawn(work);
        while !working.is_finished() {
            self.rest(pause).await?;
        }
        working.await.expect("a panic ends the run");
        Ok(())
    }

    /// Waits until all members have the same applied index.
    async fn level(&mut self) -> Result<(), Violation> {
        let end = Instant::now() + LEVEL_PATIENCE;
        loop {
            let applied = |place| self.net.housed(place).map(|(member, _)| member.driver().gauges().applied());
            let wanted = (0..self.worlds.len()).filter(|place| self.worlds[*place].is_wanted());
            let places: Vec<_> = wanted.map(applied).collect();
            if places.iter().all(|place| *place == places[0]) {
                return Ok(());
            }
            if end < Instant::now() {
                let what = format!("members stay at different places of the log: {places:?}");
                return Err(Violation::new(Promise::Progress, what));
            }
            self.rest(Duration::from_millis(20)).await?;
        }
    }

    /// Runs a task for each member concurrently.
    async fn each<F>(&mut self, work: impl Fn(World) -> F) -> Result<(), Violation>
    where
        F: Future<Output = (Result<(), Violation>, World)> + Send + 'static,
    {
        self.each_at(|world, _| work(world)).await
    }

    async fn each_at<F>(&mut self, work: impl Fn(World, usize) -> F) -> Result<(), Violation>
    where
        F: Future<Output = (Result<(), Violation>, World)> + Send + 'static,
    {
        let worlds = std::mem::take(&mut self.worlds).into_iter().enumerate();
        let working: Vec<_> = worlds.map(|(place, world)| tokio::spawn(work(world, place))).collect();
        let mut outcome = Ok(());
        for each in working {
            let (ended, world) = each.await.expect("a panic ends the run");
            outcome = outcome.and(ended).and_then(|()| world.check());
            self.worlds.push(world);
        }
        // Report consensus violations first, because they may have caused the others.
        self.ledger.check().and_then(|()| self.net.check()).and(outcome)
    }
}

impl Members for Cluster {
    fn worlds(&self) -> &[World] {
        &self.worlds
    }

    fn start_operators(&self, context: &ClientContext) -> Vec<JoinHandle<()>> {
        let mover = LeaderMover::new(context, self.net.clone());
        self.is_settled.store(false, Ordering::Relaxed);
        let operating = self.operator(context).run(Arc::clone(&self.is_healed), Arc::clone(&self.is_settled));
        [
            spawn_on_node("operator", (7, 1), operating),
            spawn_on_node("mover", (6, 1), mover.run(Arc::clone(&self.is_healed))),
        ]
        .into()
    }

    async fn inject_faults(&mut self, options: &Options) -> Result<(), Violation> {
        let end = Instant::now() + Duration::from_secs(options.trouble_seconds);
        let plan = (options.cluster.storms, options.cluster.weather);
        let storm = Partitions::new(options.seed, plan, self.net.clone(), self.ledger.clone(), self.leases.clone());
        let storm = tokio::spawn(storm.rage(end));
        let machines = self.worlds.iter().map(|world| world.machine().clone()).collect();
        let blackouts = tokio::spawn(Blackouts::new(options, machines).strike(end));
        let reign = |mut world: World, place: usize| {
            let (faults, seed) = (options.faults.clone(), seed_of(options, place));
            let troubles = FaultSchedule::new(faults, seed, options.trouble_seconds, &world);
            async move { (troubles.reign(&mut world).await, world) }
        };
        self.each_at(reign).await?;
        storm.await.expect("a panic ends the run");
        blackouts.await.expect("a panic ends the run");
        self.net.mend();
        self.relieve();
        self.is_healed.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn heal(&mut self, context: &ClientContext) -> Result<QuietPeriod, Violation> {
        self.recover().await?;
        self.rest(context.options.faults.slowest_call() + SETTLE).await?;
        self.ledger.heal();
        let laggard = self.slow_one_down(&context.options);
        Ok(QuietPeriod { laggard, ..QuietPeriod::from(context.recorder.begin()) })
    }

    /// A member that hit a fault at the last moment may exit later, so this restarts members that are down.
    async fn rest(&mut self, time: Duration) -> Result<(), Violation> {
        let end = Instant::now() + time;
        self.each(|mut world| async move {
            while Instant::now() < end {
                if !world.is_up() && world.is_wanted() {
                    world.start();
                }
                world.watch(end.saturating_duration_since(Instant::now())).await;
            }
            (world.check(), world)
        })
        .await
    }

    async fn wait_for(&mut self, work: impl Future<Output = ()> + Send + 'static) -> Result<(), Violation> {
        self.relieve();
        self.accompany(LOOK, work).await
    }

    /// Stops the members at the same applied index.
    async fn stop(&mut self) -> Result<(), Violation> {
        self.level().await?;
        self.each(|mut world| async { (world.stop().await, world) }).await
    }
}

fn seed_of(options: &Options, place: usize) -> u64 {
    options.seed.wrapping_add((place as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}
