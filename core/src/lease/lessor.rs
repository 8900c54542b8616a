//! The leader's lease timers: tracks deadlines and decides which leases to revoke and checkpoint.
//!
//! The lessor has no clock. Each call receives the time, in milliseconds of one monotonic clock. It gives three
//! guarantees:
//!
//! - **Never early.** A lease is not revoked until its TTL has passed since the last acknowledged renewal. A deposed
//!   leader can acknowledge renewals for at most [`LessorConfig::extension`] after it last confirmed its leadership,
//!   and a new leader extends every lease from an earlier term by the same amount. So no acknowledgement promises more
//!   than the new leader grants. A lease with a stored checkpoint is not extended, because no renewal was acknowledged
//!   since the checkpoint.
//! - **Bounded lateness.** Expiry is late by at most one tick per [`LessorConfig::revokes_max`] leases that expire
//!   together. A leader change adds at most the extension plus the time since the last checkpoint, which is at most the
//!   smaller of the TTL and the checkpoint interval. A leader that shuts down gracefully or transfers leadership
//!   checkpoints all leases first ([`Lessor::remember`]), which adds less than a second.
//! - **Queued renewals go first.** After a stall (a process pause, a starved machine), renewals are queued that could
//!   not be processed while the clock advanced (etcd issue 15247). So nothing is revoked until leadership is confirmed
//!   again and a grace period has passed.
//!
//! Invariant: a renewal is acknowledged only while no checkpoint of the lease is stored or in flight, because that
//! checkpoint would outlive this leader.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::Bound;

use super::table::LeaseRow;
use crate::command::LeaseCheckpoint;
use crate::ids::{LeaseId, Term};
use crate::mutants::mutated;

/// The lessor's durations, in milliseconds, and limits.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct LessorConfig {
    /// The election timeout. A new leader extends every lease by this much, and a leadership confirmation is valid for
    /// this long.
    pub extension: u64,
    /// A longer interval between two ticks counts as a stall.
    pub gap: u64,
    /// How long queued renewals get to complete after a stall.
    pub grace: u64,
    /// How long revocation is postponed while a renewal waits for Raft.
    pub hold: u64,
    /// How often the remaining TTL of a long lease is checkpointed.
    pub checkpoint_interval: u64,
    /// The delay before retrying a checkpoint, or a revocation that may have reached the Raft log.
    pub retry: u64,
    /// Maximum revocations per tick.
    pub revokes_max: usize,
    /// Maximum checkpoints per tick.
    pub checkpoints_max: usize,
}

/// The actions that the caller must take after a tick.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct LeaseActions {
    /// Confirm leadership in this term, with a request issued no earlier than now.
    pub prove: Option<Term>,
    /// Leases to revoke in this term.
    pub revoke: Vec<LeaseId>,
    /// Checkpoints to propose in this term.
    pub checkpoint: Vec<LeaseCheckpoint>,
}

/// How a revocation or checkpoint failed.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Failure {
    /// The proposal did not reach the Raft log and never will, so it can be retried at once.
    Refused,
    /// The proposal was committed, but has no effect while an alarm is active.
    Rejected,
    /// The outcome is unknown: the proposal may still commit.
    Unanswered,
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Renewal {
    /// The lease was renewed for its full TTL.
    Renewed {
        /// The granted TTL, in seconds.
        ttl: i64,
    },
    /// The lease does not exist.
    Missing,
    /// The lease is being revoked. Retry once the revocation has finished.
    Ending,
    /// The lease's checkpoint must be cleared through the Raft log in this term. Retry afterwards.
    Clear(Term),
    /// Leadership in this term must be confirmed first. Retry afterwards.
    Prove(Term),
    /// This member is not the leader.
    NotLeading,
}

/// The lessor of one member.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Lessor {
    pace: LessorConfig,
    role: Role,
    early: EarlyGrants,
}

/// The first leases granted in the latest term, with their grant times. A leader applies grants before its lessor is
/// promoted. These leases need no extension, because no earlier leader has renewed them.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct EarlyGrants {
    term: Term,
    granted: BTreeMap<LeaseId, u64>,
}

/// Maximum early grants to track. Further ones are treated like leases from an earlier leader.
const EARLY_GRANTS_MAX: usize = 4_096;

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
enum Role {
    /// Another member is the leader, or there is none.
    Following,
    /// This member was elected but has not yet confirmed its leadership.
    Gaining(Term),
    Leading(Leading),
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Leading {
    term: Term,
    /// The latest time at which this member is known to have been the leader.
    proved: u64,
    ticked: u64,
    /// The end of the last stall. Nothing is revoked while this is set.
    doubt: Option<u64>,
    leases: BTreeMap<LeaseId, Kept>,
    /// The scheduled revocation times. Excludes leases that are being revoked.
    ends: BTreeSet<(u64, LeaseId)>,
    /// The scheduled checkpoint times.
    checkpoints: BTreeSet<(u64, LeaseId)>,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Kept {
    /// The granted TTL, in seconds.
    ttl: i64,
    /// The lease is guaranteed to live until this time.
    deadline: u64,
    /// The scheduled revocation time, never before the deadline. `None` while a revocation is in flight.
    end: Option<u64>,
    /// A revocation's outcome is unknown: it may still commit.
    doomed: bool,
    checkpoint: Option<u64>,
    /// Whether the lease table holds a remaining TTL for this lease.
    stored: bool,
    /// The number of checkpoints that may still be applied.
    under_way: u32,
}

impl Lessor {
    #[must_use]
    pub const fn new(pace: LessorConfig) -> Self {
        Self { pace, role: Role::Following, early: EarlyGrants { term: Term(0), granted: BTreeMap::new() } }
    }

    /// The term in which this lessor manages leases, if it is promoted.
    #[must_use]
    pub const fn leading(&self) -> Option<Term> {
        match &self.role {
            Role::Leading(leading) => Some(leading.term),
            Role::Following | Role::Gaining(_) => None,
        }
    }

    /// Whether ticks can be skipped until the leader changes or a lease is granted.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        match &self.role {
            Role::Following => true,
            Role::Gaining(_) => false,
            Role::Leading(leading) => leading.leases.is_empty(),
        }
    }

    /// Advances time. `chosen` is the term in which this member believes it is the leader.
    pub fn tick(&mut self, now: u64, chosen: Option<Term>) -> LeaseActions {
        let Some(term) = chosen else {
            self.role = Role::Following;
            return LeaseActions::default();
        };
        if self.leading() != Some(term) {
            self.role = Role::Gaining(term);
            return LeaseActions { prove: Some(term), ..LeaseActions::default() };
        }
        let pace = self.pace;
        let Role::Leading(leading) = &mut self.role else { unreachable!("it leads in this term") };
        leading.note_tick(now, &pace);
        let prove = leading.wants_proof(now, &pace).then_some(term);
        let revoke = if leading.may_revoke(now, &pace) { leading.revoke(now, &pace) } else { Vec::new() };
        let checkpoint = leading.checkpoint(now, &pace);
        LeaseActions { prove, revoke, checkpoint }
    }

    /// Records that a request issued at `asked` confirmed leadership in `term`. Returns whether the caller must call
    /// [`Self::promote`].
    pub fn on_proof(&mut self, term: Term, asked: u64) -> bool {
        match &mut self.role {
            Role::Gaining(gaining) => *gaining == term,
            Role::Leading(leading) if leading.term == term => {
                leading.proved = leading.proved.max(asked);
                false
            }
            Role::Leading(_) | Role::Following => false,
        }
    }

    /// Takes over all leases in the table, which must reflect every entry from before `term`.
    pub fn promote(&mut self, term: Term, asked: u64, now: u64, rows: impl Iterator<Item = LeaseRow>) {
        assert!(self.role == Role::Gaining(term), "a lessor is promoted once, by its own proof");
        assert!(asked <= now, "time goes on");
        let pace = self.pace;
        let (early, is_own) = (core::mem::take(&mut self.early.granted), self.early.term == term);
        let kept = |row: LeaseRow| {
            if let Some(granted) = early.get(&row.id).filter(|_| is_own) {
                return (row.id, Kept::new(row.ttl, granted.saturating_add(millis(row.ttl)), 0 < row.remaining));
            }
            let is_stored = 0 < row.remaining;
            let allowance = if mutated!(RemainderForgotten) { row.ttl } else { row.allowance() };
            let extension = if is_stored { 0 } else { pace.extension };
            let deadline = now.saturating_add(millis(allowance)).saturating_add(extension);
            (row.id, Kept::new(row.ttl, deadline, is_stored))
        };
        let leases: BTreeMap<LeaseId, Kept> = rows.map(kept).collect();
        let ends = leases.iter().map(|(id, kept)| (kept.deadline, *id)).collect();
        let checkpoints = BTreeSet::new();
        let mut leading = Leading { term, proved: asked, ticked: now, doubt: None, leases, ends, checkpoints };
        let ids: Vec<LeaseId> = leading.leases.keys().copied().collect();
        for id in ids {
            leading.schedule_checkpoint(id, now, &self.pace);
        }
        self.role = Role::Leading(leading);
    }

    /// Records that an entry of `term` granted a lease. [`Self::on_lease`] must follow.
    pub fn on_granted(&mut self, id: LeaseId, term: Term, now: u64) {
        if self.early.term != term {
            self.early = EarlyGrants { term, granted: BTreeMap::new() };
        }
        if self.leading() != Some(term) && self.early.granted.len() < EARLY_GRANTS_MAX {
            self.early.granted.insert(id, now);
        }
    }

    /// Records that apply created a lease or updated its checkpoint.
    pub fn on_lease(&mut self, row: LeaseRow, now: u64) {
        let pace = self.pace;
        let Role::Leading(leading) = &mut self.role else { return };
        match leading.leases.get_mut(&row.id) {
            Some(kept) => {
                kept.stored = 0 < row.remaining;
                if kept.stored {
                    kept.under_way = kept.under_way.saturating_sub(1);
                }
            }
            None => {
                let deadline = now.saturating_add(millis(row.ttl));
                leading.leases.insert(row.id, Kept::new(row.ttl, deadline, false));
                leading.ends.insert((deadline, row.id));
            }
        }
        leading.schedule_checkpoint(row.id, now, &pace);
    }

    /// Records that apply removed a lease.
    pub fn on_removed(&mut self, id: LeaseId) {
        self.early.granted.remove(&id);
        let Role::Leading(leading) = &mut self.role else { return };
        if let Some(kept) = leading.leases.remove(&id) {
            leading.forget_moments(id, &kept);
        }
    }

    /// Renews a lease. `now` must be read after the request was received.
    pub fn renew(&mut self, id: LeaseId, now: u64) -> Renewal {
        let pace = self.pace;
        let leading = match &mut self.role {
            Role::Leading(leading) => leading,
            Role::Gaining(term) => return Renewal::Prove(*term),
            Role::Following => return Renewal::NotLeading,
        };
        if leading.proved.saturating_add(pace.extension) < now && !mutated!(RenewedUnproved) {
            // The client renewed in time, and confirming leadership can take long on a slow disk.
            leading.spare(id, now.saturating_add(pace.hold));
            return Renewal::Prove(leading.term);
        }
        let Some(kept) = leading.leases.get_mut(&id) else { return Renewal::Missing };
        let Some(end) = kept.end.filter(|_| !kept.doomed) else {
            let ttl = kept.ttl;
            return if mutated!(EndingRenewed) { Renewal::Renewed { ttl } } else { Renewal::Ending };
        };
        let needs_clear = (kept.stored || 0 < kept.under_way) && !mutated!(RemainderKept);
        if needs_clear {
            // Do not let the lease expire while the renewal waits for the checkpoint to be cleared.
            leading.spare(id, now.saturating_add(pace.hold));
            return Renewal::Clear(leading.term);
        }
        let ttl = kept.ttl;
        let deadline = now.saturating_add(millis(ttl)).max(kept.deadline);
        (kept.deadline, kept.end) = (deadline, Some(deadline));
        leading.ends.remove(&(end, id));
        leading.ends.insert((deadline, id));
        leading.schedule_checkpoint(id, now, &pace);
        Renewal::Renewed { ttl }
    }

    /// Records that a revocation failed in `term`. A dropped proposal is retried on the next tick. Otherwise the period
    /// in which proposals are dropped, such as a leadership transfer to an absent member, would add to the lease's
    /// lifetime.
    pub fn on_revoke_failed(&mut self, term: Term, id: LeaseId, why: Failure, now: u64) {
        let again = if why == Failure::Refused { now } else { now.saturating_add(self.pace.retry) };
        let Role::Leading(leading) = &mut self.role else { return };
        if leading.term == term
            && let Some(kept) = leading.leases.get_mut(&id)
            && kept.end.is_none()
        {
            kept.end = Some(again);
            kept.doomed |= why == Failure::Unanswered;
            leading.ends.insert((again, id));
        }
    }

    /// Records that a checkpoint failed in `term`.
    pub fn on_checkpoint_failed(&mut self, term: Term, id: LeaseId, why: Failure, now: u64) {
        let retry = now.saturating_add(self.pace.retry);
        let Role::Leading(leading) = &mut self.role else { return };
        if leading.term == term
            && let Some(kept) = leading.leases.get_mut(&id)
            && 0 < kept.under_way
        {
            kept.under_way -= 1;
            kept.stored |= why == Failure::Unanswered;
            // Do not retry a checkpoint that may still commit: with two in flight, it would be unclear which one a
            // clear came after.
            leading.set_checkpoint(id, (why != Failure::Unanswered).then_some(retry));
        }
    }

    /// Checkpoints the leases after `after`, for a leader that is about to shut down or transfer leadership. Visits at
    /// most one batch of leases. Returns the checkpoints and the ID to resume after, or `None` if no lease is left.
    pub fn remember(&mut self, after: Option<LeaseId>, now: u64) -> (Vec<LeaseCheckpoint>, Option<LeaseId>) {
        let most = self.pace.checkpoints_max;
        let Role::Leading(leading) = &mut self.role else { return (Vec::new(), None) };
        let behind = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let ids: Vec<LeaseId> = leading.leases.range(behind).map(|(id, _)| *id).take(most).collect();
        let checkpoints = ids.iter().filter_map(|id| leading.remember(*id, now)).collect();
        (checkpoints, ids.last().copied().filter(|_| ids.len() == most))
    }

    /// The remaining TTL in milliseconds, or zero if the lease has expired but is not yet revoked. `None` if the lease
    /// does not exist or this member is not the leader.
    #[must_use]
    pub fn remaining(&self, id: LeaseId, now: u64) -> Option<u64> {
        let Role::Leading(leading) = &self.role else { return None };
        leading.leases.get(&id).map(|kept| kept.deadline.saturating_sub(now))
    }

    /// All leases, earliest deadline first. `None` if this member is not the leader.
    #[must_use]
    pub fn by_deadline(&self) -> Option<Vec<LeaseId>> {
        let Role::Leading(leading) = &self.role else { return None };
        let mut all: Vec<(u64, LeaseId)> = leading.leases.iter().map(|(id, kept)| (kept.deadline, *id)).collect();
        all.sort_unstable();
        Some(all.into_iter().map(|(_, id)| id).collect())
    }
}

impl Kept {
    const fn new(ttl: i64, deadline: u64, stored: bool) -> Self {
        Self { ttl, deadline, end: Some(deadline), doomed: false, checkpoint: None, stored, under_way: 0 }
    }
}

impl Leading {
    /// Postpones a lease's revocation to `until`, unless it is scheduled later or in flight. The deadline is unchanged.
    fn spare(&mut self, id: LeaseId, until: u64) {
        let Some(kept) = self.leases.get_mut(&id).filter(|kept| !kept.doomed) else { return };
        if let Some(end) = kept.end.filter(|end| *end < until) {
            kept.end = Some(until);
            self.ends.remove(&(end, id));
            self.ends.insert((until, id));
        }
    }

    fn note_tick(&mut self, now: u64, pace: &LessorConfig) {
        assert!(self.ticked <= now, "time goes on");
        if pace.gap < now - self.ticked && !mutated!(NoGrace) {
            self.doubt = Some(now);
        }
        self.ticked = now;
        if self.doubt.is_some_and(|since| since <= self.proved && pace.grace <= now - since) {
            self.doubt = None;
        }
    }

    fn wants_proof(&self, now: u64, pace: &LessorConfig) -> bool {
        let is_old = self.proved.saturating_add(pace.extension / 2) <= now && !self.leases.is_empty();
        is_old || self.doubt.is_some_and(|since| self.proved < since)
    }

    fn may_revoke(&self, now: u64, pace: &LessorConfig) -> bool {
        let is_proved = now <= self.proved.saturating_add(pace.extension) || mutated!(NoGrace);
        self.doubt.is_none() && is_proved
    }

    fn revoke(&mut self, now: u64, pace: &LessorConfig) -> Vec<LeaseId> {
        let due: Vec<(u64, LeaseId)> =
            self.ends.iter().take_while(|(end, _)| *end <= now).take(pace.revokes_max).copied().collect();
        for (end, id) in &due {
            self.ends.remove(&(*end, *id));
            let kept = self.leases.get_mut(id).expect("only leases end");
            assert!(kept.deadline <= now, "never early");
            kept.end = None;
            self.set_checkpoint(*id, None);
        }
        due.into_iter().map(|(_, id)| id).collect()
    }

    fn checkpoint(&mut self, now: u64, pace: &LessorConfig) -> Vec<LeaseCheckpoint> {
        let is_due = |(at, _): &&(u64, LeaseId)| *at <= now;
        let due: Vec<LeaseId> =
            self.checkpoints.iter().take_while(is_due).take(pace.checkpoints_max).map(|(_, id)| *id).collect();
        let mut checkpoints = Vec::with_capacity(due.len());
        for id in due {
            self.set_checkpoint(id, None);
            let kept = self.leases.get_mut(&id).expect("only leases are remembered");
            // Round up, because the stored value may become the next leader's deadline.
            let remaining_ttl = seconds_up(kept.deadline.saturating_sub(now));
            if 0 < remaining_ttl && remaining_ttl < kept.ttl {
                kept.under_way += 1;
                checkpoints.push(LeaseCheckpoint { id, remaining_ttl });
            } else {
                self.schedule_checkpoint(id, now, pace);
            }
        }
        checkpoints
    }

    /// Checkpoints a lease that is not being revoked. An expired lease gets one second, because zero means the full
    /// TTL. A lease that a new leader's extension took above its TTL is skipped: the next leader's extension covers it.
    fn remember(&mut self, id: LeaseId, now: u64) -> Option<LeaseCheckpoint> {
        let kept = self.leases.get_mut(&id).filter(|kept| kept.end.is_some() && kept.under_way == 0)?;
        let remaining_ttl = seconds_up(kept.deadline.saturating_sub(now)).max(1);
        if kept.ttl < remaining_ttl {
            return None;
        }
        kept.under_way += 1;
        self.set_checkpoint(id, None);
        Some(LeaseCheckpoint { id, remaining_ttl })
    }

    /// Schedules a checkpoint one interval from now if the lease outlives that interval.
    fn schedule_checkpoint(&mut self, id: LeaseId, now: u64, pace: &LessorConfig) {
        let Some(kept) = self.leases.get(&id) else { return };
        let is_long = pace.checkpoint_interval < kept.deadline.saturating_sub(now);
        let is_wanted = is_long && kept.end.is_some();
        self.set_checkpoint(id, is_wanted.then(|| now.saturating_add(pace.checkpoint_interval)));
    }

    fn set_checkpoint(&mut self, id: LeaseId, at: Option<u64>) {
        let Some(kept) = self.leases.get_mut(&id) else { return };
        if let Some(old) = core::mem::replace(&mut kept.checkpoint, at) {
            self.checkpoints.remove(&(old, id));
        }
        if let Some(at) = at {
            self.checkpoints.insert((at, id));
        }
    }

    fn forget_moments(&mut self, id: LeaseId, kept: &Kept) {
        if let Some(end) = kept.end {
            self.ends.remove(&(end, id));
        }
        if let Some(at) = kept.checkpoint {
            self.checkpoints.remove(&(at, id));
        }
    }
}

/// Converts a TTL in seconds to milliseconds. Negative values become zero.
fn millis(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}

fn seconds_up(millis: u64) -> i64 {
    i64::try_from(millis.div_ceil(1000)).unwrap_or(i64::MAX)
}
