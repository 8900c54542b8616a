//! The host of one simulated member. Only its disk survives a crash.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::ToString;
use core::mem;

use bytes::Bytes;

use super::network::{Network, Packet};
use super::reference::Reference;
use super::{Coverage, Rng, STEPS_PER_TICK, StateMachine, Violation};
use crate::ids::{MemberId, Ticket};
use crate::raft::{Config, Effect, Effects, Input, Message, Raft, Received, Restored, Timer, Write};

/// Everything outside the members.
pub(super) struct Environment<M: StateMachine> {
    /// In steps.
    pub(super) now: u64,
    pub(super) rng: Rng,
    pub(super) network: Network,
    pub(super) reference: Reference<M>,
    pub(super) coverage: Coverage,
}

#[derive(Clone)]
pub(super) struct Disk {
    pub(super) restored: Restored,
    /// The state machine at the start of the log.
    pub(super) snapshot_data: Bytes,
}

pub(super) struct Member<M> {
    pub(super) raft: Raft,
    state: M,
    disk: Disk,
    effects: Effects,
    deadlines: BTreeMap<Timer, u64>,
    unsynced: VecDeque<Write>,
    /// The data for the snapshots in `unsynced`, in the same order.
    incoming_snapshots: VecDeque<Bytes>,
    outgoing_snapshots: BTreeMap<MemberId, Bytes>,
}

impl<M: StateMachine> Member<M> {
    pub(super) fn boot(id: MemberId, disk: Disk, environment: &mut Environment<M>) -> Result<Self, Violation> {
        let mut member = Self {
            raft: Raft::restore(Config::new(id), disk.restored.clone()).map_err(raft_bug)?,
            state: environment.reference.restore(id, disk.restored.applied, &disk.snapshot_data)?,
            disk,
            effects: Effects::new(),
            deadlines: BTreeMap::new(),
            unsynced: VecDeque::new(),
            incoming_snapshots: VecDeque::new(),
            outgoing_snapshots: BTreeMap::new(),
        };
        member.raft.start(&mut member.effects);
        member.execute_all(environment)?;
        Ok(member)
    }

    pub(super) fn crash(mut self, environment: &mut Environment<M>) -> Result<Disk, Violation> {
        self.persist_some(&mut environment.rng)?;
        environment.coverage.crashes += 1;
        environment.coverage.writes_lost += self.unsynced.len() as u64;
        Ok(self.disk)
    }

    pub(super) fn propose(&mut self, command: Bytes, environment: &mut Environment<M>) -> Result<(), Violation> {
        self.raft.propose([(Ticket(environment.now), command)], &mut self.effects);
        self.execute_all(environment)
    }

    pub(super) fn receive(&mut self, packet: Packet, environment: &mut Environment<M>) -> Result<(), Violation> {
        let received = self.raft.receive(packet.from, packet.message, &mut self.effects).map_err(raft_bug)?;
        if received == Received::SnapshotAccepted {
            self.incoming_snapshots.extend(packet.snapshot_data);
        }
        self.execute_all(environment)
    }

    /// Completes some writes, and fires the timers that are due.
    pub(super) fn poll(&mut self, environment: &mut Environment<M>) -> Result<(), Violation> {
        let writes = self.persist_some(&mut environment.rng)?;
        if 0 < writes {
            self.step(Input::Persisted { writes });
            self.execute_all(environment)?;
        }
        for timer in Timer::ALL {
            if self.deadlines.get(&timer).is_some_and(|&deadline| deadline <= environment.now) {
                self.deadlines.remove(&timer);
                self.step(Input::Expired(timer));
                self.execute_all(environment)?;
            }
        }
        Ok(())
    }

    pub(super) fn compact_after(&mut self, entries: u64) {
        let upto = self.raft.applied();
        if entries <= upto.distance_from(self.disk.restored.applied)
            && let Some(snapshot) = self.raft.applied_snapshot()
        {
            self.disk.snapshot_data = self.state.snapshot();
            self.disk.restored.compact(snapshot);
            self.step(Input::Trimmed { upto });
        }
    }

    /// Makes a random prefix of the unsynced writes durable, and returns its length.
    fn persist_some(&mut self, rng: &mut Rng) -> Result<u32, Violation> {
        let count = rng.below(self.unsynced.len() as u64 + 1);
        for write in self.unsynced.drain(..count as usize) {
            if write.snapshot.is_some() {
                self.disk.snapshot_data = self.incoming_snapshots.pop_front().expect("an accepted snapshot has data");
            }
            self.disk.restored.replay(write).map_err(raft_bug)?;
        }
        Ok(count as u32)
    }

    fn step(&mut self, input: Input) {
        self.raft.step(input, &mut self.effects);
    }

    fn execute_all(&mut self, environment: &mut Environment<M>) -> Result<(), Violation> {
        while !self.effects.is_empty() {
            mem::take(&mut self.effects).into_iter().try_for_each(|effect| self.execute(effect, environment))?;
        }
        Ok(())
    }

    fn execute(&mut self, effect: Effect, environment: &mut Environment<M>) -> Result<(), Violation> {
        let Environment { now, rng, network, reference, coverage } = environment;
        let id = self.raft.id();
        match effect {
            Effect::Append(write) => self.unsynced.push_back(write),
            Effect::Send { to, message } => {
                let is_snapshot = matches!(message, Message::Snapshot { .. });
                let snapshot_data = if is_snapshot { self.outgoing_snapshots.remove(&to) } else { None };
                let is_received = network.send(Packet { from: id, to, message, snapshot_data }, *now, rng);
                coverage.messages_lost += u64::from(!is_received);
                if is_snapshot {
                    self.step(Input::SnapshotSent { to, is_received });
                }
            }
            Effect::Arm { timer, within } => {
                let [min, max] = [within.min, within.max].map(|ticks| u64::from(ticks.0) * STEPS_PER_TICK);
                self.deadlines.insert(timer, *now + min + rng.below(max - min + 1));
            }
            Effect::Apply { entries } => {
                for entry in entries {
                    reference.apply(id, &mut self.state, &entry)?;
                    self.step(Input::Applied { upto: entry.index });
                }
            }
            Effect::MakeSnapshot { to } => {
                self.outgoing_snapshots.insert(to, self.state.snapshot());
                self.step(Input::SnapshotMade { to, snapshot: self.raft.applied_snapshot() });
            }
            Effect::Install { snapshot } => {
                self.state = reference.restore(id, snapshot.mark.index, &self.disk.snapshot_data)?;
                coverage.snapshots_installed += 1;
                self.step(Input::Applied { upto: snapshot.mark.index });
            }
            Effect::LeaderChanged { leader, .. } => coverage.elections_won += u64::from(leader == Some(id)),
            Effect::ReadReady { .. } | Effect::Refused { .. } | Effect::Ignored { .. } => {}
        }
        Ok(())
    }
}

fn raft_bug(error: impl ToString) -> Violation {
    Violation::Raft(error.to_string())
}
