//! Decides when a sick leader gives up leadership.
//!
//! A leader whose disk is slow *transfers* leadership to a faster follower. A leader whose appends are lost cannot do
//! that, because a transferee needs its whole log, so it *steps down*. It also steps down if a transfer times out.
//!
//! Every handover interrupts clients. If each leader in turn has the same trouble, elections must not add to it, so
//! each handover makes the member wait longer before its next one.
//!
//! Invariant: only a leader hands over, and only with evidence from its peers that a successor would do better.

use core::time::Duration;

use super::condition::HOLD;
use super::diagnosis::Diagnosis;
use super::streak::Streak;
use crate::ids::MemberId;
use crate::mutants::mutated;

/// Election timeouts after which an earlier handover no longer delays the next.
const BACKOFF_RESET: u32 = 120;
/// The most election timeouts for which a leader waits.
const BACKOFF_MAX: u32 = 32;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Handover {
    Transfer(MemberId),
    StepDown,
}

/// What the member has observed since it became the leader.
#[derive(Clone, Copy, Debug, Default)]
struct Evidence {
    loses_appends: Streak,
    has_faster_follower: Streak,
    /// When the transfer in progress counts as failed.
    transfer_deadline: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct Backoff {
    handed_over_at: Duration,
    /// The election timeouts for which the trouble must last before the next handover.
    wait: u32,
}

#[derive(Debug, Default)]
pub(super) struct Handovers {
    election: Duration,
    evidence: Evidence,
    backoff: Option<Backoff>,
}

impl Handovers {
    pub(super) fn new(election: Duration) -> Self {
        Self { election, ..Self::default() }
    }

    pub(super) fn has_just_handed_over(&self, now: Duration) -> bool {
        self.backoff.is_some_and(|backoff| now < backoff.handed_over_at + HOLD * self.election)
    }

    /// `commit_stall` is how long the leader has had uncommitted entries without committing any.
    pub(super) fn check(
        &mut self,
        now: Duration,
        diagnosis: &Diagnosis<'_>,
        commit_stall: Duration,
    ) -> Option<Handover> {
        if !diagnosis.vitals.role.is_leader {
            self.evidence = Evidence::default();
            return None;
        }
        let wait = match self.backoff {
            Some(backoff) if now < backoff.handed_over_at + BACKOFF_RESET * self.election => backoff.wait,
            Some(_) | None => 1,
        };
        let handover = self.choose(now, diagnosis, commit_stall, wait * self.election)?;
        self.backoff = Some(Backoff { handed_over_at: now, wait: (2 * wait).min(BACKOFF_MAX) });
        Some(handover)
    }

    fn choose(
        &mut self,
        now: Duration,
        diagnosis: &Diagnosis<'_>,
        commit_stall: Duration,
        wait: Duration,
    ) -> Option<Handover> {
        let evidence = &mut self.evidence;
        let mut loses_appends = wait <= commit_stall && diagnosis.are_appends_lost(commit_stall);
        if mutated!(StuckLeaderStays) {
            loses_appends = false;
        }
        let mut transferee = if diagnosis.is_dispensable() { diagnosis.transferee() } else { None };
        if mutated!(SlowLeaderStays) {
            transferee = None;
        }
        let is_stuck = evidence.loses_appends.confirm(now, loses_appends);
        let slow_for = evidence.has_faster_follower.update(now, transferee.is_some());
        let has_transfer_failed = evidence.transfer_deadline.take_if(|deadline| *deadline <= now).is_some();
        if is_stuck || has_transfer_failed && transferee.is_some() {
            return Some(Handover::StepDown);
        }
        let transferee = transferee?;
        assert!(diagnosis.vitals.role.other_voters.contains(&transferee), "only a voter can lead");
        if slow_for < wait || evidence.transfer_deadline.is_some() {
            return None;
        }
        evidence.transfer_deadline = Some(now + self.election);
        Some(Handover::Transfer(transferee))
    }
}
