//! An operator forces a new cluster from one of three static members, and the other two return as a quorum.
//!
//! The old cluster has the same cluster ID, reuses the same log indexes and terms, and may remove the survivor. The
//! survivor keeps its `--initial-cluster`, which lists the old members. It gets up to two new members. Then its store,
//! its WAL or both are damaged, often while only the old members run. `Histories` is the oracle.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use detcd_io::boot::identity::ClusterId;
use detcd_io::boot::options::{Recovery, RunningCluster};
use detcd_io::entropy::Entropy;
use detcd_io::marks::{self, Mark};
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::cluster_server::Cluster as _;
use detcd_proto::etcdserverpb::kv_server::Kv as _;
use detcd_proto::etcdserverpb::maintenance_server::Maintenance as _;
use detcd_services::context::ServerContext;
use detcd_services::grpc::cluster::ClusterService;
use detcd_services::grpc::kv::KvService;
use detcd_services::grpc::maintenance::MaintenanceService;
use tonic::{Request, Status};

use super::members::Cluster;
use super::partitions::links_where;
use super::sweep::scenario;
use crate::check::histories::{Histories, History};
use crate::check::recovered_writes::{self, Writes};
use crate::check::{Invariant, Violation};
use crate::machine::store::SimBackend;
use crate::machine::{Crash, DATA_DIR};
use crate::member::node_config::{initial_cluster, peer_url};
use crate::member::operator_commands::{DesiredState, OperatorAction};
use crate::mutants::Mutant;
use crate::random::{chance, pick, rng_for};
use crate::record::{Recorder, Trace, TraceOutput};
use crate::scenario::options::Options;
use crate::supervise::{Members as _, run_on_thread};

const TICK: Duration = Duration::from_millis(250);
/// Covers elections, the delays between the attempts of a repair, and the limit on repairs.
const TICKS_MAX: u32 = 160;
const INITIAL_MEMBERS: usize = 3;
/// A `--snapshot-count` that no run reaches, so that a member rebuilds its store from its WAL.
const NO_SNAPSHOT: u64 = 10_000;
const SPARES: [usize; 2] = [3, 4];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Damage {
    Store,
    Values,
    Wal,
    /// The member no longer knows from its WAL or its store that it was forced.
    WalAndStore,
}

struct Run {
    cluster: Cluster,
    rng: Entropy,
    oracle: Arc<Mutex<Histories>>,
    last_write: u32,
    survivor: usize,
    /// The slots of the forced cluster. Empty before the forcing.
    forced: Vec<usize>,
    /// The slots of the old cluster, without the survivor.
    old: Vec<usize>,
}

/// Returns whether a member has taken a peer's store.
///
/// # Errors
/// An invariant was violated.
pub fn run_scenario(seed: u64, mutant: Option<Mutant>, output: TraceOutput) -> Result<bool, Violation> {
    run_on_thread(seed, move || async move {
        let snapshot_entries = pick(&mut rng_for(seed, "snapshot"), &[5, 12, 12, 30, NO_SNAPSHOT]);
        let mut run = Run::start(seed, snapshot_entries, mutant, output).await?;
        run.diverge().await?;
        run.force().await?;
        for slot in SPARES.into_iter().take(pick(&mut run.rng, &[1, 2, 2])) {
            run.grow(slot).await?;
        }
        for _ in 0..pick(&mut run.rng, &[1, 1, 2]) {
            run.damage_beside_old_members().await?;
        }
        run.check_served().await?;
        Ok([Mark::RepairedFromPeer, Mark::WalRepaired].iter().any(|mark| marks::reached().contains(mark)))
    })?
}

/// The survivor rebuilds its store from its WAL while the old cluster runs. Until it reaches the entries of the
/// forcing, its store lists the old members.
///
/// # Errors
/// An invariant was violated.
pub fn replay_beside_old_cluster(seed: u64, mutant: Option<Mutant>) -> Result<(), Violation> {
    run_on_thread(seed, move || async move {
        let mut run = Run::start(seed, NO_SNAPSHOT, mutant, TraceOutput::Discard).await?;
        let (survivor, old) = (run.survivor, run.old.clone());
        run.write(survivor, 30).await?;
        run.diverge().await?;
        run.force().await?;
        run.stop(&[survivor]).await;
        run.damage(survivor, Damage::Store);
        run.slow_down_replay(survivor);
        run.restart(&old);
        run.wait_until_serving(&old).await?;
        run.restart(&[survivor]);
        run.wait(12).await?;
        run.cluster.clear_faults();
        run.wait_until_serving(&[survivor]).await?;
        run.check_served().await
    })?
}

/// The state of the forced cluster when the old cluster's leader reaches it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Survivor {
    Alone,
    /// The survivor has restarted since, and its log no longer has the entries of the forcing.
    WithNewMember,
    /// The same, but `member/forced-out` is empty, as if etcd had forced the survivor. It can recognize that leader
    /// only by its snapshot. It would forward writes to that leader, so it gets none.
    ForcedByEtcd,
}

/// The old cluster gets a leader that the survivor has never heard of, and that leader reaches the survivor.
///
/// # Errors
/// An invariant was violated.
pub fn meet_unknown_leader(seed: u64, size: Survivor, mutant: Option<Mutant>) -> Result<(), Violation> {
    run_on_thread(seed, move || async move {
        let mut run = Run::start(seed, 12, mutant, TraceOutput::Discard).await?;
        let survivor = run.survivor;
        let [stranger, new_member] = SPARES;
        run.stop(&[survivor]).await;
        run.add_member(run.old[0], stranger).await?;
        run.old.push(stranger);
        run.wait_until_serving(&[stranger]).await?;
        run.write(stranger, 60).await?;
        // Each transfer raises the term, which must exceed that of the forced survivor.
        for slot in [stranger, run.old[0], run.old[1]].repeat(3).into_iter().chain([stranger]) {
            run.move_leader(slot).await?;
        }
        let net = run.cluster.net.clone();
        let is_forced = |slot| slot == survivor || slot == new_member;
        let crosses = |from, to| is_forced(from) != is_forced(to);
        net.partition(&links_where(net.slot_count(), crosses));
        run.force().await?;
        if size != Survivor::Alone {
            run.grow(new_member).await?;
            run.write(survivor, 40).await?;
            run.stop(&[survivor]).await;
            if size == Survivor::ForcedByEtcd {
                let path = Path::new(DATA_DIR).join("member/forced-out");
                run.cluster.worlds[survivor].machine().lock().image.preload_file(&path, b"");
            }
            run.restart(&[survivor]);
            run.wait_until_serving(&[survivor, new_member]).await?;
        }
        net.partition(&links_where(net.slot_count(), |from, to| {
            crosses(from, to) && from != stranger && to != stranger
        }));
        if size == Survivor::ForcedByEtcd {
            run.cluster.run_for(40 * TICK).await?;
            return run.check_volumes();
        }
        run.wait(40).await?;
        run.check_served().await
    })?
}

impl Run {
    async fn start(
        seed: u64,
        snapshot_entries: u64,
        mutant: Option<Mutant>,
        output: TraceOutput,
    ) -> Result<Self, Violation> {
        let mut rng = rng_for(seed, "forced");
        let mut options = Options { seed, ..scenario() };
        options.cluster.membership_changes.spares = SPARES.len();
        options.member.snapshot_entries = snapshot_entries;
        let mut cluster = Cluster::new(&options, mutant, &Trace::new(output), &Recorder::default());
        cluster.worlds.iter_mut().for_each(|world| world.config.limits.strict_reconfig = false);
        let survivor = rng.draw(0, INITIAL_MEMBERS as u64 - 1) as usize;
        let old = (0..INITIAL_MEMBERS).filter(|slot| *slot != survivor).collect();
        let mut run = Self { cluster, rng, oracle: Arc::default(), last_write: 0, survivor, forced: Vec::new(), old };
        run.wait_until_serving(&[0, 1, 2]).await?;
        let count = run.rng.draw(1, 40);
        run.write(survivor, count).await?;
        Ok(run)
    }

    fn oracle(&self) -> MutexGuard<'_, Histories> {
        self.oracle.lock().expect("a panic ends the run")
    }

    fn history_of(&self, slot: usize) -> History {
        if self.forced.contains(&slot) { History::Forced } else { History::Old }
    }

    fn put(&mut self, slot: usize) {
        let Some((member, node)) = self.cluster.net.server_at(slot) else { return };
        self.last_write += 1;
        let (number, oracle) = (self.last_write, Arc::clone(&self.oracle));
        self.oracle().on_sent(self.history_of(slot), number);
        node.spawn(async move {
            let put = pb::PutRequest { key: recovered_writes::key(number).into(), ..Default::default() };
            if KvService::new(member).put(Request::new(put)).await.is_ok() {
                oracle.lock().expect("a panic ends the run").on_acknowledged(number);
            }
        });
    }

    async fn write(&mut self, slot: usize, count: u64) -> Result<(), Violation> {
        for _ in 0..count {
            self.put(slot);
            self.cluster.run_for(Duration::from_millis(5)).await?;
        }
        self.wait(1).await
    }

    /// Both clusters get a write in each tick.
    async fn wait(&mut self, ticks: u32) -> Result<(), Violation> {
        for _ in 0..ticks {
            for slots in [self.old.clone(), self.forced.clone()].iter().filter(|slots| !slots.is_empty()) {
                let slot = pick(&mut self.rng, slots);
                self.put(slot);
            }
            let result = self.cluster.run_for(TICK).await;
            // A mixed history may be the cause of any other violation.
            self.check_volumes().and(result)?;
        }
        Ok(())
    }

    fn check_volumes(&self) -> Result<(), Violation> {
        for (slot, world) in self.cluster.worlds.iter().enumerate() {
            self.oracle().check_volume(slot, self.history_of(slot), world.machine())?;
        }
        Ok(())
    }

    async fn wait_until(&mut self, goal: &str, is_done: impl Fn(&Self) -> bool) -> Result<(), Violation> {
        for _ in 0..TICKS_MAX {
            self.wait(1).await?;
            if is_done(self) {
                return Ok(());
            }
        }
        Err(Violation::new(Invariant::Progress, format!("timed out waiting until {goal}")))
    }

    async fn wait_until_serving(&mut self, slots: &[usize]) -> Result<(), Violation> {
        let is_serving = |run: &Self, slot: usize| {
            let has_leader = |(member, _): (ServerContext<SimBackend>, _)| member.driver().state().leader().is_some();
            run.cluster.worlds[slot].is_serving() && run.cluster.net.server_at(slot).is_some_and(has_leader)
        };
        self.wait_until(&format!("members {slots:?} serve"), |run| slots.iter().all(|slot| is_serving(run, *slot)))
            .await
    }

    /// Sends a request through the member in `slot`. `None` if it fails, or the member is down.
    async fn call<T: Send + 'static, F: Future<Output = Result<T, Status>> + Send + 'static>(
        &mut self,
        slot: usize,
        request: impl FnOnce(ServerContext<SimBackend>) -> F,
    ) -> Result<Option<T>, Violation> {
        let Some((member, node)) = self.cluster.net.server_at(slot) else { return Ok(None) };
        let response = node.spawn(request(member));
        self.cluster.supervise(Duration::from_millis(20), async { response.await.ok()?.ok() }).await
    }

    async fn stop(&mut self, slots: &[usize]) {
        for slot in slots {
            self.cluster.worlds[*slot].desired_state = DesiredState::Idle;
            self.cluster.worlds[*slot].crash(pick(&mut self.rng, &[Crash::Kill, Crash::PowerCut])).await;
        }
    }

    fn restart(&mut self, slots: &[usize]) {
        slots.iter().for_each(|slot| self.cluster.worlds[*slot].desired_state = DesiredState::Running);
    }

    async fn add_member(&mut self, via: usize, slot: usize) -> Result<(), Violation> {
        for _ in 0..TICKS_MAX {
            let request = Request::new(pb::MemberAddRequest { peer_ur_ls: vec![peer_url(slot)], is_learner: false });
            self.call(via, async move |member| ClusterService::new(member).member_add(request).await).await?;
            let (member, _) = self.cluster.net.server_at(via).expect("the member is running");
            let membership = member.store().membership();
            if membership.has_peer_url(&peer_url(slot)) {
                let cluster = ClusterId(member.identity().cluster);
                let running = RunningCluster { cluster, members: membership.iter().cloned().collect() };
                self.cluster.worlds[slot].execute(OperatorAction::Join(running)).await;
                self.cluster.worlds[slot].config.limits.strict_reconfig = false;
                return Ok(());
            }
            self.wait(1).await?;
        }
        Err(Violation::new(Invariant::Progress, format!("member {slot} was not added")))
    }

    /// Adds a member to the forced cluster.
    async fn grow(&mut self, slot: usize) -> Result<(), Violation> {
        self.add_member(self.survivor, slot).await?;
        self.forced.push(slot);
        self.wait_until_serving(&[slot]).await
    }

    /// Transfers the leadership of the old cluster.
    async fn move_leader(&mut self, to: usize) -> Result<(), Violation> {
        let target_id = self.cluster.net.id_at(to).0;
        for slot in self.old.clone() {
            let request = Request::new(pb::MoveLeaderRequest { target_id });
            self.call(slot, async move |member| MaintenanceService::new(member).move_leader(request).await).await?;
        }
        self.wait(1).await
    }

    /// Lets the old cluster continue without the survivor, and then stops all members.
    async fn diverge(&mut self) -> Result<(), Violation> {
        let survivor = self.survivor;
        let is_cut = |from, to| from == survivor || to == survivor;
        self.cluster.net.partition(&links_where(self.cluster.net.slot_count(), is_cut));
        // If the survivor leads, these entries stay uncommitted until it is forced.
        let count = pick(&mut self.rng, &[0, 3, 15]);
        self.write(survivor, count).await?;
        self.stop(&[survivor]).await;
        let ticks = pick(&mut self.rng, &[0, 12]);
        self.wait(ticks).await?;
        let count = pick(&mut self.rng, &[0, 30, 90]);
        self.write(self.old[0], count).await?;
        if chance(&mut self.rng, 200) {
            let request = Request::new(pb::MemberRemoveRequest { id: self.cluster.net.id_at(survivor).0 });
            self.call(self.old[0], async move |member| ClusterService::new(member).member_remove(request).await)
                .await?;
        }
        self.stop(&self.old.clone()).await;
        self.cluster.net.heal_partition();
        Ok(())
    }

    async fn force(&mut self) -> Result<(), Violation> {
        let survivor = self.survivor;
        self.oracle().on_forced(self.cluster.worlds[survivor].machine());
        self.forced.push(survivor);
        self.old.iter().for_each(|slot| self.cluster.worlds[*slot].is_forced_out = true);
        self.cluster.worlds[survivor].config.start_options.recovery = Recovery::ForceNewCluster;
        self.restart(&[survivor]);
        self.wait_until_serving(&[survivor]).await?;
        self.cluster.worlds[survivor].config.start_options.recovery = Recovery::Ordinary;
        Ok(())
    }

    fn damage(&mut self, slot: usize, damage: Damage) {
        let machine = self.cluster.worlds[slot].machine();
        machine.lock().trace.log(|| format!("damage: {damage:?}"));
        if matches!(damage, Damage::Store | Damage::WalAndStore) {
            machine.corrupt_summary(&mut self.rng);
        }
        if damage == Damage::Values {
            machine.corrupt_values(0, 2, 5);
        }
        if matches!(damage, Damage::Wal | Damage::WalAndStore) {
            machine.lose_wal_tail(self.cluster.worlds[slot].wal_dir(), 1);
            // The simulator would otherwise restore the bytes when the process ends.
            let image = &mut machine.lock().image;
            image.corruption = None;
            image.preload_file(&Path::new(DATA_DIR).join("member/wal-corrupt"), b"");
        }
    }

    /// Prolongs the time in which the store of a restarted member may still list the old members.
    fn slow_down_replay(&mut self, slot: usize) {
        let world = &mut self.cluster.worlds[slot];
        world.config.store.apply_budget.commands = 1;
        world.config.store.overlay_max.operations = 4;
        world.machine().lock().faults.commit_millis = 400;
    }

    async fn damage_beside_old_members(&mut self) -> Result<(), Violation> {
        let (forced, old) = (self.forced.clone(), self.old.clone());
        let count = self.rng.draw(0, 15);
        self.write(self.survivor, count).await?;
        let victim = if chance(&mut self.rng, 850) { self.survivor } else { pick(&mut self.rng, &forced) };
        let stopped = if chance(&mut self.rng, 600) { forced.clone() } else { vec![victim] };
        self.stop(&stopped).await;
        // A WAL repair needs a quorum without the victim.
        let damages: &[Damage] = match forced.len() {
            2 => &[Damage::Store, Damage::Store, Damage::Values],
            _ => &[Damage::Store, Damage::Store, Damage::Values, Damage::Wal, Damage::WalAndStore],
        };
        let damage = pick(&mut self.rng, damages);
        self.damage(victim, damage);
        if damage == Damage::WalAndStore {
            // It may have lost all of its membership, and then the operator must name a current member.
            let listed = initial_cluster(self.cluster.net.slot_count());
            self.cluster.worlds[victim].config.start_options.initial_cluster = listed;
        }
        self.restart(&old);
        let ticks = pick(&mut self.rng, &[0, 12, 12]);
        self.wait(ticks).await?;
        if chance(&mut self.rng, 400) {
            self.slow_down_replay(victim);
        }
        self.restart(&[victim]);
        let ticks = pick(&mut self.rng, &[0, 4, 12]);
        self.wait(ticks).await?;
        self.cluster.clear_faults();
        self.restart(&forced);
        self.wait_until_serving(&forced).await
    }

    async fn check_served(&mut self) -> Result<(), Violation> {
        // A write that is still in flight can land between two reads, so two rounds of reads must agree.
        for _ in 0..TICKS_MAX {
            let first = self.read_all().await?;
            if let Some(served) = first.as_ref()
                && self.read_all().await? == first
            {
                return self.oracle().check_served(served);
            }
            self.cluster.run_for(TICK).await?;
        }
        Err(Violation::new(Invariant::Progress, "the forced cluster does not serve reads".to_owned()))
    }

    /// The result of a linearizable read on each member of the forced cluster. `None` if one fails.
    async fn read_all(&mut self) -> Result<Option<Vec<Writes>>, Violation> {
        let mut served = Vec::new();
        for slot in self.forced.clone() {
            let all = Request::new(pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() });
            let Some(response) = self.call(slot, async move |member| KvService::new(member).range(all).await).await?
            else {
                return Ok(None);
            };
            served.push(response.get_ref().kvs.iter().flat_map(|kv| recovered_writes::find(&kv.key)).collect());
        }
        Ok(Some(served))
    }
}
