//! Advances the commit index and hands committed entries to the state machine.
//!
//! Invariants:
//! - A leader counts replicas only for entries of its own term (Raft paper, section 5.4.2).
//! - A leader's own replica counts only once it is durable.
//! - Entries are applied only when they are committed *and* locally durable, so the store never gets ahead of the Raft
//!   log. `slow_disk` has the exception.
//! - The state machine has at most one batch or snapshot in progress.

use super::effect::{Effect, Effects};
use super::replicate::SendWhen;
use super::role::Role;
use super::{LogPosition, Raft, quorum};
use crate::ids::Index;
use crate::mutants::mutated;

impl Raft {
    /// Handles the completion of the oldest `writes` writes.
    pub(super) fn on_persisted(&mut self, writes: u32, effects: &mut Effects) {
        self.durable.on_persisted(writes, effects);
        if let Role::Leader(leader) = &mut self.role {
            leader.waits_for_disk = false;
        }
        self.count_own_vote(effects);
        self.advance_commit(effects);
    }

    /// On a leader, commits the entries that a quorum has. Returns whether the commit index advanced, in which case it
    /// is broadcast.
    pub(super) fn advance_commit(&mut self, effects: &mut Effects) -> bool {
        let Role::Leader(leader) = &mut self.role else { return false };
        let mut own = self.durable.last();
        if mutated!(self.config, OwnMatchAtAppend) {
            own = self.log.last().index;
        }
        let match_index = |voter| match leader.members.get(&voter) {
            Some(progress) => progress.matched,
            None => own,
        };
        let mut quorum_index = quorum::reached(&self.configuration.voters, match_index);
        if mutated!(self.config, LearnerCounts) {
            quorum_index = quorum::reached(&self.configuration.members().collect(), match_index);
        }
        if mutated!(self.config, CommitByAll) {
            quorum_index = self.configuration.voters.iter().copied().map(match_index).min().unwrap_or_default();
        }
        let commit = self.hard_state.commit;
        if quorum_index <= commit {
            return false;
        }
        let mut is_own_term = self.log.term_at(quorum_index) == Some(self.hard_state.term);
        if mutated!(self.config, CommitOlderTerm) {
            is_own_term = true;
        }
        if !is_own_term {
            return false;
        }
        let bytes = self.log.bytes(commit, quorum_index);
        leader.uncommitted_bytes = leader.uncommitted_bytes.saturating_sub(bytes);
        self.raise_commit(quorum_index);
        self.start_read_round(effects);
        self.send_commit_to_slow_followers(effects);
        if mutated!(self.config, CommitNotBroadcast) {
            return true;
        }
        self.broadcast_append(SendWhen::NewCommit, effects);
        true
    }

    /// Reports that the entry at `position` is committed, which the host has learned outside Raft. A member without a
    /// leader that has this entry commits its log up to it, by the log matching property. Other members do nothing.
    ///
    /// The position must come from a member of this cluster that has applied it. A wrong one breaks Raft's safety.
    pub fn learn_commit(&mut self, position: LogPosition, effects: &mut Effects) {
        let is_new = self.commit() < position.index && self.log.term_at(position.index) == Some(position.term);
        if !is_new || self.leader().is_some() || self.log_lost.is_some() {
            return;
        }
        let term = self.term();
        // The entries may change the configuration, and a candidate must have applied every committed change.
        if !matches!(self.role, Role::Follower(_)) {
            self.become_follower(term, None, effects);
        }
        self.raise_commit(position.index);
        self.finish_step((term, None), effects);
    }

    /// Raises the commit index. It never decreases.
    pub(super) fn raise_commit(&mut self, upto: Index) {
        assert!(upto <= self.log.last().index);
        self.hard_state.commit = self.hard_state.commit.max(upto);
    }

    /// Whether an entry of the current term is committed. Only then is the commit index known to be the cluster's
    /// latest.
    pub(super) fn committed_in_term(&self) -> bool {
        self.log.term_at(self.hard_state.commit) == Some(self.hard_state.term)
    }

    /// The state machine has applied its batch, or a prefix of it.
    pub(super) fn on_applied(&mut self, upto: Index, effects: &mut Effects) {
        assert!(self.applied <= upto);
        assert!(upto <= self.applying);
        assert!(self.applying < self.log.base().index || self.log.base().index <= upto, "a snapshot is applied whole");
        self.applied = upto;
        self.resume_campaign(effects);
    }

    /// Discards entries up to `upto`, but only those that are applied, committed and durable.
    pub(super) fn on_trimmed(&mut self, upto: Index) {
        let upto = upto.min(self.applied).min(self.hard_state.commit).min(self.durable.last());
        if self.log.base().index < upto {
            self.log.trim(upto);
        }
    }

    /// Hands the next batch to the state machine if it is idle.
    pub(super) fn dispatch_apply(&mut self, effects: &mut Effects) {
        let mut durable = self.durable.last();
        if mutated!(self.config, OwnMatchAtAppend) {
            durable = self.log.last().index;
        }
        if self.applied < self.applying || self.dispatch_install(effects) {
            return;
        }
        let ready = self.last_applicable(durable);
        if ready <= self.applying {
            return;
        }
        if self.applying < self.log.resident_base().index {
            // The entries are evicted. `Raft::reload` passes them to the state machine.
            return;
        }
        let limits = &self.config.limits;
        let entries = self.log.slice(self.applying, ready, limits.apply_entries_max as usize, limits.apply_bytes_max);
        self.applying = self.applying.plus(entries.len() as u64);
        effects.push(Effect::Apply { entries });
    }
}
