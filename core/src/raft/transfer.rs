//! Leadership transfer (Raft thesis, section 3.10): the leader brings the transferee up to date, which then campaigns
//! at once.
//!
//! A failed transfer is harmless: it blocks proposals for at most an election timeout. The transferee's campaign is an
//! ordinary election, so safety does not depend on this module.
//!
//! A removed leader keeps leading until a voter has its whole log, tells that voter to campaign, and steps down
//! (thesis, section 4.2.2). The other members therefore need not wait for an election timeout.

use core::cmp::Reverse;

use super::config::Delay;
use super::effect::{Effect, Effects, Ignored};
use super::input::Timer;
use super::message::{Cause, Message};
use super::replicate::{SendWhen, append_to};
use super::role::{Leader, Role};
use super::{Raft, replicate::LeaderView};
use crate::ids::MemberId;
use crate::mutants::mutated;

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Transfer {
    /// The transferee.
    pub to: MemberId,
    /// Whether `TimeoutNow` was sent to the transferee. It is sent only once.
    pub is_told: bool,
}

impl Raft {
    /// Handles a request from an operator, or from `to` itself, to transfer leadership to `to`.
    pub(super) fn on_transfer_asked(&mut self, to: MemberId, effects: &mut Effects) {
        if let Some(why) = self.ignore_transfer(to) {
            return self.ignore(Some(to), why, effects);
        }
        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader makes room") };
        leader.transfer = Some(Transfer { to, is_told: false });
        effects.push(Effect::Arm { timer: Timer::Transfer, within: Delay::exactly(self.config.election.min) });
        self.go_on_with_transfer(to, effects);
        let Some((leader, view)) = self.leading() else { return };
        if let Some(progress) = leader.members.get_mut(&to)
            && progress.matched < view.log.last().index
        {
            append_to(to, progress, SendWhen::Always, &view, effects);
        }
    }

    fn ignore_transfer(&mut self, to: MemberId) -> Option<Ignored> {
        let (own, voters) = (self.config.id, &self.configuration.voters);
        let Role::Leader(leader) = &mut self.role else { return Some(Ignored::NotLeader) };
        if !voters.contains(&to) {
            return Some(Ignored::NotVoter);
        }
        if to == own {
            // A request to transfer to the current leader cancels any transfer in progress.
            leader.transfer = None;
            return Some(Ignored::LeadsAlready);
        }
        leader.transfer.is_some_and(|transfer| transfer.to == to).then_some(Ignored::Transferring)
    }

    /// Tells the transferee to campaign once it has the whole log, because only then can it win.
    pub(super) fn go_on_with_transfer(&mut self, member: MemberId, effects: &mut Effects) {
        let hasty = mutated!(self.config, TransferWhileBehind);
        // A removed leader transfers to whichever voter is ready first.
        let is_leaving = !self.votes();
        let may_lead = is_leaving && self.configuration.voters.contains(&member);
        let Some((Leader { members, transfer, .. }, LeaderView { log, term, .. })) = self.leading() else { return };
        let is_heir = |transfer: &&mut Transfer| (transfer.to == member || may_lead) && !transfer.is_told;
        if let Some(transfer) = transfer.as_mut().filter(is_heir)
            && let Some(progress) = members.get(&member)
            && (progress.matched == log.last().index || hasty)
        {
            *transfer = Transfer { to: member, is_told: true };
            effects.push(Effect::Send { to: member, message: Message::TimeoutNow { term } });
            if is_leaving {
                self.become_follower(term, None, effects);
            }
        }
    }

    /// Handles this leader's own removal. It appends nothing new, and leads until a transferee is ready.
    pub(super) fn leave(&mut self, effects: &mut Effects) {
        let Some(to) = self.transferee() else { return self.become_follower(self.hard_state.term, None, effects) };
        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader leaves") };
        leader.transfer = Some(Transfer { to, is_told: false });
        effects.push(Effect::Arm { timer: Timer::Transfer, within: Delay::exactly(self.config.election.min) });
        self.lead_members(effects);
        self.go_on_with_transfer(to, effects);
    }

    /// Handles the transfer timeout.
    pub(super) fn on_transfer_expired(&mut self, effects: &mut Effects) {
        if !self.votes() && matches!(self.role, Role::Leader(_)) {
            return self.retire(effects);
        }
        let given_up = match &mut self.role {
            Role::Leader(leader) => leader.transfer.take(),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => None,
        };
        match given_up {
            Some(transfer) => self.ignore(Some(transfer.to), Ignored::TransferTooSlow, effects),
            None => self.ignore(None, Ignored::IdleTimer, effects),
        }
    }

    /// Handles `TimeoutNow`. It may be the last message of a removed leader, so the sender is checked against the
    /// leader that this member followed in this term. If no leader is known, only a current member may trigger an
    /// election.
    pub(super) fn on_timeout_now(&mut self, from: MemberId, effects: &mut Effects) {
        let Role::Follower(follower) = &self.role else {
            return self.ignore(Some(from), Ignored::NotFollower, effects);
        };
        match follower.leader {
            Some(leader) if leader != from => return self.ignore(Some(from), Ignored::TwoLeaders, effects),
            None if !self.configuration.contains(from) => return self.ignore(Some(from), Ignored::Stranger, effects),
            Some(_) | None => {}
        }
        if let Some(why) = self.ignore_campaign() {
            if why != Ignored::NotVoter {
                self.put_off_campaign(Cause::Transfer);
            }
            return self.ignore(Some(from), why, effects);
        }
        self.stand(Cause::Transfer, effects);
    }

    /// Steps down, and tells the most up-to-date voter to campaign so that the cluster need not wait for an election
    /// timeout.
    pub(super) fn retire(&mut self, effects: &mut Effects) {
        let term = self.hard_state.term;
        if let Some(to) = self.transferee() {
            effects.push(Effect::Send { to, message: Message::TimeoutNow { term } });
        }
        self.become_follower(term, None, effects);
    }

    /// The other voter with the most up-to-date log.
    fn transferee(&self) -> Option<MemberId> {
        let Role::Leader(leader) = &self.role else { unreachable!("only a leader has heirs") };
        let known = leader.members.iter().filter(|(member, _)| self.configuration.voters.contains(member));
        let transferee = known.max_by_key(|(member, progress)| (progress.matched, progress.heard, Reverse(**member)));
        transferee.map(|(&member, _)| member)
    }
}
