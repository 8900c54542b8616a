//! One member's health monitor. At each tick, it turns a sample of the member's state into a [`Plan`].
//!
//! A member with work probes itself with a linearizable read. It polls its peers only while it has a symptom, so a
//! healthy cluster has no extra connections.

use alloc::vec::Vec;
use core::time::Duration;

use super::condition::{Condition, HOLD};
use super::diagnosis::{Diagnosis, Symptoms};
pub use super::handover::Handover;
use super::handover::{Decision, Handovers};
use super::link::Link;
use super::peers::Peers;
use super::streak::Stall;
use super::{Assessment, Cause, Response, Service, Vitals};
use crate::ids::MemberId;
use crate::policy::{Policies, Policy};

/// While the member has work or a symptom. An idle member ticks twice per election timeout.
pub(super) const TICKS_PER_ELECTION: u32 = 5;

/// The actions of one tick.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    pub assessment: Assessment,
    /// Start a linearizable read, and retry it until [`Monitor::on_probed`].
    pub probes: bool,
    /// Each result goes to [`Monitor::on_response`].
    pub polls: Vec<MemberId>,
    /// Send a large message to this member. The result goes to [`Monitor::on_link_tested`].
    pub link_test: Option<MemberId>,
    /// Start to checkpoint the TTLs of idle leases, because a handover is about to follow.
    pub checkpoints_leases: bool,
    pub handover: Option<Handover>,
    /// Whether other members should campaign first.
    pub avoids_leadership: bool,
    /// The time until the next tick.
    pub pause: Duration,
}

#[derive(Debug)]
pub struct Monitor {
    election: Duration,
    policies: Policies,
    /// When the probe in flight started.
    probed_at: Option<Duration>,
    /// The member has every revision that was committed at this time.
    current_at: Duration,
    /// Until when a peer counts as paused. The evidence ends with a partition, before the member has caught up.
    suspects_pause_until: Duration,
    /// On the leader, how long nothing has committed.
    commit: Stall,
    /// Whether the last leader that this member has known was the member itself.
    was_last_leader: bool,
    peers: Peers,
    condition: Condition,
    handovers: Handovers,
    link: Link,
}

impl Monitor {
    #[must_use]
    pub fn new(election: Duration, policies: Policies) -> Self {
        Self {
            election,
            policies,
            probed_at: None,
            current_at: Duration::ZERO,
            suspects_pause_until: Duration::ZERO,
            commit: Stall::default(),
            was_last_leader: false,
            peers: Peers::new(election),
            condition: Condition::new(election),
            handovers: Handovers::new(election),
            link: Link::Trusted,
        }
    }

    #[must_use]
    pub fn interval(&self) -> Duration {
        self.election / TICKS_PER_ELECTION
    }

    pub const fn on_probed(&mut self) {
        if let Some(started) = self.probed_at.take() {
            self.current_at = started;
        }
    }

    pub const fn on_link_tested(&mut self, has_passed: bool) {
        self.link.on_tested(has_passed);
    }

    pub fn on_response(&mut self, now: Duration, from: MemberId, response: Response) {
        self.peers.on_response(now, from, response);
    }

    /// `now` is monotonic, and measured from any fixed point.
    pub fn tick(&mut self, now: Duration, vitals: &Vitals) -> Plan {
        let mut plan = Plan { pause: self.election / 2, ..Plan::default() };
        if vitals.role.leader.is_some() {
            self.was_last_leader = vitals.role.is_leader;
        }
        self.peers.retain_current(&vitals.role);
        plan.assessment.followers = self.peers.assess_followers(now, vitals);
        if vitals.role.other_voters.is_empty() || vitals.is_exempt {
            self.commit = Stall::default();
            self.handovers = Handovers::new(self.election);
        } else {
            self.check_member(now, vitals, &mut plan);
        }
        plan.assessment.staleness = now - self.current_at;
        plan.polls = self.peers.take_new_polls();

        assert!(plan.handover.is_none() || vitals.role.is_leader, "only a leader hands over");
        assert!(plan.assessment.service == Service::Normal || vitals.role.is_voter, "a learner keeps its clients");
        plan
    }

    fn check_member(&mut self, now: Duration, vitals: &Vitals, plan: &mut Plan) {
        let role = &vitals.role;
        let symptoms = Symptoms::of(vitals, self.election);
        let awaits_commit = role.is_leader && vitals.commit < vitals.last;
        let commit_stall = self.commit.update(now, vitals.commit, awaits_commit);
        let is_probe_late = self.probed_at.is_some();
        let has_symptom = is_probe_late || symptoms.cause().is_some() || !commit_stall.is_zero();
        if has_symptom {
            for &voter in &role.other_voters {
                self.peers.poll(now, voter, Duration::ZERO);
            }
        }

        let has_applied = self.condition.last_applied() != vitals.applied;
        let has_work = vitals.has_requests || vitals.applied < vitals.last || has_applied;
        if has_symptom || has_work || role.leader.is_none() || self.link != Link::Trusted {
            plan.probes = !is_probe_late;
            plan.pause = self.interval();
            self.probed_at.get_or_insert(now);
        } else {
            self.current_at = now;
        }

        let responses = role.other_voters.iter().filter_map(|&id| Some((id, self.peers.response(now, id)?)));
        let has_suspected_pause = now < self.suspects_pause_until;
        let diagnosis = Diagnosis { vitals, symptoms, responses: responses.collect(), has_suspected_pause };
        if diagnosis.may_have_a_paused_peer() {
            self.suspects_pause_until = now + HOLD * self.election;
        }
        let probe_age = self.probed_at.map_or(Duration::ZERO, |started| now - started);
        (plan.assessment.cause, plan.assessment.service) = self.condition.assess(now, &diagnosis, probe_age);
        plan.assessment.has_hung_disk = self.condition.has_hung_disk(now, vitals);
        if self.policies.is_enabled(Policy::LeaderHandover) {
            match self.handovers.check(now, &diagnosis, commit_stall) {
                Decision::Stay => {}
                Decision::CheckpointLeases => plan.checkpoints_leases = true,
                Decision::HandOver(handover) => plan.handover = Some(handover),
            }
            plan.avoids_leadership = self.avoids_leadership(now, vitals);
        }
        self.check_link(vitals, plan);
    }

    /// A slow member lets the others campaign first, unless it has just lost its leadership with uncommitted entries.
    /// It may have their only copy, so their writes would be lost if another member won.
    fn avoids_leadership(&self, now: Duration, vitals: &Vitals) -> bool {
        if self.handovers.has_just_handed_over(now) || self.condition.has_hung_disk(now, vitals) {
            return true;
        }
        let has_own_uncommitted_entries = self.was_last_leader && vitals.commit < vitals.last;
        self.condition.is_slow(now) && !has_own_uncommitted_entries
    }

    fn check_link(&mut self, vitals: &Vitals, plan: &mut Plan) {
        let assessment = &mut plan.assessment;
        if assessment.cause == Some(Cause::Link) || plan.handover == Some(Handover::StepDown) {
            self.link.on_trouble();
            return;
        }
        plan.link_test = self.link.on_no_trouble(&vitals.role);
        if self.link == Link::Testing && vitals.role.leader.is_some() {
            assessment.cause.get_or_insert(Cause::Link);
            assessment.service = assessment.service.max(Service::Degraded);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::latency::Latency;
    use crate::health::{Report, RoleVitals};
    use crate::ids::Index;

    const PAUSED: MemberId = MemberId(2);

    /// The worst service of one of five members that is cut off for 3 s, and then needs 2 s to catch up. One peer stays
    /// silent, and has been so for `earlier` when the partition begins.
    fn worst_service(earlier: Duration) -> Service {
        let mut monitor = Monitor::new(Duration::from_secs(1), Policies::ALL_ENABLED);
        let other_voters: Vec<MemberId> = (2..=5).map(MemberId).collect();
        let mut worst = Service::Normal;
        for now in (0..5_000).step_by(200).map(Duration::from_millis) {
            let is_silent = |id| id == PAUSED || now < Duration::from_secs(3);
            let silence = |id| match id {
                PAUSED => earlier + now,
                _ if is_silent(id) => now,
                _ => Duration::ZERO,
            };
            let silences = other_voters.iter().map(|id| (*id, silence(*id))).collect();
            let other_voters = other_voters.clone();
            let role = RoleVitals { is_voter: true, other_voters, silences, ..RoleVitals::default() };
            let plan = monitor.tick(now, &Vitals { role, ..Vitals::default() });
            worst = worst.max(plan.assessment.service);
            for id in plan.polls {
                let report = Response::Report(Report { can_read: true, ..Report::default() });
                monitor.on_response(now, id, if is_silent(id) { Response::Silent } else { report });
            }
        }
        worst
    }

    /// Whether member 1, whose syncs take 200 ms, lets the others campaign first once `leader` is lost.
    fn slow_member_yields(leader: MemberId, uncommitted: u64) -> bool {
        let mut monitor = Monitor::new(Duration::from_secs(1), Policies::ALL_ENABLED);
        let wal = Latency { sustained: Duration::from_millis(200), ..Latency::default() };
        let mut yields = false;
        for (tick, leader) in (0..).zip([Some(leader), Some(leader), None]) {
            let now = tick * monitor.interval();
            let other_voters = [2, 3].map(MemberId).into();
            let is_leader = leader == Some(MemberId(1));
            let role = RoleVitals { is_leader, is_voter: true, leader, other_voters, ..RoleVitals::default() };
            let plan = monitor.tick(now, &Vitals { role, wal, last: Index(uncommitted), ..Vitals::default() });
            yields = plan.avoids_leadership;
            for id in plan.polls {
                monitor.on_response(now, id, Response::Report(Report::default()));
            }
        }
        yields
    }

    #[test]
    fn slow_member_yields_an_election_unless_it_has_led_and_has_uncommitted_entries() {
        assert!(slow_member_yields(MemberId(2), 5));
        assert!(slow_member_yields(MemberId(1), 0));
        assert!(!slow_member_yields(MemberId(1), 5));
    }

    #[test]
    fn clients_stay_while_a_partition_heals_beside_a_paused_peer() {
        assert_eq!(worst_service(Duration::ZERO), Service::Stalled);
        assert_eq!(worst_service(Duration::from_secs(4)), Service::Normal);
    }
}
