//! Derives the faults that are active at one time from a situation, and injects them into the cluster.
//!
//! Invariant: the conditions depend only on the situation and the time, so both twins get the same.

use super::situation::{Disks, Fault, Situation};
use crate::cluster::members::Cluster;
use crate::cluster::partitions::links_where;
use crate::member::operator_commands::OperatorAction;
use crate::scenario::cluster::NetworkFaults;

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Conditions {
    /// By distance from the first leader.
    members: Vec<MemberConditions>,
    disk_bytes_per_second: Option<u64>,
    link_bytes_per_second: Option<u64>,
    round_trip_millis: u64,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct MemberConditions {
    process: Process,
    is_isolated: bool,
    sync_millis: u64,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum Process {
    #[default]
    Running,
    Paused,
    Stopped,
    Killed,
}

impl Conditions {
    pub(super) fn healthy(members: usize) -> Self {
        Self {
            members: vec![MemberConditions::default(); members],
            disk_bytes_per_second: None,
            link_bytes_per_second: None,
            round_trip_millis: 0,
        }
    }

    pub(super) fn at(situation: &Situation, millis: u64) -> Self {
        let mut conditions = Self::healthy(situation.members);
        for spell in situation.spells.iter().filter(|spell| spell.is_active(millis)) {
            conditions.add(spell.fault, millis - spell.start_millis);
        }
        conditions
    }

    fn add(&mut self, fault: Fault, elapsed_millis: u64) {
        match fault {
            Fault::SlowDisks { disks, sync_millis } => {
                let count = self.members.len();
                let is_slow = |index: usize| match disks {
                    Disks::Of { member } => index == member,
                    Disks::All => true,
                    Disks::InTurn { turn_millis } => index == (elapsed_millis / turn_millis) as usize % count,
                };
                for (_, member) in self.members.iter_mut().enumerate().filter(|(index, _)| is_slow(*index)) {
                    member.sync_millis = member.sync_millis.max(sync_millis);
                }
            }
            Fault::DiskBandwidth { bytes_per_second } => self.disk_bytes_per_second = Some(bytes_per_second),
            Fault::Links { round_trip_millis, bytes_per_second } => {
                self.round_trip_millis = round_trip_millis;
                self.link_bytes_per_second = bytes_per_second;
            }
            Fault::Killed { member } => self.members[member].process = Process::Killed,
            Fault::Stopped { member } => self.members[member].process = Process::Stopped,
            Fault::Paused { member } => self.members[member].process = Process::Paused,
            Fault::Isolated { member } => self.members[member].is_isolated = true,
        }
    }

    /// Which members run and can reach their peers.
    pub(super) fn connected(&self) -> Vec<bool> {
        self.members.iter().map(|member| member.process == Process::Running && !member.is_isolated).collect()
    }

    /// The time for one step of Raft: the slowest sync, and a round trip.
    pub(super) fn step_millis(&self) -> u64 {
        self.members.iter().map(|member| member.sync_millis).max().unwrap_or(0) + self.round_trip_millis
    }

    pub(super) const fn limits_bandwidth(&self) -> bool {
        self.disk_bytes_per_second.is_some() || self.link_bytes_per_second.is_some()
    }

    /// Changes the cluster from the `previous` conditions to these. `slots` has the slot of each member.
    pub(super) async fn inject(&self, previous: &Self, cluster: &mut Cluster, slots: &[usize]) {
        for (index, member) in self.members.iter().enumerate() {
            let world = &mut cluster.worlds[slots[index]];
            {
                let faults = &mut world.machine().lock().faults;
                faults.sync_millis = member.sync_millis;
                faults.commit_millis = member.sync_millis;
                faults.write_rate = self.disk_bytes_per_second;
            }
            match (previous.members[index].process, member.process) {
                (before, after) if before == after => {}
                (Process::Running, Process::Paused) => world.pause(),
                (Process::Running, Process::Stopped) => world.execute(OperatorAction::SetRunning(false)).await,
                (Process::Running, Process::Killed) => world.decommission().await,
                (Process::Paused, Process::Running) => world.resume(),
                (_, Process::Running) => world.execute(OperatorAction::SetRunning(true)).await,
                (before, after) => unreachable!("one process has two faults: {before:?} and {after:?}"),
            }
        }
        let is_isolated = |slot| slots.iter().zip(&self.members).any(|(at, member)| *at == slot && member.is_isolated);
        cluster.net.partition(&links_where(slots.len(), |from, to| is_isolated(from) || is_isolated(to)));
        let (delay_min, delay_max) = NetworkFaults::HEALTHY.delay_micros;
        let one_way_micros = self.round_trip_millis * 1_000 / 2;
        cluster.net.set_faults(NetworkFaults {
            delay_micros: (one_way_micros + delay_min, one_way_micros + delay_max),
            bytes_per_second: self.link_bytes_per_second.unwrap_or(0),
            ..NetworkFaults::HEALTHY
        });
    }
}
