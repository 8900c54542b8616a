//! Plays a container orchestrator in `auto` runs: it scales, loses volumes and serves stale DNS records. It never calls
//! the membership API.
//!
//! While clients run, it loses only as many volumes as Raft tolerates. Afterwards, [`Cluster::lose_quorum`] loses more.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_io::entropy::Entropy;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::members::Cluster;
use super::store_faults::is_needed_for_repair;
use crate::check::Violation;
use crate::check::consensus::ConsensusLedger;
use crate::check::replay::applied_index;
use crate::machine::{Crash, DATA_DIR, Machine};
use crate::member::deployment::Deployment;
use crate::member::net::Net;
use crate::member::node_config::peer_url;
use crate::member::operator_commands::OperatorAction;
use crate::member::world::World;
use crate::random::{chance, pick, rng_for};
use crate::scenario::options::Options;
use crate::supervise::Members as _;

const TICK_MILLIS: u64 = 100;
const TICK: Duration = Duration::from_millis(TICK_MILLIS);
/// How long the final membership must last. A decision on the slowest report takes effect sooner.
const STABLE_TICKS: u64 = 40;
/// Long enough for a bootstrap.
const DISASTER_TIME: Duration = Duration::from_secs(4);
/// Scaling down to one member can lose quorum; see `MembershipChanges::voters_min`.
const SIZES: [usize; 9] = [2, 3, 3, 3, 3, 4, 5, 5, 5];

pub(super) struct Orchestrator {
    deployment: Deployment,
    net: Net,
    ledger: ConsensusLedger,
    machines: Vec<Machine>,
    commands: Vec<mpsc::UnboundedSender<OperatorAction>>,
    rng: Entropy,
    /// The mean interval between two actions. Zero disables them.
    change_millis: u64,
    size: usize,
    /// The smallest size down to which a leader may be removing working voters.
    shrink_target: usize,
}

impl Orchestrator {
    /// `None` unless this is an `auto` run.
    pub(super) fn new(cluster: &Cluster, options: &Options) -> Option<Self> {
        Some(Self {
            deployment: cluster.deployment()?.clone(),
            net: cluster.net.clone(),
            ledger: cluster.ledger.clone(),
            machines: cluster.worlds.iter().map(|world| world.machine().clone()).collect(),
            commands: cluster.worlds.iter().map(World::command_sender).collect(),
            rng: rng_for(options.seed, "kubelet"),
            change_millis: options.cluster.membership_changes.change_millis,
            size: options.cluster.members,
            shrink_target: usize::MAX,
        })
    }

    pub(super) async fn run(mut self, is_healed: Arc<AtomicBool>, is_settled: Arc<AtomicBool>) {
        let mut targets_bootstrap = chance(&mut self.rng, 300);
        let size_update_per_mille = pick(&mut self.rng, &[1_000, 100, 20]);
        while !is_healed.load(Ordering::Relaxed) {
            sleep(TICK).await;
            if self.change_millis == 0 {
                continue;
            }
            let is_bootstrapped = self.deployment.lock().oracle.cluster.is_some();
            if targets_bootstrap && is_bootstrapped && chance(&mut self.rng, 150) {
                targets_bootstrap = false;
                let slot = pick(&mut self.rng, &[0, 0, 1]) % self.size;
                self.lose_volume_if_tolerated(slot);
            }
            if self.rng.draw(1, self.change_millis) <= TICK_MILLIS {
                self.act();
            }
            for size in &mut self.deployment.lock().sizes {
                if chance(&mut self.rng, size_update_per_mille) {
                    *size = self.size;
                }
            }
        }
        self.heal().await;
        is_settled.store(true, Ordering::Relaxed);
    }

    fn draw_slot(&mut self) -> usize {
        self.rng.draw(0, self.machines.len() as u64 - 1) as usize
    }

    fn act(&mut self) {
        let (slot, other) = (self.draw_slot(), self.draw_slot());
        match self.rng.draw(0, 9) {
            0..=2 => self.scale(),
            3..=6 => self.lose_volume_if_tolerated(slot),
            7 => {
                let stale = (0..self.machines.len()).filter(|_| chance(&mut self.rng, 700));
                self.net.set_stale_dns(stale.map(|from| ((from, slot), other)).collect());
            }
            _ => self.net.set_stale_dns(BTreeMap::new()),
        }
        self.check_changes();
    }

    fn check_changes(&self) {
        self.deployment.lock().oracle.check_changes(&self.ledger.configurations());
        for (slot, id) in (0..self.machines.len()).filter_map(|slot| Some((slot, self.pending_id(slot)?))) {
            self.net.visit(|_, server| {
                if server.store().membership().get(id).is_some_and(|member| member.peer_urls != [peer_url(slot)]) {
                    self.deployment.lock().oracle.fail(format!("member {slot} was added with another member's URL"));
                }
            });
        }
    }

    /// As in a StatefulSet, new members start with the new size. Surplus members may stop before any member sees it.
    fn scale(&mut self) {
        let size = pick(&mut self.rng, &SIZES).min(self.machines.len());
        if size < self.size && !self.deployment.lock().oracle.lost.is_empty() && !self.knows_cluster(0..size) {
            return;
        }
        let previous = std::mem::replace(&mut self.size, size);
        self.machines[0].lock().trace.log(|| format!("scale from {previous} to {size}"));
        let mut state = self.deployment.lock();
        state.oracle.smallest_size = state.oracle.smallest_size.min(size);
        if size < previous {
            self.shrink_target = self.shrink_target.min(size);
        } else {
            state.sizes[previous..size].fill(size);
        }
        if previous < size || chance(&mut self.rng, 500) {
            self.set_replicas(size);
        }
    }

    fn set_replicas(&self, replicas: usize) {
        for (slot, commands) in self.commands.iter().enumerate() {
            let _ = commands.send(OperatorAction::SetRunning(slot < replicas));
        }
    }

    /// The ID that the slot has drawn and not used yet, if any.
    fn pending_id(&self, slot: usize) -> Option<MemberId> {
        let directory = Path::new(DATA_DIR).join("member");
        let files = self.machines[slot].lock().image.files_in(&directory, |path| path.ends_with("pending-id"));
        files.values().find_map(|text| u64::from_str_radix(str::from_utf8(text).ok()?.trim(), 16).ok()).map(MemberId)
    }

    /// Every ID that the slot has had.
    fn volume_ids(&self, slot: usize) -> Vec<MemberId> {
        let started = &self.deployment.lock().oracle.started;
        started
            .iter()
            .filter(|(_, (other, _))| *other == slot)
            .map(|(id, _)| *id)
            .chain(self.pending_id(slot))
            .collect()
    }

    /// Whether any of these volumes has a trace of the cluster. If none within the desired size has, and the rest are
    /// unreachable, the members cannot distinguish that from a first start.
    fn knows_cluster(&self, mut slots: impl Iterator<Item = usize>) -> bool {
        let traces = ["member/wal", "member/cluster-seen", "member.removed"].map(|name| Path::new(DATA_DIR).join(name));
        slots.any(|slot| traces.iter().any(|path| self.machines[slot].lock().image.node(path).is_ok()))
    }

    /// Whether every configuration that a member may still use keeps a quorum of volumes without this one.
    fn tolerates_loss(&self, slot: usize) -> bool {
        let (ids, history, state) = (self.volume_ids(slot), self.ledger.configurations(), self.deployment.lock());
        let Some((index, current)) = history.last().filter(|_| self.ledger.leader().is_some()) else {
            return state.oracle.lost.is_empty() && 3 <= state.oracle.smallest_size && self.shrink_target == usize::MAX;
        };
        let size = state.sizes.iter().copied().fold(self.size, usize::min);
        if !self.knows_cluster((0..size).filter(|other| *other != slot)) {
            return false;
        }
        let lost: BTreeSet<_> = state.oracle.lost.union(&state.oracle.abandoned).copied().chain(ids).collect();
        let has_applied =
            |id: &MemberId| self.ledger.slot_of(*id).is_some_and(|slot| index.0 <= applied_index(&self.machines[slot]));
        let in_use = if current.voters.difference(&lost).all(has_applied) { 1 } else { 2 };
        history.iter().rev().take(in_use).all(|(_, configuration)| {
            let is_gone = |id: &&MemberId| lost.contains(id) || self.ledger.is_removed(**id) || self.has_lost_wal(**id);
            // A promotion may be in flight.
            let learners = configuration.learners.iter().filter(is_gone).count();
            let gone = configuration.voters.iter().filter(is_gone).count() + learners;
            2 * gone < (configuration.voters.len() + learners).min(self.shrink_target)
        })
    }

    /// Such a member counts toward no quorum, and its repair needs one.
    fn has_lost_wal(&self, id: MemberId) -> bool {
        self.ledger.slot_of(id).is_some_and(|slot| {
            let machine = self.machines[slot].lock();
            machine.image.corruption.is_some() || machine.is_replacing_wal()
        })
    }

    fn lose_volume_if_tolerated(&self, slot: usize) {
        if !self.tolerates_loss(slot) || is_needed_for_repair(&self.machines, slot) {
            self.machines[slot].lock().trace.log(|| "volume loss skipped".to_owned());
            return;
        }
        self.lose_volume(slot);
        let oracle = &mut self.deployment.lock().oracle;
        if self.ledger.leader().is_none() && oracle.started.keys().all(|id| oracle.lost.contains(id)) {
            // The cluster never had a leader, and its only volume is gone. The next one to start is the first.
            oracle.cluster = None;
            self.ledger.reset();
        }
    }

    fn lose_volume(&self, slot: usize) {
        self.check_changes();
        let ids = self.volume_ids(slot);
        self.deployment.lock().oracle.lost.extend(ids);
        self.machines[slot].crash(Crash::PowerCut);
        self.machines[slot].replace();
    }

    /// Runs all members, since quorum may need surplus ones, until the membership matches the desired size.
    async fn heal(&self) {
        self.net.set_stale_dns(BTreeMap::new());
        self.deployment.lock().sizes.fill(self.size);
        self.deployment.lock().fault_per_mille = 0;
        self.set_replicas(self.machines.len());
        let mut stable_ticks = 0;
        while stable_ticks < STABLE_TICKS {
            sleep(TICK).await;
            stable_ticks = if self.has_desired_members() { stable_ticks + 1 } else { 0 };
        }
        self.check_changes();
        self.set_replicas(self.size);
    }

    fn has_desired_members(&self) -> bool {
        let Some((_, configuration)) = self.ledger.configurations().pop() else { return false };
        configuration.learners.is_empty()
            && configuration.voters == (0..self.size).map(|slot| self.net.id_at(slot)).collect()
            && (0..self.machines.len()).all(|slot| self.net.server_at(slot).is_some() == (slot < self.size))
    }
}

impl Cluster {
    pub(super) fn deployment(&self) -> Option<&Deployment> {
        self.worlds[0].shared.node_config.as_ref()?.deployment.as_ref()
    }

    /// Restarts a stopped `auto` cluster of which only one volume, or only the backup, is left. The survivor is
    /// unreachable at first. No second cluster may start.
    pub(super) async fn lose_quorum(&mut self, options: &Options) -> Result<(), Violation> {
        let Some(mut orchestrator) = Orchestrator::new(self, options) else { return Ok(()) };
        let survivor = orchestrator.draw_slot();
        let slots = 0..self.worlds.len();
        orchestrator.deployment.lock().has_backup = !self.worlds[survivor].should_run();
        orchestrator.deployment.lock().fault_per_mille = 100;
        slots.clone().filter(|slot| *slot != survivor).for_each(|slot| orchestrator.lose_volume(slot));
        self.net.partition(&slots.map(|slot| (slot, survivor)).collect::<Vec<_>>());
        self.run_for(DISASTER_TIME).await?;
        self.net.heal_partition();
        self.run_for(DISASTER_TIME).await?;
        for world in &mut self.worlds {
            world.crash(Crash::Kill).await;
        }
        Ok(())
    }
}
