//! Raft roles, their state, and all transitions between them.
//!
//! Invariant: a role's state does not outlive the role. Requests that were pending in the old role are refused when it
//! ends.

use alloc::collections::{BTreeMap, VecDeque};

use super::config::Delay;
use super::effect::{Effect, Effects, Refusal};
use super::input::Timer;
use super::message::{Cause, Proposal};
use super::progress::Progress;
use super::quorum::Votes;
use super::read::PendingReads;
use super::transfer::Transfer;
use super::{Raft, SendWhen};
use crate::ids::{Index, MemberId, Term, Ticket};

/// A member's Raft role.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower(Follower),
    /// Runs a pre-vote without incrementing its term.
    PreCandidate(Votes),
    /// Requests votes. Its own vote counts once it is durable.
    Candidate(Votes),
    Leader(Leader),
}

/// The state of a follower.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Follower {
    /// The leader, once it has been heard from in this term.
    pub leader: Option<MemberId>,
    /// Whether that leader has since been removed. It keeps leading until it has a transferee.
    pub leader_leaves: bool,
    /// Whether the leader is considered alive.
    pub lease: LeaderLease,
    /// A campaign that is deferred until membership changes are applied.
    pub due: Option<Cause>,
    /// ReadIndex requests forwarded to the leader, oldest first.
    pub asked: VecDeque<Ticket>,
}

impl Follower {
    /// The ReadIndex requests that were forwarded to the leader, oldest first.
    #[must_use]
    pub const fn forwarded_reads(&self) -> &VecDeque<Ticket> {
        &self.asked
    }
}

/// Whether the leader was heard from within the minimum election timeout.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub enum LeaderLease {
    /// The lease has expired, so vote requests are processed.
    #[default]
    Over,
    /// The lease is active, so vote requests are ignored.
    Running,
}

/// The state of a leader.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Leader {
    /// The progress of every other member.
    pub members: BTreeMap<MemberId, Progress>,
    /// Pending ReadIndex requests.
    #[doc(hidden)]
    pub reads: PendingReads,
    /// The last index that may hold an unapplied membership change. No other change is appended until it is applied.
    pub pending_change: Index,
    /// The leadership transfer in progress.
    pub transfer: Option<Transfer>,
    /// Writes were in flight at the last quorum check, and none has completed since.
    pub waits_for_disk: bool,
    /// Bytes appended in this leadership and not yet committed.
    pub uncommitted_bytes: u64,
}

impl Role {
    /// The role's display name.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Follower(_) => "follower",
            Self::PreCandidate(_) => "pre-candidate",
            Self::Candidate(_) => "candidate",
            Self::Leader(_) => "leader",
        }
    }
}

impl Raft {
    /// Becomes a follower in `term`, of `leader` if it is known. A running election timer is reset only when a leader
    /// is heard from or a vote is granted (paper, section 5.2), so a member with a stale log that campaigns repeatedly
    /// does not delay other candidates.
    pub(super) fn become_follower(&mut self, term: Term, leader: Option<MemberId>, effects: &mut Effects) {
        assert!(self.hard_state.term <= term);
        if self.hard_state.term < term {
            self.hard_state.term = term;
            self.hard_state.vote = None;
        }
        let resets_timer = leader.is_some() || matches!(self.role, Role::Leader(_));
        self.set_role(Role::Follower(Follower { leader, ..Follower::default() }), effects);
        if resets_timer {
            self.arm_election(effects);
        }
        if leader.is_some() {
            self.renew_lease(effects);
        }
    }

    pub(super) fn become_pre_candidate(&mut self, effects: &mut Effects) {
        self.set_role(Role::PreCandidate(Votes::default()), effects);
        self.arm_election(effects);
    }

    /// Increments the term and votes for itself.
    pub(super) fn become_candidate(&mut self, effects: &mut Effects) {
        self.hard_state.term = self.hard_state.term.next();
        self.hard_state.vote = Some(self.config.id);
        self.set_role(Role::Candidate(Votes::default()), effects);
        self.arm_election(effects);
    }

    /// Becomes the leader. A no-op entry is appended at once, because only entries of the current term can be committed
    /// by counting replicas (paper, section 5.4.2).
    pub(super) fn become_leader(&mut self, effects: &mut Effects) {
        assert!(matches!(self.role, Role::Candidate(_)));
        assert_eq!(self.hard_state.vote, Some(self.config.id));
        let last = self.log.last().index;
        let members: BTreeMap<_, _> = self.peers().map(|member| (member, Progress::new(last.next()))).collect();
        let is_alone = members.is_empty();
        // Any unapplied entry may be a membership change.
        self.set_role(Role::Leader(Leader { members, pending_change: last, ..Leader::default() }), effects);
        if !is_alone {
            self.arm_leader(effects);
        }
        self.append_as_leader(Proposal::EMPTY);
        self.broadcast_append(SendWhen::NewEntries, effects);
    }

    /// Starts the timers of a leader that has followers.
    pub(super) fn arm_leader(&self, effects: &mut Effects) {
        effects.push(Effect::Arm { timer: Timer::Heartbeat, within: self.config.heartbeat });
        self.arm_leader_alive(effects);
    }

    /// Resets the election timer and cancels a deferred campaign, unless a leadership transfer requested it.
    pub(super) fn reset_election_timer(&mut self, effects: &mut Effects) {
        if let Role::Follower(follower) = &mut self.role {
            follower.due = follower.due.filter(|cause| *cause == Cause::Transfer);
        }
        self.arm_election(effects);
    }

    /// Renews the leader's lease for the minimum election timeout.
    pub(super) fn renew_lease(&mut self, effects: &mut Effects) {
        let Role::Follower(follower) = &mut self.role else {
            unreachable!("only a follower tracks the leader's lease")
        };
        assert!(follower.leader.is_some());
        follower.lease = LeaderLease::Running;
        self.arm_leader_alive(effects);
    }

    pub(super) fn arm_election(&self, effects: &mut Effects) {
        effects.push(Effect::Arm { timer: Timer::Election, within: self.config.election });
    }

    pub(super) fn arm_leader_alive(&self, effects: &mut Effects) {
        effects.push(Effect::Arm { timer: Timer::LeaderAlive, within: Delay::exactly(self.config.election.min) });
    }

    fn set_role(&mut self, role: Role, effects: &mut Effects) {
        let mut refuse = |ticket| effects.push(Effect::Refused { ticket, why: Refusal::LeaderChanged });
        match core::mem::replace(&mut self.role, role) {
            Role::Follower(follower) => follower.asked.into_iter().for_each(&mut refuse),
            Role::Leader(leader) => leader.reads.into_tickets().for_each(&mut refuse),
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }
}

/// Deprecated alias of [`LeaderLease`].
#[doc(hidden)]
#[deprecated = "renamed to `LeaderLease`"]
pub type Lease = LeaderLease;
