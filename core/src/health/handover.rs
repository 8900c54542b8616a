//! Decides when a sick leader gives up leadership.
//!
//! A leader whose disk is slow *transfers* leadership to a faster follower. A leader whose appends are lost cannot do
//! that, because a transferee needs its whole log, so it *steps down*. It also steps down if a transfer times out.
//!
//! Every handover interrupts clients, so the trouble must last for a while first. A leader that is *stuck*, with a hung
//! disk or lost appends, waits for one election timeout. A leader that is merely slow waits longer, because it still
//! commits through its followers. If each leader in turn has the same trouble, handovers do not help, so each one makes
//! the member wait longer before its next.
//!
//! A new leader gives every lease its full TTL, unless the lease has a checkpoint. One election timeout before a
//! transfer, the leader therefore starts to write checkpoints. The transfer does not wait for them.
//!
//! Invariant: only a leader hands over, and only with evidence from its peers that a successor would do better.

use core::time::Duration;

use super::condition::HOLD;
use super::diagnosis::Diagnosis;
use super::streak::Streak;
use crate::ids::MemberId;
use crate::mutants::mutated;

/// The election timeouts for which a stuck leader waits, by the number of its recent handovers.
const STUCK_WAITS: [u32; 6] = [1, 2, 4, 8, 16, 32];
/// The same for a slow leader. With the time to notice the slowness, the first wait outlasts a hiccup of 2 s.
const SLOW_WAITS: [u32; 4] = [2, 30, 300, 900];
/// A handover stays recent for this many times the wait that follows it. If the other members have the same trouble,
/// leadership comes back within that time, even in a cluster of seven.
const WAITS_UNTIL_RESET: u32 = 8;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Handover {
    Transfer(MemberId),
    StepDown,
}

/// What a leader does at one tick.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Decision {
    Stay,
    CheckpointLeases,
    HandOver(Handover),
}

/// How far a leader has come with a transfer.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum Phase {
    #[default]
    Observing,
    Checkpointing,
    Transferring {
        deadline: Duration,
    },
}

/// What the member has observed since it became the leader.
#[derive(Clone, Copy, Debug, Default)]
struct Evidence {
    loses_appends: Streak,
    has_faster_follower: Streak,
    phase: Phase,
}

#[derive(Debug, Default)]
pub(super) struct Handovers {
    election: Duration,
    evidence: Evidence,
    recent_handovers: usize,
    handed_over_at: Option<Duration>,
}

impl Handovers {
    pub(super) fn new(election: Duration) -> Self {
        Self { election, ..Self::default() }
    }

    pub(super) fn has_just_handed_over(&self, now: Duration) -> bool {
        self.handed_over_at.is_some_and(|at| now < at + HOLD * self.election)
    }

    /// `commit_stall` is how long the leader has had uncommitted entries without committing any.
    pub(super) fn check(&mut self, now: Duration, diagnosis: &Diagnosis<'_>, commit_stall: Duration) -> Decision {
        if self.handed_over_at.is_some_and(|at| at + WAITS_UNTIL_RESET * self.wait(&SLOW_WAITS) <= now) {
            self.recent_handovers = 0;
        }
        if !diagnosis.vitals.role.is_leader {
            self.evidence = Evidence::default();
            return Decision::Stay;
        }
        let mut loses_appends = self.wait(&STUCK_WAITS) <= commit_stall && diagnosis.are_appends_lost(commit_stall);
        if mutated!(StuckLeaderStays) {
            loses_appends = false;
        }
        let mut decision = self.check_disk(now, diagnosis);
        if self.evidence.loses_appends.confirm(now, loses_appends) {
            decision = Decision::HandOver(Handover::StepDown);
        }
        if matches!(decision, Decision::HandOver(_)) {
            self.recent_handovers = self.recent_handovers.saturating_add(1);
            self.handed_over_at = Some(now);
        }
        decision
    }

    fn wait(&self, waits: &[u32]) -> Duration {
        waits[self.recent_handovers.min(waits.len() - 1)] * self.election
    }

    fn check_disk(&mut self, now: Duration, diagnosis: &Diagnosis<'_>) -> Decision {
        let wait = if diagnosis.symptoms.hangs { self.wait(&STUCK_WAITS) } else { self.wait(&SLOW_WAITS) };
        let mut transferee = if diagnosis.is_dispensable() { diagnosis.transferee() } else { None };
        if mutated!(SlowLeaderStays) {
            transferee = None;
        }
        let Evidence { has_faster_follower, phase, .. } = &mut self.evidence;
        let slow_for = has_faster_follower.update(now, transferee.is_some());
        if matches!(*phase, Phase::Transferring { deadline } if now < deadline) {
            return Decision::Stay;
        }
        let Some(transferee) = transferee else {
            *phase = Phase::Observing;
            return Decision::Stay;
        };
        assert!(diagnosis.vitals.role.other_voters.contains(&transferee), "only a voter can lead");
        match *phase {
            Phase::Observing if wait <= slow_for + self.election => {
                *phase = Phase::Checkpointing;
                Decision::CheckpointLeases
            }
            Phase::Checkpointing if wait <= slow_for => {
                *phase = Phase::Transferring { deadline: now + self.election };
                Decision::HandOver(Handover::Transfer(transferee))
            }
            Phase::Observing | Phase::Checkpointing => Decision::Stay,
            Phase::Transferring { .. } => {
                *phase = Phase::Observing;
                Decision::HandOver(Handover::StepDown)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;
    use alloc::vec::Vec;

    use super::*;
    use crate::health::diagnosis::Symptoms;
    use crate::health::{Report, Response, Vitals};
    use crate::ids::Index;

    const SECOND: Duration = Duration::from_secs(1);

    /// Runs a member whose syncs are slow whenever it leads, and which is elected again at once after each handover.
    /// Returns each decision with its second.
    fn decisions(seconds: u32) -> Vec<(u32, Decision)> {
        let mut vitals = Vitals::default();
        vitals.wal.sustained = SECOND / 2;
        vitals.role.is_voter = true;
        vitals.role.other_voters = vec![MemberId(2), MemberId(3)];
        vitals.role.followers = vec![(MemberId(2), Index(2)), (MemberId(3), Index(1))];
        let report = Response::Report(Report { can_read: true, ..Report::default() });
        let mut handovers = Handovers::new(SECOND);
        let mut decisions = Vec::new();
        let mut decision = Decision::Stay;
        for second in 0..seconds {
            vitals.role.is_leader = !matches!(decision, Decision::HandOver(_));
            let responses = vec![(MemberId(2), report), (MemberId(3), report)];
            let diagnosis = Diagnosis { vitals: &vitals, symptoms: Symptoms::of(&vitals, SECOND), responses };
            decision = handovers.check(second * SECOND, &diagnosis, Duration::ZERO);
            if decision != Decision::Stay {
                decisions.push((second, decision));
            }
        }
        decisions
    }

    #[test]
    fn slow_leader_outwaits_a_hiccup_and_checkpoints_before_it_transfers() {
        let transfer = Decision::HandOver(Handover::Transfer(MemberId(2)));
        assert_eq!(decisions(10), [(1, Decision::CheckpointLeases), (2, transfer)]);
    }

    #[test]
    fn handovers_that_do_not_help_become_rare() {
        let handovers = decisions(2_000).into_iter().filter(|(_, decision)| matches!(decision, Decision::HandOver(_)));
        assert_eq!(handovers.map(|(second, _)| second).collect::<Vec<_>>(), [2, 34, 336, 1_238]);
    }
}
