//! Checks the term and sender of incoming messages, then dispatches them by type.
//!
//! Invariant: a dispatched message is for the current term, carries no term, or is a pre-vote message for a future
//! term.

use super::Raft;
use super::effect::{Effect, Effects, Ignored, LogLost, Received};
use super::message::{Cause, Message};
use super::quorum::VoteReply;
use super::role::Role;
use crate::ids::{Index, MemberId, Term};

/// No real cluster reaches this term. Rejecting larger ones keeps increments from overflowing.
pub(super) const TERM_MAX: Term = Term(u64::MAX / 2);

impl Raft {
    /// Handles an incoming message.
    pub(super) fn on_received(
        &mut self,
        from: MemberId,
        message: Message,
        effects: &mut Effects,
    ) -> Result<Received, LogLost> {
        if self.admit(from, &message, effects) {
            self.on_message(from, message, effects)
        } else {
            Ok(Received::Handled)
        }
    }

    /// Moves to the message's term if it is newer. Returns whether to process the message.
    fn admit(&mut self, from: MemberId, message: &Message, effects: &mut Effects) -> bool {
        if let Some(reason) = self.reason_to_ignore_sender(from, message) {
            self.ignore(Some(from), reason, effects);
            return false;
        }
        let current_term = self.hard_state.term;
        match message.term() {
            Some(term) if term < current_term => {
                self.on_older_term(from, message, effects);
                return false;
            }
            Some(term) if current_term < term => {
                if self.is_disruptive_vote_request(message) {
                    self.ignore(Some(from), Ignored::LeaderAlive, effects);
                    return false;
                }
                if !matches!(message, Message::PreVoteRequest { .. } | Message::PreVoteGranted { .. }) {
                    let leader = message.is_from_leader().then_some(from);
                    self.become_follower(term, leader, effects);
                }
            }
            Some(_) | None => {}
        }
        true
    }

    fn on_message(&mut self, from: MemberId, message: Message, effects: &mut Effects) -> Result<Received, LogLost> {
        match message {
            Message::Propose { proposals } => self.on_propose(from, proposals, effects),
            Message::Append { previous, entries, commit, .. } => {
                self.on_append(from, previous, entries, commit, effects);
            }
            Message::AppendAccepted { index, .. } => self.on_append_accepted(from, index, effects),
            Message::AppendRejected { index, hint, .. } => self.on_append_rejected(from, index, hint, effects),
            Message::VoteRequest { last, .. } => self.on_vote_request(from, last, effects),
            Message::VoteGranted { .. } => self.on_vote_response(from, VoteReply::Granted, effects),
            Message::VoteRefused { .. } => self.on_vote_response(from, VoteReply::Refused, effects),
            Message::PreVoteRequest { term, last } => self.on_pre_vote_request(from, term, last, effects),
            Message::PreVoteGranted { term } => self.on_pre_vote_response(from, term, VoteReply::Granted, effects),
            Message::PreVoteRefused { term } => self.on_pre_vote_response(from, term, VoteReply::Refused, effects),
            Message::Heartbeat { commit, context, .. } => self.on_heartbeat(from, commit, context, effects)?,
            Message::HeartbeatAnswered { context, .. } => self.on_heartbeat_response(from, &context, effects),
            Message::Snapshot { snapshot, .. } => return Ok(self.on_snapshot(from, snapshot, effects)),
            Message::TransferLeader => self.on_transfer_request(from, effects),
            Message::TimeoutNow { .. } => self.on_timeout_now(from, effects),
            Message::ReadIndex { origin, token } => self.on_read_index(from, origin, token, effects),
            Message::ReadIndexAnswered { index, token, .. } => {
                self.on_read_index_response(from, index, &token, effects);
            }
        }
        Ok(Received::Handled)
    }

    /// Tells a stale leader or pre-candidate the newer term. Other messages from older terms get no response.
    fn on_older_term(&self, from: MemberId, message: &Message, effects: &mut Effects) {
        let term = self.hard_state.term;
        if message.is_from_leader() {
            let message = Message::AppendAccepted { term, index: Index::ZERO };
            effects.push(Effect::Send { to: from, message });
        } else if matches!(message, Message::PreVoteRequest { .. }) {
            effects.push(Effect::Send { to: from, message: Message::PreVoteRefused { term } });
        }
        self.ignore(Some(from), Ignored::OlderTerm, effects);
    }

    fn reason_to_ignore_sender(&self, from: MemberId, message: &Message) -> Option<Ignored> {
        if from == self.config.id {
            return Some(Ignored::FromSelf);
        }
        if from == MemberId(0) || message.term().is_some_and(|term| term == Term(0) || TERM_MAX < term) {
            return Some(Ignored::Malformed);
        }
        if message.is_answer() && !self.configuration.contains(from) {
            return Some(Ignored::Stranger);
        }
        None
    }

    /// During the leader's lease, only the leader's own transferee may disrupt it with a higher term.
    fn is_disruptive_vote_request(&self, message: &Message) -> bool {
        match message {
            Message::VoteRequest { cause, .. } => *cause == Cause::Timeout && self.in_lease(),
            Message::PreVoteRequest { .. } => self.in_lease(),
            _ => false,
        }
    }

    /// Accepts the sender as the leader. Otherwise reports why not and returns `false`.
    pub(super) fn follow(&mut self, from: MemberId, effects: &mut Effects) -> bool {
        match &self.role {
            // A removed leader's messages do not reset the election timer.
            Role::Follower(follower) if follower.leader == Some(from) && follower.leader_leaves => true,
            Role::Follower(follower) if follower.leader == Some(from) => {
                self.reset_election_timer(effects);
                self.renew_lease(effects);
                true
            }
            Role::Follower(follower) if follower.leader.is_none() => self.follow_new(from, effects),
            Role::PreCandidate(_) | Role::Candidate(_) => self.follow_new(from, effects),
            Role::Follower(_) | Role::Leader(_) => {
                self.ignore(Some(from), Ignored::TwoLeaders, effects);
                false
            }
        }
    }

    fn follow_new(&mut self, leader: MemberId, effects: &mut Effects) -> bool {
        self.become_follower(self.hard_state.term, Some(leader), effects);
        true
    }
}
