//! Elections: timeout, pre-vote and vote (Raft paper, section 5.2; thesis, section 9.6).
//!
//! Invariant: a member votes once per term. A vote is sent, and a candidate's own vote is counted, only after it is
//! durable.

use super::Raft;
use super::effect::{Effect, Effects, Ignored};
use super::entry::LogPosition;
use super::message::{Cause, Message};
use super::quorum::{VoteReply, VoteResult};
use super::role::{LeaderLease, Role};
use crate::ids::{MemberId, Term};
use crate::mutants::mutated;

impl Raft {
    /// Handles the election timeout.
    pub(super) fn on_election_expired(&mut self, effects: &mut Effects) {
        if matches!(self.role, Role::Leader(_)) {
            return self.ignore(None, Ignored::IdleTimer, effects);
        }
        if matches!(self.role, Role::Candidate(_)) && self.durable.ballot().term < self.hard_state.term {
            // No vote request has been sent, because this member's own vote is still waiting for a slow disk. A new
            // term would only add another write.
            return self.arm_election(effects);
        }
        if let Some(reason) = self.campaign_blocker() {
            // Keep the election timer running: a pending change may make this member a voter.
            self.arm_election(effects);
            self.defer_campaign(Cause::Timeout);
            return self.ignore(None, reason, effects);
        }
        self.start_election(Cause::Timeout, effects);
    }

    /// Starts an election. A sole voter skips the pre-vote, because it cannot disrupt another member.
    pub(super) fn start_election(&mut self, cause: Cause, effects: &mut Effects) {
        assert!(self.is_voter());
        let needs_pre_vote = self.config.pre_vote && cause == Cause::Timeout && !self.is_sole_voter();
        if needs_pre_vote { self.start_pre_vote(effects) } else { self.campaign(cause, effects) }
    }

    fn start_pre_vote(&mut self, effects: &mut Effects) {
        self.become_pre_candidate(effects);
        let request = Message::PreVoteRequest { term: self.hard_state.term.next(), last: self.log.last() };
        effects.extend(self.other_voters().map(|to| Effect::Send { to, message: request.clone() }));
        self.count_vote(self.config.id, VoteReply::Granted, effects);
    }

    fn campaign(&mut self, cause: Cause, effects: &mut Effects) {
        self.become_candidate(effects);
        let message = Message::VoteRequest { term: self.hard_state.term, last: self.log.last(), cause };
        for to in self.configuration.voters.iter().copied().filter(|&voter| voter != self.config.id) {
            self.durable.promise(to, message.clone());
        }
    }

    /// Counts this member's own vote if it has become durable.
    pub(super) fn count_own_vote(&mut self, effects: &mut Effects) {
        let durable = self.durable.ballot();
        let voted = durable.term == self.hard_state.term && durable.vote == Some(self.config.id);
        if voted && matches!(self.role, Role::Candidate(_)) {
            self.count_vote(self.config.id, VoteReply::Granted, effects);
        }
    }

    /// Handles a vote request for the current term.
    pub(super) fn on_vote_request(&mut self, from: MemberId, last: LogPosition, effects: &mut Effects) {
        let term = self.hard_state.term;
        if !self.may_vote_for(from) || !self.is_up_to_date(last) {
            return effects.push(Effect::Send { to: from, message: Message::VoteRefused { term } });
        }
        self.hard_state.vote = Some(from);
        self.reset_election_timer(effects);
        let message = Message::VoteGranted { term };
        if mutated!(self.config, VoteBeforeDurable) {
            return effects.push(Effect::Send { to: from, message });
        }
        self.durable.promise(from, message);
    }

    /// Handles a pre-vote request for the current or a later term. The response is not binding.
    pub(super) fn on_pre_vote_request(&self, from: MemberId, term: Term, last: LogPosition, effects: &mut Effects) {
        assert!(self.hard_state.term <= term);
        let can_vote = self.hard_state.term < term || self.may_vote_for(from);
        let message = if can_vote && self.is_up_to_date(last) {
            Message::PreVoteGranted { term }
        } else {
            Message::PreVoteRefused { term: self.hard_state.term }
        };
        effects.push(Effect::Send { to: from, message });
    }

    /// Handles a vote response for the current term.
    pub(super) fn on_vote_response(&mut self, from: MemberId, reply: VoteReply, effects: &mut Effects) {
        match self.role {
            Role::Candidate(_) => self.count_vote(from, reply, effects),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Leader(_) => {
                self.ignore(Some(from), Ignored::NotCandidate, effects);
            }
        }
    }

    /// Handles a pre-vote response. A grant carries the next term, and a refusal the current one.
    pub(super) fn on_pre_vote_response(&mut self, from: MemberId, term: Term, reply: VoteReply, effects: &mut Effects) {
        let is_current = reply == VoteReply::Refused || term == self.hard_state.term.next();
        match self.role {
            Role::PreCandidate(_) if is_current => self.count_vote(from, reply, effects),
            Role::PreCandidate(_) | Role::Follower(_) | Role::Candidate(_) | Role::Leader(_) => {
                self.ignore(Some(from), Ignored::NotCandidate, effects);
            }
        }
    }

    fn count_vote(&mut self, voter: MemberId, reply: VoteReply, effects: &mut Effects) {
        let (Role::PreCandidate(votes) | Role::Candidate(votes)) = &mut self.role else {
            unreachable!("only a candidate counts votes")
        };
        if !votes.note(voter, reply) {
            // This member's own vote is rechecked after every write, so that duplicate is not reported.
            if voter != self.config.id {
                self.ignore(Some(voter), Ignored::AnsweredBefore, effects);
            }
            return;
        }
        match votes.verdict(&self.configuration.voters) {
            VoteResult::Open => {}
            VoteResult::Lost => self.become_follower(self.hard_state.term, None, effects),
            VoteResult::Won if matches!(self.role, Role::PreCandidate(_)) => self.campaign(Cause::Timeout, effects),
            VoteResult::Won => self.become_leader(effects),
        }
    }

    fn may_vote_for(&self, candidate: MemberId) -> bool {
        if mutated!(self.config, VoteTwice) && matches!(self.role, Role::Follower(_)) {
            return true;
        }
        match self.hard_state.vote {
            Some(vote) => vote == candidate,
            None => self.leader().is_none(),
        }
    }

    /// Whether the candidate's log is at least as up to date as this member's (paper, section 5.4.1).
    fn is_up_to_date(&self, last: LogPosition) -> bool {
        if mutated!(self.config, VoteWithoutLogCheck) {
            return true;
        }
        self.log.last() <= last
    }

    /// Whether this member considers the leader alive. Always true on the leader itself.
    pub(super) fn in_lease(&self) -> bool {
        match &self.role {
            Role::Leader(_) => true,
            Role::Follower(follower) => follower.lease == LeaderLease::Running,
            Role::PreCandidate(_) | Role::Candidate(_) => false,
        }
    }

    /// On a follower, ends the leader's lease. On a leader, runs the quorum check.
    pub(super) fn on_leader_alive_expired(&mut self, effects: &mut Effects) {
        match &mut self.role {
            Role::Follower(follower) if follower.lease == LeaderLease::Running => follower.lease = LeaderLease::Over,
            Role::Leader(leader) if !leader.members.is_empty() => self.check_quorum(effects),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) | Role::Leader(_) => {
                self.ignore(None, Ignored::IdleTimer, effects);
            }
        }
    }
}
