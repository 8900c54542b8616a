//! Executes Raft's effects.

use detcd_core::raft::{Effect, Limits, Message, Refusal, coalesce};

use super::Driver;
use crate::clock::Instant;
use crate::failpoints::{self, Failpoint};
use crate::fault::Fault;
use crate::handle::ProposeError;
use crate::stats::add;
use crate::store::backend::Backend;

impl<B: Backend> Driver<B> {
    /// Executes Raft's effects in order, until there are none left.
    pub(super) fn execute_effects(&mut self, now: Instant) -> Result<(), Fault> {
        loop {
            self.reused_leases.scan(&self.raft);
            self.queues.log.evict(&mut self.raft);
            self.observer.notify(&self.raft);
            if self.effects.is_empty() {
                return Ok(());
            }
            self.execute_effects_once(now)?;
        }
    }

    fn execute_effects_once(&mut self, now: Instant) -> Result<(), Fault> {
        let mut effects = std::mem::take(&mut self.effects);
        #[cfg(mutants)]
        crate::mutants::reverse_messages(&mut effects);
        coalesce(&mut effects, Limits::DEFAULT.append_bytes_max);
        // The counterpart of a `Ready` in etcd's Raft loop.
        let is_ready =
            failpoints::ENABLED && effects.iter().any(|e| matches!(e, Effect::Append(_) | Effect::Send { .. }));
        if is_ready && self.raft.is_leader() {
            Failpoint::RaftBeforeLeaderSend.hit();
        } else if is_ready {
            Failpoint::RaftBeforeFollowerSend.hit();
        }
        let mut failures = Vec::new();
        for effect in effects.drain(..) {
            match effect {
                Effect::Append(write) => self.durability.push(write),
                Effect::Arm { timer, within } => self.timers.arm(timer, within, now),
                Effect::Apply { entries } => self.applier.push(entries),
                Effect::ReadReady { ticket, index } => {
                    let leader_term = self.raft.is_leader().then(|| self.raft.term());
                    if !self.pending.on_read_index(ticket, index, leader_term, now) {
                        add(&self.handle.counters().slow_reads, 1);
                    }
                }
                Effect::Refused { ticket, why } => self.pending.reject(ticket, to_propose_error(why)),
                Effect::LeaderChanged { term, leader } => {
                    self.timers.on_leader_changed(leader);
                    self.log_leader_change(term, leader);
                }
                Effect::Ignored { from, why } => {
                    tracing::debug!(from = from.map(|id| id.to_string()), ?why, "ignored");
                }
                Effect::MakeSnapshot { to } => failures.extend(self.request_snapshot(to)),
                Effect::Install { snapshot } => {
                    Failpoint::RaftAfterSaveSnap.hit();
                    tracing::info!(index = snapshot.mark.index.0, "applying snapshot");
                    self.durability.install(snapshot.mark);
                }
                Effect::Send { to, message } if matches!(message, Message::Snapshot { .. }) => {
                    failures.extend(self.send_snapshot(to, message));
                }
                Effect::Send { to, message } => {
                    match &message {
                        Message::Heartbeat { .. } => self.check_heartbeat_delay(to, now),
                        Message::VoteRequest { term, cause, .. } => self.log_campaign(*term, *cause),
                        Message::Propose { .. } => self.timers.silent_leader.on_forwarded(to, now - self.timers.epoch),
                        _ => {}
                    }
                    self.timers.idle.on_message(&message);
                    self.network.send(to, message);
                }
            }
        }
        if is_ready {
            Failpoint::RaftBeforeSave.hit();
        }
        self.effects = effects;
        for input in failures {
            self.step(input);
        }
        Ok(())
    }
}

const fn to_propose_error(refusal: Refusal) -> ProposeError {
    match refusal {
        Refusal::LeaderChanged => ProposeError::LeaderChanged,
        Refusal::TooMany => ProposeError::TooManyRequests,
        refusal => ProposeError::Refused(refusal),
    }
}
