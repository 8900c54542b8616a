//! Executes a member's effects in the model, and checks invariants as it does.

use std::sync::Arc;

use detcd_core::ids::MemberId;
use detcd_core::raft::{Cause, Effect, Entry, EntryKind, Input, LogPosition, Message, Snapshot, Sync, Timer};

use super::invariants::{Invariant, change_of, check_log_matching};
use super::world::{ApplyMode, Member, Packet, World, id_of, index_of};

/// A task for the state machine.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(super) enum Task {
    Apply(Vec<Entry>),
    Install(Snapshot),
}

impl World {
    pub(super) fn execute_effects(&mut self, at: usize, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Append(write) => {
                    let needs_no_sync = write.sync == Sync::NotNeeded;
                    let disk = &mut Arc::make_mut(&mut self.members[at]).disk;
                    disk.write(write);
                    if needs_no_sync && disk.unsynced() == 1 {
                        disk.sync(1);
                        self.step(at, Input::Persisted { writes: 1 });
                    }
                }
                Effect::Send { to, message } => {
                    self.check_message(at, to, &message);
                    self.network.insert(Arc::new(Packet { from: id_of(at), to, message }));
                }
                Effect::Apply { entries } => self.submit_task(at, Task::Apply(entries)),
                Effect::Install { snapshot } => self.submit_task(at, Task::Install(snapshot)),
                Effect::MakeSnapshot { to } => {
                    let raft = &self.members[at].raft;
                    let position = LogPosition::new(raft.applied(), raft.log().term_at(raft.applied()).unwrap());
                    let snapshot = Some(Snapshot { mark: position, configuration: raft.configuration().clone() });
                    self.step(at, Input::SnapshotMade { to, snapshot });
                }
                Effect::ReadReady { ticket, index } => {
                    if index.0 < ticket.0 {
                        self.violated = Some(Invariant::FreshReads);
                    }
                }
                Effect::Arm { timer: Timer::LeaderAlive, .. } if !self.members[at].raft.is_leader() => {
                    self.step(at, Input::Expired(Timer::LeaderAlive));
                }
                Effect::Arm { .. } | Effect::Refused { .. } | Effect::LeaderChanged { .. } | Effect::Ignored { .. } => {
                }
            }
        }
    }

    fn submit_task(&mut self, at: usize, task: Task) {
        match self.apply_mode {
            ApplyMode::Immediate => self.run_task(at, task),
            ApplyMode::Deferred => Arc::make_mut(&mut self.members[at]).task = Some(task),
        }
    }

    pub(super) fn run_task(&mut self, at: usize, task: Task) {
        let Member { raft, disk, .. } = &*self.members[at];
        let upto = match task {
            Task::Apply(entries) => {
                let next = raft.applied().next();
                let in_order = entries.first().is_some_and(|entry| entry.index == next);
                let is_on_quorum = |entry: &Entry| {
                    let voters = &raft.configuration().voters;
                    voters.len() < 2 * voters.iter().filter(|id| self.members[index_of(**id)].disk.has(entry)).count()
                };
                let may_be_unsynced =
                    |entry: &Entry| self.applies_before_sync && entry.kind == EntryKind::Normal && is_on_quorum(entry);
                if !in_order || !entries.iter().all(|entry| disk.has(entry) || may_be_unsynced(entry)) {
                    self.violated = Some(Invariant::AppliedIsDurable);
                }
                for entry in entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange) {
                    let change = change_of(entry);
                    self.step(at, Input::ConfigurationChanged { index: entry.index, change });
                }
                entries.last().expect("a batch is not empty").index
            }
            Task::Install(snapshot) => {
                if disk.last() < snapshot.mark.index {
                    self.violated = Some(Invariant::AppliedIsDurable);
                }
                if !self.history.is_committed(snapshot.mark) {
                    self.violated = Some(Invariant::StateMachineSafety);
                }
                self.seen.installed = true;
                snapshot.mark.index
            }
        };
        self.step(at, Input::Applied { upto });
        let raft = &self.members[at].raft;
        let settled = raft.applied() == upto && raft.log().base().index <= upto;
        if settled && *raft.configuration() != self.history.configuration(upto) {
            self.violated.get_or_insert(Invariant::SameConfiguration);
        }
    }

    /// Checks the conditions that must hold when certain messages are sent.
    fn check_message(&mut self, at: usize, to: MemberId, message: &Message) {
        let raft = &self.members[at].raft;
        match message {
            Message::AppendAccepted { index, .. } if self.members[at].disk.last() < *index => {
                self.violated.get_or_insert(Invariant::AcknowledgedIsDurable);
            }
            // A leader that is stepping down does not wait for its transferee to catch up.
            Message::TimeoutNow { .. }
                if raft.is_leader() && self.members[index_of(to)].disk.last() < raft.last().index =>
            {
                self.violated.get_or_insert(Invariant::TransfereeIsUpToDate);
            }
            Message::VoteRequest { cause: Cause::Transfer, .. } => self.seen.transferred = true,
            _ => {}
        }
    }

    pub(super) fn check_invariants(&mut self, at: usize) {
        let history = Arc::make_mut(&mut self.history);
        let members = self.members.iter().map(|member| &**member);
        let result =
            history.observe(&self.members[at].raft, members.clone()).and_then(|()| check_log_matching(members));
        if let Err(invariant) = result {
            self.violated.get_or_insert(invariant);
        }
    }
}
