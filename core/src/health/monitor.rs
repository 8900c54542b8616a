//! One member's health monitor. Its thresholds are multiples of the election timeout, and its times are monotonic.
//!
//! A member with work probes itself with a linearizable read. It polls its peers only while it has a symptom, so a
//! healthy cluster has no extra connections.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use super::diagnosis::{Diagnosis, Symptoms};
use super::{Apply, Assessment, Cause, FollowerHealth, Response, Service, Vitals};
use crate::ids::{Index, MemberId};
use crate::mutants::mutated;
use crate::policy::{Policies, Policy};

const TICKS_PER_ELECTION: u32 = 5;
/// Half of the leader's window of appends. At the whole, a follower stops receiving.
const UNSYNCED_ENTRIES_MAX: u64 = 256;
/// Election timeouts for which a slow member stays sick or degraded. That covers its catching up with a new leader.
const HOLD: u32 = 5;
/// Election timeouts after which an earlier handover no longer delays the next.
const BACKOFF_RESET: u32 = 120;
const BACKOFF_MAX: u32 = 32;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Handover {
    Transfer(MemberId),
    StepDown,
}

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
    pub handover: Option<Handover>,
    /// Whether other members should campaign first.
    pub avoids_leadership: bool,
    /// The time until the next tick.
    pub pause: Duration,
}

/// Since when a condition has held at every tick.
#[derive(Clone, Copy, Debug, Default)]
struct Streak(Option<Duration>);

impl Streak {
    /// Zero at the first tick.
    fn update(&mut self, holds: bool, now: Duration) -> Duration {
        self.0 = self.0.or(Some(now)).filter(|_| holds);
        now - self.0.unwrap_or(now)
    }
}

/// How long an index has not moved although it should.
#[derive(Clone, Copy, Debug, Default)]
struct Stall(Index, Streak);

impl Stall {
    fn update(&mut self, index: Index, should_move: bool, now: Duration) -> Duration {
        if self.0 != index {
            *self = Self(index, Streak::default());
        }
        self.1.update(should_move, now)
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    polled_at: Duration,
    is_pending: bool,
    /// With the time of its arrival.
    response: Option<(Duration, Response)>,
    /// A commit index that the follower has yet to reach.
    target: Stall,
}

impl Peer {
    fn response(&self, now: Duration, election: Duration) -> Option<Response> {
        if self.is_pending && self.polled_at + election <= now {
            return Some(Response::Silent);
        }
        self.response.filter(|(at, _)| now < *at + 2 * election).map(|(_, response)| response)
    }
}

/// The state of giving up leadership.
#[derive(Clone, Copy, Debug, Default)]
struct Leadership {
    commit: Stall,
    loses_appends: Streak,
    is_slow: Streak,
    transfer_deadline: Option<Duration>,
    /// The last handover, and the factor by which the next needs longer evidence. If every leader has the same
    /// trouble, elections must not add to it.
    backoff: Option<(Duration, u32)>,
}

/// A link that drops large packets seems healthy after each reconnect, until the next large write blocks it again.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
enum Link {
    #[default]
    Trusted,
    Suspect,
    Testing,
}

#[derive(Debug, Default)]
pub struct Monitor {
    election: Duration,
    policies: Policies,
    peers: BTreeMap<MemberId, Peer>,
    probed_at: Option<Duration>,
    applied: Stall,
    received: Stall,
    is_behind_peers: Streak,
    /// Until when the last verdict on the WAL or the store holds.
    slow_until: Duration,
    degraded_until: Duration,
    leadership: Leadership,
    link: Link,
}

impl Monitor {
    #[must_use]
    pub fn new(election: Duration, policies: Policies) -> Self {
        Self { election, policies, ..Self::default() }
    }

    #[must_use]
    pub fn interval(&self) -> Duration {
        self.election / TICKS_PER_ELECTION
    }

    pub const fn on_probed(&mut self) {
        self.probed_at = None;
    }

    pub const fn on_link_tested(&mut self, has_passed: bool) {
        self.link = if has_passed { Link::Trusted } else { Link::Suspect };
    }

    pub fn on_response(&mut self, now: Duration, from: MemberId, response: Response) {
        if let Some(peer) = self.peers.get_mut(&from) {
            (peer.is_pending, peer.response) = (false, Some((now, response)));
        }
    }

    pub fn tick(&mut self, now: Duration, vitals: &Vitals) -> Plan {
        let (role, election) = (&vitals.role, self.election);
        self.peers
            .retain(|id, _| role.other_voters.contains(id) || role.followers.iter().any(|(other, _)| other == id));
        let mut plan = Plan { pause: election / 2, ..Plan::default() };
        self.check_followers(now, vitals, &mut plan);
        if role.other_voters.is_empty() || vitals.is_exempt {
            self.leadership = Leadership::default();
            return plan;
        }
        let symptoms = Symptoms::of(vitals, election);
        let commit_stall =
            self.leadership.commit.update(vitals.commit, role.is_leader && vitals.commit < vitals.last, now);
        let is_probe_late = self.probed_at.is_some();
        let has_symptom = is_probe_late || symptoms.cause().is_some() || !commit_stall.is_zero();
        if has_symptom {
            role.other_voters.iter().for_each(|id| self.poll(now, *id, Duration::ZERO, &mut plan));
        }
        let has_work = vitals.has_requests || vitals.applied < vitals.last || self.applied.0 != vitals.applied;
        if has_symptom || has_work || role.leader.is_none() || self.link != Link::Trusted {
            (plan.probes, plan.pause) = (!is_probe_late, self.interval());
            self.probed_at.get_or_insert(now);
        }
        let response = |id: &MemberId| Some((*id, self.peers.get(id)?.response(now, election)?));
        let diagnosis =
            Diagnosis { vitals, symptoms, responses: role.other_voters.iter().filter_map(response).collect() };
        self.assess(now, &diagnosis, &mut plan.assessment);
        if self.policies.is_enabled(Policy::LeaderHandover) {
            plan.handover = self.check_leadership(now, &diagnosis, commit_stall);
            let has_yielded = self.leadership.backoff.is_some_and(|(at, _)| now < at + HOLD * election);
            plan.avoids_leadership = has_yielded || now < self.slow_until;
        }
        self.check_link(vitals, &mut plan);
        plan
    }

    /// After trouble with its link, a follower keeps clients away until a large message has reached its leader.
    fn check_link(&mut self, vitals: &Vitals, plan: &mut Plan) {
        let (role, assessment) = (&vitals.role, &mut plan.assessment);
        if assessment.cause == Some(Cause::Link) || plan.handover == Some(Handover::StepDown) {
            self.link = self.link.max(Link::Suspect);
        } else if role.is_leader || !role.is_voter {
            self.link = Link::Trusted;
        } else if self.link != Link::Trusted && role.leader.is_some() {
            plan.link_test = role.leader.filter(|_| self.link == Link::Suspect);
            self.link = Link::Testing;
            assessment.cause.get_or_insert(Cause::Link);
            assessment.service = assessment.service.max(Service::Degraded);
        }
    }

    fn poll(&mut self, now: Duration, id: MemberId, interval: Duration, plan: &mut Plan) {
        let peer = self.peers.entry(id).or_default();
        if !peer.is_pending && peer.polled_at + interval <= now {
            (peer.is_pending, peer.polled_at) = (true, now);
            plan.polls.push(id);
        }
    }

    /// Polls the followers that lag. That also makes one probe itself, which may not know that it misses entries.
    fn check_followers(&mut self, now: Duration, vitals: &Vitals, plan: &mut Plan) {
        for &(id, matched) in &vitals.role.followers {
            let peer = self.peers.entry(id).or_default();
            let target = if peer.target.0 <= matched { vitals.commit } else { peer.target.0 };
            let lag = peer.target.update(target, matched < target, now);
            let is_late = 2 * self.election <= lag;
            let cause = match peer.response(now, self.election) {
                Some(Response::Report(report)) => report.cause,
                Some(Response::Unsupported) => is_late.then_some(Cause::Lag),
                Some(Response::Down | Response::Silent) => is_late.then_some(Cause::Link),
                None => None,
            };
            if !lag.is_zero() || cause.is_some() {
                self.poll(now, id, self.election, plan);
            }
            let lag_entries = vitals.commit.0.saturating_sub(matched.0);
            plan.assessment.followers.push(FollowerHealth { id, lag_entries, cause });
        }
    }

    fn assess(&mut self, now: Duration, diagnosis: &Diagnosis<'_>, assessment: &mut Assessment) {
        let (Diagnosis { vitals, symptoms, .. }, election) = (diagnosis, self.election);
        let probe = now - self.probed_at.unwrap_or(now);
        if symptoms.cause().is_none() {
            (self.slow_until, self.degraded_until) = (now, now);
        } else if diagnosis.slow_part().is_some() {
            self.slow_until = now + HOLD * election;
        }
        let may_stall = symptoms.hangs
            || vitals.role.is_leader
            || !probe.is_zero()
            || vitals.persisted.plus(UNSYNCED_ENTRIES_MAX) < vitals.last;
        if may_stall && diagnosis.is_dispensable() {
            self.degraded_until = now + HOLD * election;
        }
        // A member that is working off a backlog, as under full load, gets more time.
        let apply_stall = self.applied.update(vitals.applied, vitals.apply != Apply::Running, now);
        let is_catching_up = vitals.apply != Apply::Idle && (apply_stall < election || vitals.is_transmitting);
        let is_behind = if is_catching_up { 3 * election } else { election } <= probe && diagnosis.others_serve();
        // The second tick rules out that the peer merely learned of a new leader first.
        let is_behind = !self.is_behind_peers.update(is_behind, now).is_zero();
        // A commit index fits into a small packet, so applying old entries proves nothing about the link.
        let awaits_entries =
            vitals.apply == Apply::Behind && vitals.applied == vitals.commit && !vitals.is_transmitting;
        let is_starved = election <= self.received.update(vitals.last, true, now) && awaits_entries;
        let other_cause =
            if is_catching_up && !is_starved || vitals.apply == Apply::Installing { Cause::Lag } else { Cause::Link };
        assessment.cause =
            symptoms.cause().filter(|_| now < self.slow_until).or_else(|| is_behind.then_some(other_cause));
        assessment.service = match is_behind {
            _ if !vitals.role.is_voter => Service::Normal,
            true if !is_catching_up => Service::Stalled,
            _ if is_behind || now < self.degraded_until => Service::Degraded,
            _ => Service::Normal,
        };
    }

    fn check_leadership(
        &mut self,
        now: Duration,
        diagnosis: &Diagnosis<'_>,
        commit_stall: Duration,
    ) -> Option<Handover> {
        let (state, election) = (&mut self.leadership, self.election);
        if !diagnosis.vitals.role.is_leader {
            *state = Leadership { backoff: state.backoff, ..Leadership::default() };
            return None;
        }
        let factor =
            state.backoff.filter(|(at, _)| now < *at + BACKOFF_RESET * election).map_or(1, |(_, factor)| factor);
        let mut loses_appends = factor * election <= commit_stall && diagnosis.are_appends_lost(commit_stall);
        if mutated!(StuckLeaderStays) {
            loses_appends = false;
        }
        let mut transferee = diagnosis.transferee().filter(|_| diagnosis.is_dispensable());
        if mutated!(SlowLeaderStays) {
            transferee = None;
        }
        let slow_for = state.is_slow.update(transferee.is_some(), now);
        let has_timed_out = state.transfer_deadline.take_if(|deadline| *deadline <= now).and(transferee).is_some();
        let handover = if !state.loses_appends.update(loses_appends, now).is_zero() || has_timed_out {
            Handover::StepDown
        } else {
            let to = transferee.filter(|_| factor * election <= slow_for && state.transfer_deadline.is_none())?;
            state.transfer_deadline = Some(now + election);
            Handover::Transfer(to)
        };
        state.backoff = Some((now, (2 * factor).min(BACKOFF_MAX)));
        Some(handover)
    }
}
