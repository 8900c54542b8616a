//! Handles proposals and reads: the leader accepts them, and followers forward them to it.
//!
//! A proposal is forwarded once and not tracked. The proposer either sees it come back through the log or times out. It
//! is never retried here, so this path cannot append it twice.

use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;

use super::Raft;
use super::effect::{Effect, Effects, Ignored, Refusal};
use super::entry::EntryKind;
use super::input::Input;
use super::message::{Message, Proposal};
use super::read::ReadOrigin;
use super::replicate::{SendWhen, append_to};
use super::role::Role;
use crate::ids::{Index, MemberId, Term, Ticket};
use crate::mutants::mutated;

impl Raft {
    /// Proposes commands in one step. Each is accepted, forwarded or refused like an [`Input::Proposed`] of kind
    /// `Normal`, but a leader issues one write for all of them, and as few messages as the limits allow.
    pub fn propose(&mut self, commands: impl IntoIterator<Item = (Ticket, Bytes)>, effects: &mut Effects) {
        let kind = EntryKind::Normal;
        if !self.is_leader() {
            for (ticket, payload) in commands {
                self.step(Input::Proposed { ticket, kind, payload, only_in: None }, effects);
            }
            return;
        }
        for (ticket, payload) in commands {
            let proposal = Proposal { kind, payload };
            match self.proposal_refusal(&proposal, None) {
                Some(why) => effects.push(Effect::Refused { ticket, why }),
                None => self.append_as_leader(proposal),
            }
        }
        if let Some((leader, view)) = self.leader_with_view() {
            let last = view.log.last().index;
            for (&to, progress) in &mut leader.members {
                while progress.next <= last && append_to(to, progress, SendWhen::NewEntries, &view, effects) {}
            }
        }
        self.finish_step((self.term(), self.leader()), effects);
    }

    /// Handles a proposal from a local client.
    pub(super) fn on_proposed(
        &mut self,
        ticket: Ticket,
        proposal: Proposal,
        only_in: Option<Term>,
        effects: &mut Effects,
    ) {
        if let Some(reason) = self.proposal_refusal(&proposal, only_in) {
            return effects.push(Effect::Refused { ticket, why: reason });
        }
        match self.leader() {
            Some(leader) if leader == self.config.id => {
                self.append_as_leader(proposal);
                if mutated!(self.config, OwnMatchAtAppend) {
                    self.advance_commit(effects);
                }
                self.broadcast_append(SendWhen::NewEntries, effects);
            }
            // A proposal forwarded now could be lost, whereas a refused client can retry.
            Some(_) if self.is_leader_leaving() => effects.push(Effect::Refused { ticket, why: Refusal::NoLeader }),
            Some(leader) => {
                let proposals = vec![proposal];
                effects.push(Effect::Send { to: leader, message: Message::Propose { proposals } });
            }
            None => effects.push(Effect::Refused { ticket, why: Refusal::NoLeader }),
        }
    }

    fn proposal_refusal(&self, proposal: &Proposal, only_in: Option<Term>) -> Option<Refusal> {
        let is_leader = matches!(self.role, Role::Leader(_));
        if proposal.payload.is_empty() {
            return Some(Refusal::Empty);
        }
        if proposal.kind == EntryKind::ConfChangeV2 {
            return Some(Refusal::JointChange);
        }
        if only_in.is_some_and(|term| !is_leader || term != self.hard_state.term) {
            return Some(Refusal::NotInTerm);
        }
        if self.is_transferring() {
            return Some(Refusal::Transferring);
        }
        if proposal.kind == EntryKind::ConfChange && self.has_pending_change() {
            return Some(Refusal::ChangePending);
        }
        self.is_full().then_some(Refusal::TooMany)
    }

    pub(super) const fn is_transferring(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.transfer.is_some())
    }

    /// Whether this follower's leader was removed and is about to transfer leadership.
    const fn is_leader_leaving(&self) -> bool {
        matches!(&self.role, Role::Follower(follower) if follower.leader_leaves)
    }

    /// Whether this leader may have a membership change in progress. Two concurrent changes could produce disjoint
    /// quorums (Raft thesis, section 4.1).
    fn has_pending_change(&self) -> bool {
        if mutated!(self.config, TwoChangesInFlight) {
            return false;
        }
        matches!(&self.role, Role::Leader(leader) if self.applied < leader.pending_change)
    }

    /// Whether this member leads, and a membership change that was decided on the state at index `applied` would meet
    /// that same configuration if it were appended now. False while another change is in progress.
    ///
    /// Raft keeps any single change safe, but does not check that the cluster can still form a quorum after it. A host
    /// that checks this before it proposes can use this method to find out whether its check still holds.
    #[must_use]
    pub fn is_configuration_current(&self, applied: Index) -> bool {
        // A host that calls this method would otherwise hide the injected bug.
        if mutated!(self.config, TwoChangesInFlight) {
            return self.is_leader();
        }
        matches!(&self.role, Role::Leader(leader) if leader.pending_change <= applied) && !self.has_pending_change()
    }

    /// Whether the limit on uncommitted bytes is reached. Checked before appending, so a single large entry is never
    /// blocked.
    fn is_full(&self) -> bool {
        let limit = self.config.limits.uncommitted_bytes_max;
        matches!(&self.role, Role::Leader(leader) if limit <= leader.uncommitted_bytes)
    }

    /// Handles proposals forwarded by another member.
    pub(super) fn on_propose(&mut self, from: MemberId, proposals: Vec<Proposal>, effects: &mut Effects) {
        match self.leader() {
            Some(leader) if leader == self.config.id => {
                for proposal in proposals {
                    match self.reason_to_ignore_proposal(&proposal) {
                        Some(reason) => self.ignore(Some(from), reason, effects),
                        // Like etcd, append an empty entry in its place, which the proposer may notice.
                        None if proposal.kind == EntryKind::ConfChange && self.has_pending_change() => {
                            self.append_as_leader(Proposal::EMPTY);
                        }
                        None => self.append_as_leader(proposal),
                    }
                }
                self.broadcast_append(SendWhen::NewEntries, effects);
            }
            // Two members that each consider the other the leader must not forward in a loop.
            Some(leader) if leader != from => {
                effects.push(Effect::Send { to: leader, message: Message::Propose { proposals } });
            }
            Some(_) | None => self.ignore(Some(from), Ignored::NoLeader, effects),
        }
    }

    fn reason_to_ignore_proposal(&self, proposal: &Proposal) -> Option<Ignored> {
        if proposal.payload.is_empty() {
            return Some(Ignored::Malformed);
        }
        // A removed leader keeps appending normal proposals: the sender does not know of the removal yet, and would not
        // learn that they were dropped.
        if self.is_transferring() && (self.is_voter() || proposal.kind != EntryKind::Normal) {
            return Some(Ignored::Transferring);
        }
        match proposal.kind {
            EntryKind::ConfChangeV2 => Some(Ignored::JointChange),
            EntryKind::Normal | EntryKind::ConfChange => self.is_full().then_some(Ignored::TooMany),
        }
    }

    /// Forwards a client's ReadIndex request to the leader. The ticket serves as the token, because it is unique per
    /// attempt.
    pub(super) fn forward_read(&mut self, ticket: Ticket, effects: &mut Effects) {
        let origin = self.config.id;
        let limit = self.config.limits.reads_open_max as usize;
        let Role::Follower(follower) = &mut self.role else { unreachable!("only a follower forwards reads") };
        let Some(leader) = follower.leader else {
            return effects.push(Effect::Refused { ticket, why: Refusal::NoLeader });
        };
        if limit <= follower.asked.len()
            && let Some(ticket) = follower.asked.pop_front()
        {
            // The oldest request was most likely lost, and its client has given up.
            effects.push(Effect::Refused { ticket, why: Refusal::TooMany });
        }
        follower.asked.push_back(ticket);
        let token = Bytes::copy_from_slice(&ticket.0.to_be_bytes());
        effects.push(Effect::Send { to: leader, message: Message::ReadIndex { origin, token } });
    }

    /// Handles a ReadIndex request from another member.
    pub(super) fn on_read_index(&mut self, from: MemberId, origin: MemberId, token: Bytes, effects: &mut Effects) {
        match self.leader() {
            Some(leader) if leader == self.config.id => self.enqueue_read(ReadOrigin::Other { origin, token }, effects),
            Some(leader) if leader != from && leader != origin => {
                effects.push(Effect::Send { to: leader, message: Message::ReadIndex { origin, token } });
            }
            Some(_) | None => self.ignore(Some(from), Ignored::NoLeader, effects),
        }
    }

    /// Handles the leader's ReadIndex response.
    pub(super) fn on_read_index_response(
        &mut self,
        from: MemberId,
        index: Index,
        token: &Bytes,
        effects: &mut Effects,
    ) {
        let ticket = <[u8; 8]>::try_from(token.as_ref()).map(u64::from_be_bytes).map(Ticket);
        let pending = match (&mut self.role, ticket) {
            (Role::Follower(follower), Ok(ticket)) => {
                let position = follower.asked.iter().position(|&pending| pending == ticket);
                position.and_then(|position| follower.asked.remove(position))
            }
            _ => None,
        };
        match pending {
            Some(ticket) => effects.push(Effect::ReadReady { ticket, index }),
            None => self.ignore(Some(from), Ignored::UnknownRead, effects),
        }
    }
}
