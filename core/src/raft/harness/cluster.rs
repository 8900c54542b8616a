//! The phases of a run: a workload under faults, then recovery without them.

use alloc::collections::BTreeMap;
use alloc::format;

use bytes::Bytes;

use super::member::{Disk, Environment, Member};
use super::network::Network;
use super::reference::Reference;
use super::{Coverage, Failure, Report, Rng, STEPS_PER_TICK, Simulation, StateMachine, Violation};
use crate::ids::MemberId;
use crate::raft::Restored;

/// The probability per tick that a crash or partition ends. An average fault outlasts the election timeout.
const HEAL_PERCENT: u8 = 5;
const RECOVERY_TICKS_MAX: u32 = 1000;

pub(super) struct Cluster<'a, M: StateMachine> {
    simulation: &'a Simulation,
    environment: Environment<M>,
    running: BTreeMap<MemberId, Member<M>>,
    stopped: BTreeMap<MemberId, Disk>,
}

impl<'a, M: StateMachine> Cluster<'a, M> {
    pub(super) fn new(simulation: &'a Simulation, initial: M) -> Self {
        let disk = Disk { restored: Restored::bootstrap(ids(simulation)), snapshot_data: initial.snapshot() };
        let environment = Environment {
            now: 0,
            rng: Rng(simulation.seed),
            network: Network::default(),
            reference: Reference::new(disk.restored.applied, initial),
            coverage: Coverage::default(),
        };
        let stopped = ids(simulation).map(|id| (id, disk.clone())).collect();
        Self { simulation, environment, running: BTreeMap::new(), stopped }
    }

    pub(super) fn run(mut self, workload: impl FnMut(&mut Rng) -> Bytes) -> Result<Report<M>, Failure> {
        let result = self.run_workload(workload).and_then(|()| self.recover());
        let Environment { now, reference, coverage, .. } = self.environment;
        result.map_err(|violation| Failure { seed: self.simulation.seed, tick: now / STEPS_PER_TICK, violation })?;
        Ok(reference.into_report(coverage))
    }

    fn run_workload(&mut self, mut workload: impl FnMut(&mut Rng) -> Bytes) -> Result<(), Violation> {
        self.environment.network.fault_percent = self.simulation.message_fault_percent;
        self.heal(100)?;
        for _ in 0..self.simulation.ticks {
            let id = self.random_id();
            let command = workload(&mut self.environment.rng);
            if command.is_empty() {
                return Err(Violation::EmptyCommand);
            }
            if let Some(member) = self.running.get_mut(&id) {
                member.propose(command, &mut self.environment)?;
            }
            self.inject_faults()?;
            self.heal(HEAL_PERCENT)?;
            self.tick()?;
        }
        Ok(())
    }

    fn recover(&mut self) -> Result<(), Violation> {
        self.environment.network.fault_percent = 0;
        self.heal(100)?;
        for _ in 0..RECOVERY_TICKS_MAX {
            self.tick()?;
            let last = self.environment.reference.last();
            let rafts = || self.running.values().map(|member| &member.raft);
            if rafts().any(|raft| raft.is_leader() && raft.last().index == last)
                && rafts().all(|raft| raft.applied() == last)
            {
                return Ok(());
            }
        }
        Err(Violation::Raft(format!("the members did not converge within {RECOVERY_TICKS_MAX} ticks")))
    }

    fn random_id(&mut self) -> MemberId {
        MemberId(1 + self.environment.rng.below(self.simulation.members.into()))
    }

    fn inject_faults(&mut self) -> Result<(), Violation> {
        let id = self.random_id();
        if self.environment.rng.chance(self.simulation.crash_percent)
            && let Some(member) = self.running.remove(&id)
        {
            self.stopped.insert(id, member.crash(&mut self.environment)?);
        }
        if 1 < self.simulation.members && self.environment.rng.chance(self.simulation.partition_percent) {
            self.environment.network.isolated = (0..self.simulation.members / 2).map(|_| self.random_id()).collect();
            self.environment.coverage.partitions += 1;
        }
        Ok(())
    }

    /// Ends the partition, and boots each stopped member, with this probability.
    fn heal(&mut self, percent: u8) -> Result<(), Violation> {
        if self.environment.rng.chance(percent) {
            self.environment.network.isolated.clear();
        }
        for id in ids(self.simulation) {
            if self.environment.rng.chance(percent)
                && let Some(disk) = self.stopped.remove(&id)
            {
                self.running.insert(id, Member::boot(id, disk, &mut self.environment)?);
            }
        }
        Ok(())
    }

    fn tick(&mut self) -> Result<(), Violation> {
        let environment = &mut self.environment;
        for _ in 0..STEPS_PER_TICK {
            environment.now += 1;
            for member in self.running.values_mut() {
                member.poll(environment)?;
                member.compact_after(self.simulation.snapshot_entries);
            }
            for packet in environment.network.take_arrived(environment.now) {
                if let Some(member) = self.running.get_mut(&packet.to) {
                    member.receive(packet, environment)?;
                }
            }
        }
        Ok(())
    }
}

fn ids(simulation: &Simulation) -> impl Iterator<Item = MemberId> {
    (1..=simulation.members.into()).map(MemberId)
}
