//! An automatic cluster loses its quorum, and an operator recovers it as `deploy/recover.sh` does.
//!
//! The first attempt may have a mistake. Volumes return and members crash at any time, DNS is stale, and each member
//! sees a change of the recovery file after its own delay.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_server::Kv as _;
use detcd_services::grpc::kv::KvService;
use tonic::Request;

use super::members::Cluster;
use super::partitions::links_where;
use super::sweep::scenario;
use crate::check::recovered_writes::{self, RecoveredWrites, Writes, on_volume};
use crate::check::{Invariant, Violation};
use crate::machine::{Crash, CrashPoint};
use crate::member::deployment::Deployment;
use crate::member::operator_commands::DesiredState;
use crate::mutants::Mutant;
use crate::random::{chance, pick, rng_for};
use crate::record::{Recorder, Trace, TraceOutput};
use crate::scenario::options::Options;
use crate::supervise::{Members as _, run_on_thread};

const TICK: Duration = Duration::from_millis(500);
const ATTEMPTS_MAX: usize = 4;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Mistake {
    None,
    /// Forces a random survivor.
    IgnoresRanking,
    /// Does not wait until the old members have stopped.
    LeavesMembersRunning,
    /// Stops after the fence, and starts over.
    Interrupts,
}

struct Run {
    cluster: Cluster,
    deployment: Deployment,
    rng: Entropy,
    size: usize,
    writes: Arc<Mutex<RecoveredWrites>>,
    last_write: u32,
    generation: u64,
    /// What a new process reads from the recovery file.
    record: String,
    /// The chance per tick that a running one gets it.
    update_per_mille: u64,
    /// The chance per tick that a volume returns.
    return_per_mille: u64,
}

/// Returns how many acknowledged writes were on no readable volume.
///
/// # Errors
/// An invariant was violated.
pub fn run_scenario(seed: u64, mutant: Option<Mutant>, output: TraceOutput) -> Result<usize, Violation> {
    let mut rng = rng_for(seed, "recover");
    let size = pick(&mut rng, &[2, 3, 3, 3, 5, 5]);
    let mut options = Options { seed, ..scenario() };
    options.cluster.members = size;
    options.features.auto_membership = true;
    run_on_thread(seed, move || async move {
        let cluster = Cluster::new(&options, mutant, &Trace::new(output), &Recorder::default());
        let deployment = cluster.deployment().expect("membership is automatic").clone();
        let mut run = Run {
            cluster,
            deployment,
            rng,
            size,
            writes: Arc::default(),
            last_write: 0,
            generation: 0,
            record: String::new(),
            update_per_mille: 0,
            return_per_mille: 0,
        };
        run.heal_and_check().await?;
        for _ in 0..pick(&mut run.rng, &[1, 1, 1, 2]) {
            run.lose_quorum().await?;
            run.recover().await?;
            run.heal_and_check().await?;
        }
        Ok(run.writes().excused.len())
    })?
}

impl Run {
    fn writes(&self) -> MutexGuard<'_, RecoveredWrites> {
        self.writes.lock().expect("a panic ends the run")
    }

    fn draw_slot(&mut self) -> usize {
        self.rng.draw(0, self.size as u64 - 1) as usize
    }

    fn readable(&self) -> Vec<usize> {
        (0..self.size).filter(|slot| self.cluster.worlds[*slot].should_run()).collect()
    }

    fn put(&mut self, slot: usize) {
        let Some((member, node)) = self.cluster.net.server_at(slot) else { return };
        self.last_write += 1;
        let (number, writes) = (self.last_write, Arc::clone(&self.writes));
        node.spawn(async move {
            let put = pb::PutRequest { key: recovered_writes::key(number).into(), ..Default::default() };
            if KvService::new(member).put(Request::new(put)).await.is_ok() {
                writes.lock().expect("a panic ends the run").acknowledged.insert(number);
            }
        });
    }

    /// Runs for up to `ticks`. Returns whether `is_done` ended that.
    async fn run_until(&mut self, ticks: u32, is_done: impl Fn(&Self) -> bool) -> Result<bool, Violation> {
        for _ in 0..ticks {
            for slot in 0..self.size {
                if !self.cluster.worlds[slot].should_run() && chance(&mut self.rng, self.return_per_mille) {
                    self.create_pod(slot);
                }
                if chance(&mut self.rng, self.update_per_mille) {
                    self.deployment.lock().records[slot].clone_from(&self.record);
                }
            }
            let slot = self.draw_slot();
            self.put(slot);
            self.cluster.run_for(TICK).await?;
            if is_done(self) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn wait(&mut self, ticks: u32) -> Result<(), Violation> {
        self.run_until(ticks, |_| false).await.map(drop)
    }

    fn create_pod(&mut self, slot: usize) {
        self.deployment.lock().records[slot].clone_from(&self.record);
        self.cluster.worlds[slot].desired_state = DesiredState::Running;
    }

    async fn delete_pod(&mut self, slot: usize) {
        self.cluster.worlds[slot].desired_state = DesiredState::Idle;
        self.cluster.worlds[slot].crash(pick(&mut self.rng, &[Crash::Kill, Crash::PowerCut])).await;
    }

    fn publish(&mut self, record: String) {
        self.cluster.worlds[0].machine().lock().trace.log(|| format!("recovery file: {record}"));
        self.record = record;
    }

    /// Lets the logs diverge, and then loses or detaches at least half of the volumes.
    async fn lose_quorum(&mut self) -> Result<(), Violation> {
        self.return_per_mille = 0;
        let isolated = self.draw_slot();
        self.cluster.net.partition(&links_where(self.size, |from, to| from == isolated || to == isolated));
        // If it leads, it gets the longest log.
        (0..25).for_each(|_| self.put(isolated));
        let ticks = pick(&mut self.rng, &[1, 10, 10]);
        self.wait(ticks).await?;
        let mut wiped = Vec::new();
        let survivors = pick(&mut self.rng, &[1, self.size / 2, self.size / 2]);
        while survivors < self.readable().len() {
            let slot = self.draw_slot();
            self.delete_pod(slot).await;
            if chance(&mut self.rng, 400) {
                self.cluster.worlds[slot].machine().replace();
                self.writes().kept.remove(&slot);
                wiped.push(slot);
            }
        }
        wiped.iter().for_each(|slot| self.create_pod(*slot));
        self.cluster.net.heal_partition();
        if chance(&mut self.rng, 300) {
            self.shrink_to_the_first_member().await?;
        }
        Ok(())
    }

    /// A mistake: if that member is empty, it now looks like a new cluster of one.
    async fn shrink_to_the_first_member(&mut self) -> Result<(), Violation> {
        self.wait(16).await?;
        let slots = self.readable();
        for slot in &slots {
            self.delete_pod(*slot).await;
        }
        self.deployment.lock().sizes.fill(1);
        if slots.contains(&0) {
            self.create_pod(0);
        }
        self.wait(10).await?;
        self.deployment.lock().sizes.fill(self.size);
        slots.into_iter().for_each(|slot| self.create_pod(slot));
        Ok(())
    }

    async fn recover(&mut self) -> Result<(), Violation> {
        self.return_per_mille = pick(&mut self.rng, &[0, 0, 30, 200]);
        let mistakes =
            [Mistake::None, Mistake::None, Mistake::IgnoresRanking, Mistake::LeavesMembersRunning, Mistake::Interrupts];
        for attempt in 0..ATTEMPTS_MAX {
            let mistake = if attempt == 0 { pick(&mut self.rng, &mistakes) } else { Mistake::None };
            if attempt == 2 {
                // Each volume that returns can void an attempt.
                self.return_per_mille = 0;
            }
            self.fence(mistake).await?;
            if mistake != Mistake::Interrupts && self.force(mistake, attempt < 2).await? {
                return Ok(());
            }
        }
        Err(Violation::new(Invariant::Progress, format!("the recovery failed: {:?}", self.statuses())))
    }

    async fn fence(&mut self, mistake: Mistake) -> Result<(), Violation> {
        self.generation += 1;
        self.update_per_mille = 0;
        self.publish(self.generation.to_string());
        for slot in self.readable() {
            if mistake != Mistake::LeavesMembersRunning || chance(&mut self.rng, 500) {
                self.delete_pod(slot).await;
                self.create_pod(slot);
            }
        }
        if mistake == Mistake::None {
            self.make_dns_stale();
            self.deployment.lock().fault_per_mille = pick(&mut self.rng, &[0, 200]);
        }
        self.wait(10).await
    }

    fn make_dns_stale(&mut self) {
        let records = (0..self.size).map(|_| ((self.draw_slot(), self.draw_slot()), self.draw_slot())).collect();
        self.cluster.net.set_stale_dns(records);
    }

    /// The records of the survivors, best first, from a member that has a report of every running one.
    fn ranked_records(&self) -> Option<Vec<(usize, String)>> {
        let agents = self.deployment.lock().agents.clone();
        let is_pending = |ranking: &str, slot| {
            ["unreachable", "starting"].iter().any(|state| ranking.contains(&format!("m{slot}    {state}")))
        };
        let mut rankings = agents.iter().flatten().filter_map(|(agent, _)| agent.ranking());
        let ranking = rankings.find(|ranking| !self.readable().into_iter().any(|slot| is_pending(ranking, slot)))?;
        let row = |line: &str| Some((line[1..2].parse().ok()?, line.rsplit("  ").next()?.to_owned()));
        ranking.lines().filter(|line| line.contains(" intact ")).map(row).collect()
    }

    /// Returns whether the survivor serves.
    async fn force(&mut self, mistake: Mistake, may_crash: bool) -> Result<bool, Violation> {
        if self.ranked_records().is_none() {
            self.cluster.net.set_stale_dns(BTreeMap::new());
            self.run_until(30, |run| run.ranked_records().is_some()).await?;
        }
        let Some(mut records) = self.ranked_records().filter(|records| !records.is_empty()) else { return Ok(false) };
        let position = if mistake == Mistake::IgnoresRanking { self.draw_slot() % records.len() } else { 0 };
        let (survivor, record) = records.swap_remove(position);
        let held: Vec<_> =
            self.cluster.worlds.iter().map(|world| on_volume(world.machine(), |name| name == "member")).collect();
        let readable: Writes = self.readable().into_iter().flat_map(|slot| held[slot].clone()).collect();
        let unreadable = &self.writes().acknowledged - &readable;
        let machine = self.cluster.worlds[survivor].machine().clone();
        if may_crash && chance(&mut self.rng, 300) {
            machine
                .crash_at(Some(pick(&mut self.rng, &CrashPoint::around(machine.calls() + 1..=machine.calls() + 150))));
        }
        self.publish(record);
        self.deployment.lock().oracle.may_force = true;
        self.deployment.lock().records[survivor].clone_from(&self.record);
        self.update_per_mille = pick(&mut self.rng, &[100, 1_000]);
        let is_serving = self.run_until(30, |run| run.cluster.worlds[survivor].is_serving()).await?;
        machine.crash_at(None);
        if !self.deployment.lock().oracle.may_force {
            let mut writes = self.writes();
            for (slot, held) in held.iter().enumerate() {
                writes.kept.entry(slot).or_default().extend(held & &unreadable);
            }
            writes.excused.extend(unreadable);
        }
        if is_serving {
            self.disturb_new_cluster(survivor).await?;
        }
        Ok(is_serving)
    }

    /// The old volumes may return as a quorum that cannot reach the survivor.
    async fn disturb_new_cluster(&mut self, survivor: usize) -> Result<(), Violation> {
        if chance(&mut self.rng, 500) {
            self.cluster.net.partition(&links_where(self.size, |from, to| from == survivor || to == survivor));
        }
        self.return_per_mille = 500;
        for _ in 0..self.rng.draw(0, 3) {
            self.make_dns_stale();
            let machine = self.cluster.worlds[self.rng.draw(0, self.size as u64 - 1) as usize].machine();
            machine
                .crash_at(Some(pick(&mut self.rng, &CrashPoint::around(machine.calls() + 1..=machine.calls() + 100))));
            self.wait(6).await?;
        }
        Ok(())
    }

    fn statuses(&self) -> Vec<String> {
        self.deployment.lock().agents.iter().flatten().map(|(agent, _)| agent.status()).collect()
    }

    fn is_complete(&self) -> bool {
        (0..self.size).all(|slot| {
            self.cluster.worlds[slot].is_serving()
                && self.cluster.net.server_at(slot).is_some_and(|(member, _)| {
                    member.store().membership().iter().filter(|other| !other.is_learner).count() == self.size
                })
        })
    }

    async fn heal_and_check(&mut self) -> Result<(), Violation> {
        self.cluster.net.heal_partition();
        self.cluster.net.set_stale_dns(BTreeMap::new());
        self.cluster.worlds.iter().for_each(|world| world.machine().crash_at(None));
        self.deployment.lock().fault_per_mille = 0;
        (self.update_per_mille, self.return_per_mille) = (1_000, 1_000);
        let stalled = |cause| Violation::new(Invariant::Progress, format!("the cluster is incomplete: {cause}"));
        if !self.run_until(120, Self::is_complete).await? {
            return Err(stalled(self.statuses().join("; ")));
        }
        self.cluster.run_for(TICK).await?;
        for slot in 0..self.size {
            let (member, node) = self.cluster.net.server_at(slot).expect("the cluster is complete");
            let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
            let range = node.spawn(async move { KvService::new(member).range(Request::new(all)).await });
            let response = range.await.expect("a panic ends the run").map_err(|status| stalled(status.to_string()))?;
            let served = response.get_ref().kvs.iter().flat_map(|kv| recovered_writes::find(&kv.key)).collect();
            self.writes().check(slot, &served, self.cluster.worlds[slot].machine())?;
        }
        Ok(())
    }
}
