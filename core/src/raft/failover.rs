//! Fast failover: early pre-votes after the leader has refused a reconnect.
//!
//! A follower ends the leader's lease only on its own evidence, so an election needs refusals at a quorum. Any append
//! or heartbeat restores the lease. The election timer keeps running as the fallback.
//!
//! Voters start in the order of their IDs, and retry, because a voter that has not noticed yet ignores a pre-vote. If
//! two pre-votes cross, the worse candidate withdraws, which avoids a split vote.
//!
//! The leader may be alive. That is safe: ReadIndex never relies on the leader's lease, and a new leader extends client
//! leases by as long as the old one may renew them.
//!
//! The old leader must also not renew a client lease that its successor has revoked. Earlier detcd leaders acknowledge
//! renewals for [`CONFIRMATION_WINDOW`] after a confirmation, so a refused follower withholds its vote for longer than
//! that. Current leaders do so only for earlier detcd followers, and for etcd, which turns fast failover off.

use core::cmp::Reverse;
use core::time::Duration;

use super::role::{LeaderLease, Role};
use super::{Cause, Effect, Effects, Message, Raft, Timer};
use crate::ids::{MemberId, Term};

/// No fast failover completes within this time of the start of a leader's successful ReadIndex request. Members rely on
/// each other's value, so it is part of the peer protocol.
pub const CONFIRMATION_WINDOW: Duration = Duration::from_millis(50);
/// How long the leader's lease outlasts a refusal: the confirmation window, and a margin for clock drift.
const LEASE_AFTER_REFUSAL: Duration = Duration::from_millis(60);
/// Consecutive voters start a tick divided by this number apart.
const SLOTS_PER_TICK: u32 = 4;

/// Schedules one member's early pre-votes. Times are measured from any fixed point.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Failover {
    tick: Duration,
    schedule: Option<Schedule>,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Schedule {
    /// The term of the leader that refused.
    term: Term,
    /// When the leader's lease ends, unless it has ended.
    lease_end: Option<Duration>,
    next: Duration,
    interval: Duration,
    end: Duration,
}

impl Schedule {
    fn is_current(&self, raft: &Raft) -> bool {
        raft.term() == self.term && raft.leader().is_none() && raft.log_lost.is_none()
    }
}

impl Failover {
    /// `tick` is the heartbeat interval.
    #[must_use]
    pub const fn new(tick: Duration) -> Self {
        Self { tick, schedule: None }
    }

    /// When to call [`Self::poll`].
    #[must_use]
    pub fn deadline(&self) -> Option<Duration> {
        self.schedule.map(|schedule| schedule.lease_end.unwrap_or(schedule.next))
    }

    /// Reports that the connections to `member` were lost and a reconnect was refused. If it is the leader, Raft
    /// forgets it, so that no more proposals are forwarded to it. Returns whether that happened.
    pub fn on_refused(&mut self, raft: &mut Raft, member: MemberId, now: Duration, effects: &mut Effects) -> bool {
        let is_followed = raft.leader() == Some(member) && raft.other_voters().any(|voter| voter == member);
        if !is_followed || !raft.config.pre_vote || raft.log_lost.is_some() {
            return false;
        }
        // A deferred campaign, such as a transferee's, must not be cancelled.
        if matches!(&raft.role, Role::Follower(follower) if follower.due.is_some()) {
            return false;
        }
        let term = raft.term();
        let slot = self.tick / SLOTS_PER_TICK;
        let rivals = || raft.other_voters().filter(|voter| *voter != member);
        self.schedule = Some(Schedule {
            term,
            lease_end: Some(now + LEASE_AFTER_REFUSAL),
            next: now
                + LEASE_AFTER_REFUSAL
                + rivals().filter(|voter| *voter < raft.id()).map(|_| slot).sum::<Duration>(),
            interval: slot + rivals().map(|_| slot).sum::<Duration>(),
            end: now + self.tick * raft.config.election.min.0,
        });
        let lease = if raft.in_lease() { LeaderLease::Running } else { LeaderLease::Over };
        raft.become_follower(term, None, effects);
        set_lease(raft, lease);
        raft.finish_step((term, Some(member)), effects);
        true
    }

    /// Yields to a candidate that Raft is about to grant a pre-vote. Call it before [`Raft::receive`].
    pub fn on_message(&mut self, raft: &mut Raft, from: MemberId, message: &Message, effects: &mut Effects) {
        let (Some(schedule), Message::PreVoteRequest { term, last }) = (&mut self.schedule, message) else { return };
        if !schedule.is_current(raft) || raft.in_lease() || *term <= raft.term() || *last < raft.last() {
            return;
        }
        schedule.next = (schedule.next + schedule.interval).min(schedule.end);
        if matches!(raft.role, Role::PreCandidate(_)) && (raft.last(), Reverse(raft.id())) < (*last, Reverse(from)) {
            raft.become_follower(schedule.term, None, effects);
        }
    }

    /// Abandons the early pre-votes, for a member that must not become the leader.
    pub const fn cancel(&mut self) {
        self.schedule = None;
    }

    /// Starts no further pre-vote, but still ends the leader's lease early, so that another member can be elected.
    pub const fn abstain(&mut self) {
        if let Some(schedule) = &mut self.schedule {
            schedule.next = schedule.end;
        }
    }

    /// Starts a pre-vote if one is due.
    pub fn poll(&mut self, raft: &mut Raft, now: Duration, effects: &mut Effects) {
        self.schedule = self.schedule.filter(|schedule| schedule.is_current(raft) && now < schedule.end);
        let Some(schedule) = &mut self.schedule else { return };
        if schedule.lease_end.take_if(|end| *end <= now).is_some() {
            set_lease(raft, LeaderLease::Over);
        }
        if now < schedule.next {
            return;
        }
        schedule.next = now + schedule.interval;
        if raft.campaign_blocker().is_some() || raft.is_sole_voter() {
            return;
        }
        let mut started = Effects::new();
        raft.start_election(Cause::Timeout, &mut started);
        // Restarting the election timer would delay the fallback.
        effects
            .extend(started.into_iter().filter(|effect| !matches!(effect, Effect::Arm { timer: Timer::Election, .. })));
        raft.finish_step((schedule.term, None), effects);
    }
}

const fn set_lease(raft: &mut Raft, lease: LeaderLease) {
    if let Role::Follower(follower) = &mut raft.role {
        follower.lease = lease;
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::VecDeque;
    use alloc::vec::Vec;

    use super::*;
    use crate::ids::Index;
    use crate::raft::{Config, Configuration, HardState, LogPosition, Restored};

    const LEADER: MemberId = MemberId(3);

    fn follower(id: u64, pre_vote: bool) -> (Raft, Failover) {
        let restored = Restored {
            hard_state: HardState::default(),
            base: LogPosition { term: Term(0), index: Index::ZERO },
            configuration: Configuration { voters: [1, 2, 3].map(MemberId).into(), ..Configuration::default() },
            entries: Vec::new(),
            applied: Index::ZERO,
        };
        let mut raft = Raft::restore(Config { pre_vote, ..Config::new(MemberId(id)) }, restored).unwrap();
        let heartbeat = Message::Heartbeat { term: Term(1), commit: Index::ZERO, context: bytes::Bytes::new() };
        raft.receive(LEADER, heartbeat, &mut Effects::new()).unwrap();
        (raft, Failover::new(Duration::from_millis(100)))
    }

    /// Runs two followers for 400 ms and counts the candidates. The arguments are in milliseconds.
    fn candidates(refused_at: [u64; 2], latency: u64, pre_vote: bool) -> usize {
        let mut members = [1, 2].map(|id| follower(id, pre_vote));
        let mut inboxes: [VecDeque<(u64, MemberId, Message)>; 2] = Default::default();
        for millis in 0..400 {
            for (i, (raft, failover)) in members.iter_mut().enumerate() {
                let (now, mut effects) = (Duration::from_millis(millis), Effects::new());
                if refused_at[i] == millis {
                    failover.on_refused(raft, LEADER, now, &mut effects);
                }
                while let Some((_, from, message)) = inboxes[i].pop_front_if(|(due, ..)| *due <= millis) {
                    failover.on_message(raft, from, &message, &mut effects);
                    raft.receive(from, message, &mut effects).unwrap();
                }
                failover.poll(raft, now, &mut effects);
                inboxes[1 - i].extend(effects.into_iter().filter_map(|effect| match effect {
                    Effect::Send { to, message } if to != LEADER => Some((millis + latency, raft.id(), message)),
                    _ => None,
                }));
            }
        }
        members.iter().filter(|(raft, _)| matches!(raft.role, Role::Candidate(_))).count()
    }

    #[test]
    fn refused_follower_withholds_its_vote_during_the_confirmation_window() {
        assert_eq!(candidates([0, 400 - CONFIRMATION_WINDOW.as_millis() as u64], 1, true), 0);
    }

    #[test]
    fn exactly_one_follower_campaigns_whenever_each_is_refused() {
        for latency in [1, 5, 20] {
            for second in 0..160 {
                assert_eq!(candidates([80, second], latency, true), 1, "{second} {latency}");
            }
        }
    }

    #[test]
    fn early_election_needs_pre_vote_and_refusals_at_a_quorum() {
        assert_eq!(candidates([0, u64::MAX], 1, true), 0);
        assert_eq!(candidates([0, 0], 1, false), 0);
    }
}
