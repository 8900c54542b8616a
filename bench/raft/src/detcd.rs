//! The host for detcd's Raft. The library keeps the log in memory, so writes are discarded.

use std::hint::black_box;
use std::mem;

use detcd_core::ids::{MemberId, Ticket};
use detcd_core::raft::{Bytes, Config, Effect, Effects, Input, Limits, Raft, Restored, Timer, coalesce};

use crate::Cluster;

pub struct Members {
    rafts: [Raft; 3],
    effects: [Effects; 3],
    executing: Effects,
    applied_bytes: [usize; 3],
}

impl Members {
    fn step(&mut self, member: usize, input: Input) {
        self.rafts[member].step(input, &mut self.effects[member]);
    }

    fn execute(&mut self, member: usize) {
        let mut effects = mem::replace(&mut self.effects[member], mem::take(&mut self.executing));
        let from = self.rafts[member].id();
        let mut writes = 0;
        for effect in effects.drain(..) {
            match black_box(effect) {
                Effect::Append(_) => writes += 1,
                Effect::Send { to, message } => self.step(to.0 as usize - 1, Input::Received { from, message }),
                Effect::Apply { entries } => {
                    self.applied_bytes[member] += entries.iter().map(|entry| entry.payload.len()).sum::<usize>();
                    self.step(member, Input::Applied { upto: entries[entries.len() - 1].index });
                }
                _ => {}
            }
        }
        self.executing = effects;
        if 0 < writes {
            self.step(member, Input::Persisted { writes });
        }
    }
}

impl Cluster for Members {
    fn new() -> Self {
        let ids = [1, 2, 3].map(MemberId);
        let rafts = ids.map(|id| Raft::restore(Config::new(id), Restored::bootstrap(ids)).unwrap());
        let mut members = Self { rafts, effects: Default::default(), executing: Effects::new(), applied_bytes: [0; 3] };
        members.rafts.iter_mut().zip(&mut members.effects).for_each(|(raft, effects)| raft.start(effects));
        members.step(0, Input::Expired(Timer::Election));
        members.settle();
        members
    }

    fn propose_batch(&mut self, payloads: impl Iterator<Item = Bytes>) {
        self.rafts[0].propose(payloads.map(|payload| (Ticket(0), payload)), &mut self.effects[0]);
    }

    fn propose_each(&mut self, payloads: impl Iterator<Item = Bytes>) {
        payloads.for_each(|payload| self.rafts[0].propose([(Ticket(0), payload)], &mut self.effects[0]));
        coalesce(&mut self.effects[0], Limits::DEFAULT.append_bytes_max);
    }

    fn settle(&mut self) {
        while self.effects.iter().any(|effects| !effects.is_empty()) {
            (0..3).for_each(|member| self.execute(member));
        }
    }

    fn trim(&mut self) {
        (0..3).for_each(|member| self.step(member, Input::Trimmed { upto: self.rafts[member].applied() }));
    }

    fn applied_bytes(&self) -> [usize; 3] {
        self.applied_bytes
    }
}
