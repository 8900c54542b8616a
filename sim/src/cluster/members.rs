//! Manages the members of a simulated cluster: starts them, injects and heals faults, waits for convergence and stops
//! them.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use detcd_core::ids::MemberId;
use madsim::runtime::Handle;
use madsim::task::JoinHandle;
use madsim::time::Instant;

use super::leader_mover::LeaderMover;
use super::operator::Operator;
use super::orchestrator::Orchestrator;
use super::partitions::{Blackouts, Partitions};
use super::{memory_limits, store_faults};
use crate::check::consensus::ConsensusLedger;
use crate::check::quiet_period::QuietPeriod;
use crate::check::{Invariant, Violation};
use crate::clients::balanced::{BalancedClient, GO_ATTEMPTS};
use crate::clients::context::ClientContext;
use crate::clients::read_gate::ReadGates;
use crate::clients::start::spawn_on_node;
use crate::machine::{DATA_DIR, Machine};
use crate::member::backup::SimBucket;
use crate::member::deployment::Deployment;
use crate::member::fault_schedule::FaultSchedule;
use crate::member::gauges::Gauges;
use crate::member::net::Net;
use crate::member::node_config::NodeConfig;
use crate::member::world::World;
use crate::mutants::Mutant;
use crate::record::leases::LeaseRecorder;
use crate::record::{Recorder, Trace};
use crate::scenario::options::Options;
use crate::supervise::{CRASH_SEED_SALT, Members};

/// How long operations may remain indeterminate after healing. A request that was lost earlier takes this long to time
/// out.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Time allowed for recovery after healing. It covers the operator's last indeterminate requests, a snapshot in transit
/// and an election.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum call latency of the disk that stays slow, in milliseconds. A sync takes up to four times as long, which
/// exceeds every request's latency budget.
const SLOW_FOLLOWER_MILLIS: u64 = 25;
/// Time allowed for all members to reach the same applied index once writes have stopped.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// The simulated members, their network, and the state recorded for the oracles.
pub(crate) struct Cluster {
    pub(super) worlds: Vec<World>,
    pub(super) net: Net,
    pub(super) ledger: ConsensusLedger,
    leases: LeaseRecorder,
    /// Set once faults are healed, which signals the operators to stop.
    is_healed: Arc<AtomicBool>,
    /// Whether no membership change is pending.
    is_settled: Arc<AtomicBool>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.net.release_members();
        }
    }
}

impl Cluster {
    /// Creates the members without starting them.
    pub(crate) fn new(options: &Options, mutant: Option<Mutant>, trace: &Trace, recorder: &Recorder) -> Self {
        let initial_members = options.cluster.members;
        let slot_count = options.cluster.slot_count();
        let ledger = ConsensusLedger::new(trace.clone());
        let net = Net::new(&options.cluster, options.seed, ledger.clone(), trace.clone());
        let (leases, gates) = (LeaseRecorder::default(), ReadGates::default());
        let (bucket, deployment) = (SimBucket::for_run(options), Deployment::for_run(options));
        let world = |slot: usize| {
            let seed = member_seed(options, slot);
            let machine = Machine::new(seed, seed ^ CRASH_SEED_SALT, trace.for_member(slot), recorder.for_member(slot));
            let (net, ledger) = (net.clone(), ledger.clone());
            let node_config = NodeConfig {
                slot,
                initial_members,
                pre_vote: options.cluster.pre_vote,
                net,
                ledger,
                bucket: bucket.clone(),
                deployment: deployment.clone(),
            };
            let mut world = World::with_node_config(&options.for_member(slot), machine, mutant, Some(node_config));
            world.leases = leases.for_member(slot + 1);
            world.shared.endpoints.gates = gates.clone();
            world
        };
        let worlds: Vec<World> = (0..slot_count).map(world).collect();
        let gauges = worlds.iter().map(|world| world.shared.gauges.clone()).collect();
        let network_node = Handle::current().create_node().name("network").build();
        network_node.spawn(net.clone().run());
        network_node.spawn(Gauges::run_cluster_sampler(gauges, net.clone()));
        let (is_healed, is_settled) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(true)));
        Self { worlds, net, ledger, leases, is_healed, is_settled }
    }

    /// Creates the operator that changes the membership.
    pub(super) fn operator(&self, context: &ClientContext) -> Operator {
        Operator::new(context, self.net.clone(), &self.worlds)
    }

    /// Creates a Go client with the default settings, whose endpoints are the members at `slots`.
    pub(super) fn balanced_client(&self, address: SocketAddr, slots: Vec<usize>) -> BalancedClient {
        let endpoints = slots.iter().map(|slot| self.worlds[*slot].endpoints().local_client.clone()).collect();
        let net = self.net.clone();
        let handshake_delay = Box::new(move |position: usize| {
            net.server_at(slots[position])
                .map_or(Duration::ZERO, |(member, _)| member.diverter().handshake_delay(address.ip()))
        });
        // Clients begin their round robin at different endpoints.
        let first_position = match address.ip() {
            IpAddr::V4(ip) => ip.octets()[3].into(),
            IpAddr::V6(_) => 0,
        };
        let position = Mutex::new(first_position);
        BalancedClient { go_attempts: Some(GO_ATTEMPTS), address, endpoints, handshake_delay, position }
    }

    /// Clears the faults of all machines.
    pub(super) fn clear_faults(&self) {
        self.worlds.iter().for_each(|world| world.machine().clear_faults());
    }

    /// If the run calls for a slow follower, makes that follower's disk permanently slow and returns its slot and ID.
    fn slow_down_follower(&self, options: &Options) -> Option<(usize, MemberId)> {
        let leader = self.ledger.leader().filter(|_| options.cluster.has_slow_follower)?;
        let slot = (leader + 1 + options.seed as usize % (options.cluster.members - 1)) % options.cluster.members;
        self.worlds[slot].machine().lock().faults.slow_millis = SLOW_FOLLOWER_MILLIS;
        self.worlds[slot].machine().lock().trace.log(|| "its disk stays slow".to_owned());
        Some((slot, self.net.id_at(slot)))
    }

    /// Waits until all current members serve requests and agree on the leader, and no other member is running.
    pub(super) async fn recover(&mut self) -> Result<(), Violation> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            self.run_for(POLL_INTERVAL).await?;
            if self.deployment().is_none() {
                self.kill_orphaned_members().await;
            }
            let is_pending = |world: &&World| {
                world.should_run() != world.is_serving() || self.is_removed_but_running(world) || self.is_corrupt(world)
            };
            let pending: Vec<usize> =
                self.worlds.iter().enumerate().filter(|(_, world)| is_pending(world)).map(|(slot, _)| slot).collect();
            let is_settled = self.is_settled.load(Ordering::Relaxed);
            let missing_streams = self.net.missing_streams();
            if pending.is_empty() && missing_streams.is_empty() && is_settled && self.agrees_on_leader() {
                return Ok(());
            }
            if deadline < Instant::now() {
                let has_leader = self.agrees_on_leader();
                let message = format!(
                    "members {pending:?} not recovered in {RECOVERY_TIMEOUT:?} (settled: {is_settled}, leader: {has_leader}, \
                     missing streams: {missing_streams:?})"
                );
                return Err(Violation::new(Invariant::Progress, message));
            }
        }
    }

    /// Whether all members agree on the leader and term. Without pre-vote, a member that was away campaigns with its
    /// stale log until another member campaigns, and delays the others each time, as in etcd. The random election
    /// timeouts determine how long that takes.
    fn agrees_on_leader(&self) -> bool {
        let active_slots = (0..self.worlds.len()).filter(|slot| self.worlds[*slot].should_run());
        let leaders: Vec<_> = active_slots
            .map(|slot| {
                let (member, _) = self.net.server_at(slot)?;
                let state = member.driver().state();
                state.leader().map(|leader| (leader, state.term()))
            })
            .collect();
        leaders.iter().all(|leader| leader.is_some() && *leader == leaders[0])
    }

    /// Kills members that joined, failed or crashed before they saved their initial peers, and were then removed. No
    /// member contacts them, and they have no peer to contact. In etcd they also wait forever.
    async fn kill_orphaned_members(&mut self) {
        for slot in 0..self.worlds.len() {
            let world = &self.worlds[slot];
            let has_saved_peers =
                || world.machine().lock().image.node(&Path::new(DATA_DIR).join("member/initial-peers")).is_ok();
            if self.is_removed_but_running(world) && self.net.has_no_peers(slot) && !has_saved_peers() {
                self.worlds[slot].decommission().await;
            }
        }
    }

    /// Whether a member's store still has to be repaired. A member that has left repairs nothing.
    fn is_corrupt(&self, world: &World) -> bool {
        let member = world.index().and_then(|slot| self.net.server_at(slot));
        member.is_some_and(|(member, _)| member.driver().state().store_health().is_corrupt())
            || world.should_run() && !world.machine().is_store_intact()
    }

    /// Whether a member is still running although it was removed.
    fn is_removed_but_running(&self, world: &World) -> bool {
        world.index().is_some_and(|slot| world.is_up() && self.ledger.is_removed(self.net.id_at(slot)))
    }

    /// Runs a task to completion while restarting members that are down. Polls the task every `poll_interval`.
    pub(super) async fn supervise<T: Send + 'static>(
        &mut self,
        poll_interval: Duration,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Violation> {
        let task = tokio::spawn(work);
        while !task.is_finished() {
            self.run_for(poll_interval).await?;
        }
        Ok(task.await.expect("a panic ends the run"))
    }

    /// Waits until all members have the same applied index.
    async fn wait_for_convergence(&mut self) -> Result<(), Violation> {
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        loop {
            let applied = |slot| self.net.server_at(slot).map(|(member, _)| member.driver().state().applied());
            let active_slots = (0..self.worlds.len()).filter(|slot| self.worlds[*slot].should_run());
            let indexes: Vec<_> = active_slots.map(applied).collect();
            if indexes.iter().all(|slot| *slot == indexes[0]) {
                return Ok(());
            }
            if deadline < Instant::now() {
                let message = format!("applied indexes did not converge: {indexes:?}");
                return Err(Violation::new(Invariant::Progress, message));
            }
            self.run_for(Duration::from_millis(20)).await?;
        }
    }

    /// Runs a task for each member concurrently.
    async fn for_each_member<F>(&mut self, work: impl Fn(World) -> F) -> Result<(), Violation>
    where
        F: Future<Output = (Result<(), Violation>, World)> + Send + 'static,
    {
        self.for_each_slot(|world, _| work(world)).await
    }

    async fn for_each_slot<F>(&mut self, work: impl Fn(World, usize) -> F) -> Result<(), Violation>
    where
        F: Future<Output = (Result<(), Violation>, World)> + Send + 'static,
    {
        let worlds = std::mem::take(&mut self.worlds).into_iter().enumerate();
        let tasks: Vec<_> = worlds.map(|(slot, world)| tokio::spawn(work(world, slot))).collect();
        let mut outcome = Ok(());
        for task in tasks {
            let (result, world) = task.await.expect("a panic ends the run");
            outcome = outcome.and(result).and_then(|()| world.check());
            self.worlds.push(world);
        }
        self.worlds[0].shared.node_config.iter().try_for_each(NodeConfig::check_deployment)?;
        // Report these and consensus violations first, because they may have caused the others.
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
        let (is_healed, is_settled) = (Arc::clone(&self.is_healed), Arc::clone(&self.is_settled));
        let operator = match Orchestrator::new(self, &context.options) {
            Some(orchestrator) => spawn_on_node("operator", 7, 1, orchestrator.run(is_healed, is_settled)),
            None => spawn_on_node("operator", 7, 1, self.operator(context).run(is_healed, is_settled)),
        };
        [operator, spawn_on_node("mover", 6, 1, mover.run(Arc::clone(&self.is_healed)))].into()
    }

    async fn inject_faults(&mut self, options: &Options) -> Result<(), Violation> {
        let deadline = Instant::now() + Duration::from_secs(options.fault_seconds);
        let partitions = Partitions::new(
            options.seed,
            options.cluster.partitions,
            options.cluster.network_faults,
            self.net.clone(),
            self.ledger.clone(),
            self.leases.clone(),
        );
        let partitions = tokio::spawn(partitions.run(deadline));
        let machines: Vec<Machine> = self.worlds.iter().map(|world| world.machine().clone()).collect();
        if options.cluster.store_fault_millis > 0 {
            tokio::spawn(store_faults::run(options.clone(), machines.clone(), deadline));
        }
        if options.features.memory_limits {
            tokio::spawn(memory_limits::run(options.seed, deadline));
        }
        let blackouts = tokio::spawn(Blackouts::new(options, machines).run(deadline));
        let run_faults = |mut world: World, slot: usize| {
            let faults = options.faults.clone();
            let seed = member_seed(options, slot);
            let schedule = FaultSchedule::new(faults, seed, options.fault_seconds, &world);
            async move { (schedule.run(&mut world).await, world) }
        };
        self.for_each_slot(run_faults).await?;
        partitions.await.expect("a panic ends the run");
        blackouts.await.expect("a panic ends the run");
        self.net.heal_partition();
        self.clear_faults();
        self.is_healed.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn heal(&mut self, context: &ClientContext) -> Result<QuietPeriod, Violation> {
        self.recover().await?;
        self.run_for(context.options.faults.slowest_call() + SETTLE_TIME).await?;
        self.ledger.heal();
        let slow_follower = self.slow_down_follower(&context.options);
        Ok(QuietPeriod { slow_member: slow_follower, ..QuietPeriod::starting_at(context.recorder.begin()) })
    }

    /// A member that hit a fault at the last moment may exit later, so this restarts members that are down.
    async fn run_for(&mut self, duration: Duration) -> Result<(), Violation> {
        let deadline = Instant::now() + duration;
        self.for_each_member(|mut world| async move {
            while Instant::now() < deadline {
                if !world.is_up() && world.should_run() {
                    world.start();
                }
                world.wait_for_event(deadline.saturating_duration_since(Instant::now())).await;
            }
            (world.check(), world)
        })
        .await
    }

    async fn wait_for(&mut self, work: impl Future<Output = ()> + Send + 'static) -> Result<(), Violation> {
        self.clear_faults();
        self.supervise(POLL_INTERVAL, work).await
    }

    async fn inject_disaster(&mut self, options: &Options) -> Result<(), Violation> {
        self.lose_quorum(options).await
    }

    /// Stops the members at the same applied index.
    async fn stop(&mut self) -> Result<(), Violation> {
        self.wait_for_convergence().await?;
        self.for_each_member(|mut world| async { (world.stop().await, world) }).await
    }
}

fn member_seed(options: &Options, slot: usize) -> u64 {
    options.seed.wrapping_add((slot as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}
