//! Membership changes (Raft thesis, chapter 4). As in etcd, a change takes effect when it is applied.
//!
//! Two leaders in one term would need disjoint quorums, so their configurations would have to be two changes apart. Two
//! rules prevent this:
//! - A leader appends a change only when all earlier ones are applied (`forward`). The append therefore carries a
//!   commit index that covers the previous change, and a member with a change in its log knows that all earlier ones
//!   are committed ([`restored`](super::restored) preserves this across a crash).
//! - A member does not campaign until it has applied all changes that it knows to be committed.
//!
//! A candidate that can win is therefore at most one change behind.

use alloc::vec::Vec;

use super::Raft;
use super::config::{Delay, Ticks};
use super::configuration::Change;
use super::effect::{Effect, Effects, Ignored};
use super::input::Timer;
use super::message::Cause;
use super::progress::Progress;
use super::replicate::SendWhen;
use super::role::{LeaderLease, Role};
use crate::ids::{Index, MemberId};
use crate::mutants::mutated;

impl Raft {
    /// The state machine has applied the change at `index`.
    pub(super) fn on_configuration_changed(&mut self, index: Index, change: Option<Change>, effects: &mut Effects) {
        assert!(self.applied < index);
        assert!(index <= self.applying);
        if self.is_installing() {
            // The change belongs to the batch that was in progress when a snapshot arrived. The snapshot's
            // configuration already includes it.
            return;
        }
        if !change.is_some_and(|change| self.configuration.take(change)) {
            return;
        }
        let mut is_campaigning = matches!(self.role, Role::PreCandidate(_) | Role::Candidate(_));
        if mutated!(self.config, CampaignBeforeChange) {
            is_campaigning = false;
        }
        assert!(!is_campaigning, "a candidate has applied all changes");
        if !matches!(self.role, Role::Leader(_)) {
            return self.on_leader_removed(change, effects);
        }
        if !self.is_voter() {
            // It could keep leading until it is stopped, as etcd does, but the followers' election timeouts would only
            // start then.
            return self.on_self_removed(effects);
        }
        self.sync_progress(effects);
    }

    /// A removed leader gets half of the minimum election timeout to transfer leadership, even if it keeps sending
    /// heartbeats. An etcd leader never transfers in this case.
    fn on_leader_removed(&mut self, change: Option<Change>, effects: &mut Effects) {
        if let Role::Follower(follower) = &mut self.role
            && follower.leader.is_some_and(|leader| change == Some(Change::Remove(leader)))
        {
            (follower.leader_leaves, follower.lease) = (true, LeaderLease::Over);
            let Ticks(min_timeout) = self.config.election.min;
            effects.push(Effect::Arm { timer: Timer::Election, within: Delay::between(min_timeout / 2, min_timeout) });
        }
    }

    /// Syncs the leader's progress map with the configuration. A smaller quorum may commit more entries or confirm more
    /// reads.
    pub(super) fn sync_progress(&mut self, effects: &mut Effects) {
        let last = self.log.last().index;
        let others: Vec<MemberId> = self.peers().collect();
        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader tracks progress") };
        let was_alone = leader.members.is_empty();
        leader.members.retain(|member, _| others.contains(member));
        // Abort the transfer if the transferee is no longer a voter.
        leader.transfer = leader.transfer.filter(|transfer| self.configuration.voters.contains(&transfer.to));
        for member in others {
            leader.members.entry(member).or_insert_with(|| Progress::joined(last));
        }
        if was_alone && !leader.members.is_empty() {
            self.arm_leader(effects);
        }
        if !self.advance_commit(effects) {
            self.broadcast_append(SendWhen::NewEntries, effects);
        }
        self.release_reads(effects);
    }

    /// The reason why this member must not campaign now, if any.
    pub(super) fn campaign_blocker(&self) -> Option<Ignored> {
        if !self.is_voter() {
            return Some(Ignored::NotVoter);
        }
        if self.is_installing() {
            return Some(Ignored::Installing);
        }
        if mutated!(self.config, CampaignBeforeChange) {
            return None;
        }
        self.log.has_change(self.applied, self.hard_state.commit).then_some(Ignored::ChangePending)
    }

    /// Defers a campaign until the pending membership changes are applied.
    pub(super) const fn defer_campaign(&mut self, cause: Cause) {
        if let Role::Follower(follower) = &mut self.role {
            follower.due = Some(cause);
        }
    }

    /// Starts the deferred campaign if nothing blocks it any more.
    pub(super) fn resume_campaign(&mut self, effects: &mut Effects) {
        if let Role::Follower(follower) = &mut self.role
            && let Some(cause) = follower.due
            && self.campaign_blocker().is_none()
        {
            self.start_election(cause, effects);
        }
    }
}
