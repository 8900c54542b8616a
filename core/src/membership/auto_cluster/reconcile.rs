//! Chooses the leader's next membership change: at most one per round, and only while a quorum is healthy.
//!
//! A slot is added if its own desired size includes it, and removed only if no responding member's does. Members that
//! disagree about the size therefore do not undo each other's changes when leadership moves.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use super::{ClusterView, Report, SlotMember, Survey};
use crate::ids::{Index, MemberId};
use crate::membership::reconfig::quorum;
use crate::mutants::mutated;

/// How long a member must be unreachable before it counts as down.
pub const DOWN_AFTER: Duration = Duration::from_secs(5);
/// How long an unreachable learner may keep other members from joining.
pub const LEARNER_TIMEOUT: Duration = Duration::from_secs(30);

/// The leader's knowledge of one member.
#[derive(Clone, Copy, Debug)]
pub struct MemberStatus {
    pub member: SlotMember,
    /// True for the leader itself.
    pub is_connected: bool,
    /// A learner's match index, once it has published its attributes.
    pub matched: Option<Index>,
}

/// The inputs of one round.
#[derive(Clone, Debug)]
pub struct Observation {
    /// Monotonic time.
    pub now: Duration,
    pub leader: MemberId,
    /// The leader's last durable index.
    pub persisted: Index,
    /// Sorted by ID.
    pub members: Vec<MemberStatus>,
    pub learners_max: usize,
    /// Whether learners without a slot are promoted too.
    pub promotes_all: bool,
    pub survey: Survey,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Action {
    AddLearner {
        slot: usize,
        id: MemberId,
    },
    Promote(MemberId),
    Remove(MemberId, RemovalReason),
    /// The leader is surplus. The transferee will remove it.
    TransferLeadership(MemberId),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RemovalReason {
    VolumeLost,
    Surplus,
    LearnerUnreachable,
}

/// The state of one term of leadership.
#[derive(Debug, Default)]
pub struct Reconciler {
    unreachable_since: BTreeMap<MemberId, Duration>,
    /// The leader's last index in the previous round. Under load, a learner never has the current one.
    catch_up_index: Option<Index>,
}

impl Observation {
    fn slot_report(&self, status: &MemberStatus) -> Option<&Report> {
        self.survey.get(status.member.slot?)
    }

    /// The member's own report, as opposed to that of another volume in its slot.
    fn report(&self, status: &MemberStatus) -> Option<&Report> {
        self.slot_report(status).filter(|report| report.id == status.member.id)
    }

    /// Whether the member is connected. With a slot, it must also follow this leader and have applied every change.
    fn is_healthy(&self, status: &MemberStatus) -> bool {
        let is_current = |view: &ClusterView| {
            view.leader == Some(self.leader) && view.members.iter().eq(self.members.iter().map(|other| &other.member))
        };
        status.is_connected
            && (status.member.slot.is_none() || self.report(status).and_then(Report::view).is_some_and(is_current))
    }

    fn voters(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|status| !status.member.is_learner)
    }

    fn learners(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|status| status.member.is_learner)
    }

    fn member_at(&self, slot: usize) -> Option<SlotMember> {
        self.members.iter().map(|status| status.member).find(|member| member.slot == Some(slot))
    }

    fn check_invariants(&self, action: Action) {
        match action {
            Action::AddLearner { slot, .. } => {
                assert!(self.member_at(slot).is_none(), "a slot would have two members");
                assert!(self.learners().count() < self.learners_max, "there would be too many learners");
            }
            Action::Promote(id) => assert!(self.learners().any(|status| status.member.id == id), "{id} is no learner"),
            Action::Remove(id, _) => {
                let remaining = || self.voters().filter(|status| status.member.id != id);
                let healthy = remaining().filter(|status| self.is_healthy(status)).count();
                assert!(id != self.leader, "the leader must transfer leadership first");
                assert!(quorum(remaining().count()) <= healthy, "removing {id} would lose quorum");
            }
            Action::TransferLeadership(id) => {
                let is_ready = self.voters().any(|status| status.member.id == id && self.is_healthy(status));
                assert!(is_ready && id != self.leader, "{id} cannot take over");
            }
        }
    }

    /// Whether exactly the first `size` slots are connected voters, so that a survey would lead to no change.
    #[must_use]
    pub fn is_settled(&self, size: usize) -> bool {
        let is_settled = |status: &MemberStatus| match status.member.slot {
            Some(slot) => slot < size && status.is_connected && !status.member.is_learner,
            None => !(status.member.is_learner && self.promotes_all),
        };
        self.members.iter().all(is_settled) && (0..size).all(|slot| self.member_at(slot).is_some())
    }
}

impl Reconciler {
    pub fn step(&mut self, round: &Observation) -> Option<Action> {
        let unreachable = round.members.iter().filter(|status| !status.is_connected && round.report(status).is_none());
        let since = |id| (id, self.unreachable_since.get(&id).copied().unwrap_or(round.now));
        self.unreachable_since = unreachable.map(|status| since(status.member.id)).collect();
        let catch_up_index = self.catch_up_index.replace(round.persisted);
        // This quorum also suffices after removing a voter that is down, or promoting a healthy learner.
        if round.voters().filter(|status| round.is_healthy(status)).count() < quorum(round.voters().count()) {
            return None;
        }
        self.remove_lost(round)
            .or_else(|| self.shrink(round))
            .or_else(|| promote(round, catch_up_index?))
            .or_else(|| self.grow(round))
            .inspect(|action| round.check_invariants(*action))
    }

    fn is_unreachable_for(&self, time: Duration, status: &MemberStatus, round: &Observation) -> bool {
        self.unreachable_since.get(&status.member.id).is_some_and(|since| *since + time <= round.now)
    }

    fn remove_lost(&self, round: &Observation) -> Option<Action> {
        let is_lost = |status: &&MemberStatus| {
            let is_down = self.is_unreachable_for(DOWN_AFTER, status, round);
            if mutated!(DownMemberRemoved) && is_down {
                return true;
            }
            is_down && round.slot_report(status).is_some_and(|report| !report.has_data())
        };
        round.members.iter().find(is_lost).map(|status| Action::Remove(status.member.id, RemovalReason::VolumeLost))
    }

    fn shrink(&self, round: &Observation) -> Option<Action> {
        let size = round.members.iter().filter_map(|status| round.report(status)).map(|report| report.size).max()?;
        let surplus = || round.members.iter().filter(|status| Some(size) <= status.member.slot);
        let is_dispensable = |status: &&MemberStatus| {
            self.is_unreachable_for(DOWN_AFTER, status, round)
                || status.member.is_learner && round.report(status).is_some()
        };
        if let Some(status) = surplus().find(is_dispensable) {
            return Some(Action::Remove(status.member.id, RemovalReason::Surplus));
        }
        // A working voter stays while it makes up for another that is down or missing.
        let is_complete = (0..size).all(|slot| round.member_at(slot).is_some_and(|member| !member.is_learner));
        if !is_complete || !round.voters().all(|status| round.is_healthy(status)) {
            return None;
        }
        if surplus().any(|status| status.member.id == round.leader) {
            return round.member_at(0).map(|member| Action::TransferLeadership(member.id));
        }
        let last = surplus().filter(|status| round.is_healthy(status)).max_by_key(|status| status.member.slot)?;
        Some(Action::Remove(last.member.id, RemovalReason::Surplus))
    }

    fn grow(&self, round: &Observation) -> Option<Action> {
        let origin = round
            .survey
            .views()
            .filter(|view| view.leader == Some(round.leader))
            .map(|view| view.origin)
            .max_by_key(|origin| origin.generation)
            .unwrap_or_default();
        let is_candidate = |report: &&Report| {
            !report.has_data()
                && !report.fence.supersedes(origin)
                && report.slot < report.size
                && round.member_at(report.slot).is_none()
        };
        let &Report { slot, id, .. } = round.survey.reports().find(is_candidate)?;
        if round.learners().count() < round.learners_max {
            return Some(Action::AddLearner { slot, id });
        }
        let mut learners = round.learners().filter(|status| status.member.slot.is_some());
        let stuck = learners.find(|status| self.is_unreachable_for(LEARNER_TIMEOUT, status, round))?;
        Some(Action::Remove(stuck.member.id, RemovalReason::LearnerUnreachable))
    }
}

fn promote(round: &Observation, catch_up_index: Index) -> Option<Action> {
    let is_ready = |status: &&MemberStatus| {
        if mutated!(PromotedBeforeCatchUp) {
            return true;
        }
        round.is_healthy(status) && Some(catch_up_index) <= status.matched
    };
    let mut learners = round.learners().filter(|status| round.promotes_all || status.member.slot.is_some());
    learners.find(is_ready).map(|status| Action::Promote(status.member.id))
}
