//! Logs and counts elections, late heartbeats and membership changes.

use detcd_core::ids::{MemberId, Term};
use detcd_core::raft::{Cause, Change};

use super::Driver;
use crate::clock::Instant;
use crate::stats::add;
use crate::store::backend::Backend;

impl<B: Backend> Driver<B> {
    /// Uses etcd's log messages, because scripts wait for them.
    pub(super) fn log_leader_change(&mut self, term: Term, leader: Option<MemberId>) {
        let id = self.raft.id();
        let previous = std::mem::replace(&mut self.transitions.leader, leader);
        if let Some(leader) = leader {
            add(&self.handle.counters().leader_changes, 1);
            if leader == id {
                tracing::info!("{id} became leader at term {term}");
            }
            tracing::info!("raft.node: {id} elected leader {leader} at term {term}");
        } else if let Some(previous) = previous {
            tracing::info!("raft.node: {id} lost leader {previous} at term {term}");
        }
    }

    /// Logs the cause of a campaign once per term, to distinguish a leadership transfer from a failover.
    pub(super) fn log_campaign(&mut self, term: Term, cause: Cause) {
        if std::mem::replace(&mut self.transitions.campaign_term, term) != term {
            let why = match cause {
                Cause::Timeout => "election timeout",
                Cause::Transfer => "leadership transfer",
            };
            tracing::info!(term = term.0, why, "{} is starting a new election at term {term}", self.raft.id());
        }
    }

    /// Warns about a late heartbeat, which may soon cost this member its leadership.
    pub(super) fn check_heartbeat_delay(&mut self, to: MemberId, now: Instant) {
        if let Some(late) = self.timers.late_by(to, now) {
            tracing::warn!(%to, ?late, "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk");
            add(&self.handle.counters().late_heartbeats, 1);
        }
    }
}

/// Uses etcd's log messages, because scripts wait for them.
pub(super) fn log_change(change: Change) {
    match change {
        Change::AddVoter(id) => tracing::info!("added-peer-id" = %id, "added-peer-is-learner" = false, "added member"),
        Change::AddLearner(id) => tracing::info!("added-peer-id" = %id, "added-peer-is-learner" = true, "added member"),
        Change::Remove(id) => tracing::info!("removed-remote-peer-id" = %id, "removed member"),
    }
}
