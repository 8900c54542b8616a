//! The leader's lease timers: tracks deadlines and decides which leases to revoke and checkpoint.
//!
//! The lessor has no clock. Each call receives the time, in milliseconds of one monotonic clock. It gives three
//! guarantees:
//!
//! - **Never early.** A lease is not revoked until its TTL has passed since the last acknowledged renewal. The caller
//!   acknowledges a renewal only after a quorum has confirmed the lessor's term, in a round that started after the
//!   renewal arrived. Any later leader therefore starts its timers after that arrival. Renewals through etcd
//!   ([`Lessor::is_confirmed`]) or an earlier detcd member rely on an older confirmation, so a new leader also adds
//!   [`LessorConfig::extension`] to every lease from an earlier term. A lease with a stored checkpoint is not extended,
//!   because no renewal was acknowledged since then.
//! - **Bounded lateness.** Expiry is late by at most one tick per [`LessorConfig::revokes_max`] leases that expire
//!   together. Leases with many keys also wait for each other ([`Lessor::tick_paced`]).
//!   A leader change adds at most the extension plus the time since the last checkpoint, which is at most the
//!   smaller of the TTL and the checkpoint interval. A leader that shuts down gracefully or transfers leadership
//!   checkpoints idle leases first ([`Lessor::checkpoint_all`]), which adds less than a second.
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
    /// The election timeout. A new leader extends every lease by this much, and a leadership confirmation permits
    /// revocations for this long.
    pub extension: u64,
    /// A longer interval between two ticks counts as a stall.
    pub stall_threshold: u64,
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
    /// The number of deleted keys after which a tick proposes no more revocations.
    pub revoked_keys_max: usize,
    /// Maximum checkpoints per tick.
    pub checkpoints_max: usize,
}

/// The actions that the caller must take after a tick.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct LeaseActions {
    /// Confirm leadership in this term, with a request issued no earlier than now.
    pub confirm_leadership: Option<Term>,
    /// Leases to revoke in this term.
    pub revoke: Vec<LeaseId>,
    /// Checkpoints to propose in this term.
    pub checkpoint: Vec<LeaseCheckpoint>,
}

/// How a revocation or checkpoint failed.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Failure {
    /// The proposal did not reach the Raft log and never will, so it can be retried at once.
    Dropped,
    /// The proposal was committed, but has no effect while an alarm is active.
    Rejected,
    /// The outcome is unknown: the proposal may still commit.
    Indeterminate,
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Renewal {
    /// The lease was renewed for its full TTL. Confirm leadership before acknowledging that.
    Renewed {
        /// The granted TTL, in seconds.
        ttl: i64,
    },
    /// The lease does not exist.
    Missing,
    /// The lease is being revoked. Retry once the revocation has finished.
    Revoking,
    /// The lease's checkpoint must be cleared through the Raft log in this term. Retry afterwards.
    ClearCheckpoint(Term),
    /// The lessor must be promoted in this term first. Retry afterwards.
    ConfirmLeadership(Term),
    /// This member is not the leader.
    NotLeading,
}

/// The lessor of one member.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Lessor {
    config: LessorConfig,
    role: Role,
    early_grants: EarlyGrants,
}

/// The first leases granted in the latest term, with their grant times. A leader applies grants before its lessor is
/// promoted. These leases need no extension, because no earlier leader has renewed them.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct EarlyGrants {
    term: Term,
    granted: BTreeMap<LeaseId, u64>,
}

/// A lease with at most this many keys does not wait for larger ones to be revoked.
const SMALL_LEASE_KEYS_MAX: usize = 40;

/// With a TTL of up to this many seconds, a client may not have the time to clear a checkpoint on a slow disk.
const SHORT_TTL_MAX: i64 = 10;

/// Maximum early grants to track. Further ones are treated like leases from an earlier leader.
const EARLY_GRANTS_MAX: usize = 4_096;

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
enum Role {
    /// Another member is the leader, or there is none.
    Following,
    /// This member was elected but has not yet confirmed its leadership.
    Elected(Term),
    Leading(Leading),
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Leading {
    term: Term,
    /// The latest time at which this member is known to have been the leader.
    confirmed_at: u64,
    last_tick: u64,
    /// The end of the last stall. Nothing is revoked while this is set.
    resumed_at: Option<u64>,
    leases: BTreeMap<LeaseId, TrackedLease>,
    /// The scheduled revocation times. Excludes leases that are being revoked.
    revocations: BTreeSet<(u64, LeaseId)>,
    /// The scheduled checkpoint times.
    checkpoints: BTreeSet<(u64, LeaseId)>,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct TrackedLease {
    /// The granted TTL, in seconds.
    ttl: i64,
    /// The lease is guaranteed to live until this time.
    deadline: u64,
    /// The scheduled revocation time, never before the deadline. `None` while a revocation is in flight.
    revoke_at: Option<u64>,
    /// A revocation's outcome is unknown: it may still commit.
    may_be_revoked: bool,
    checkpoint_at: Option<u64>,
    /// Whether the lease table holds a remaining TTL for this lease.
    has_checkpoint: bool,
    /// The number of checkpoints that may still be applied.
    checkpoints_in_flight: u32,
    /// Until this time, [`Lessor::checkpoint_all`] skips the lease, because its client is renewing it.
    active_until: u64,
}

impl Lessor {
    #[must_use]
    pub const fn new(config: LessorConfig) -> Self {
        Self { config, role: Role::Following, early_grants: EarlyGrants { term: Term(0), granted: BTreeMap::new() } }
    }

    /// The term in which this lessor manages leases, if it is promoted.
    #[must_use]
    pub const fn leading(&self) -> Option<Term> {
        match &self.role {
            Role::Leading(leading) => Some(leading.term),
            Role::Following | Role::Elected(_) => None,
        }
    }

    /// Whether leadership in `term` was confirmed so recently that a later leader's extension covers a renewal now.
    #[must_use]
    pub fn is_confirmed(&self, term: Term, now: u64) -> bool {
        matches!(&self.role, Role::Leading(leading) if leading.term == term && leading.is_confirmed(now, &self.config))
    }

    /// Whether ticks can be skipped until the leader changes or a lease is granted.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        match &self.role {
            Role::Following => true,
            Role::Elected(_) => false,
            Role::Leading(leading) => leading.leases.is_empty(),
        }
    }

    /// Records the term in which this member believes it is the leader. A new term requires a new promotion.
    pub fn on_leader_term(&mut self, leader_term: Option<Term>) {
        match leader_term {
            None => self.role = Role::Following,
            Some(term) if self.leading() != Some(term) => self.role = Role::Elected(term),
            Some(_) => {}
        }
    }

    /// Advances time. `leader_term` is the term in which this member believes it is the leader.
    pub fn tick(&mut self, now: u64, leader_term: Option<Term>) -> LeaseActions {
        self.tick_paced(now, leader_term, |_| 0)
    }

    /// Like [`Self::tick`], but spreads the revocations of leases with many keys over several ticks, because other
    /// writes wait while keys are deleted. They never delay a lease with few keys.
    pub fn tick_paced(
        &mut self,
        now: u64,
        leader_term: Option<Term>,
        key_count: impl Fn(LeaseId) -> usize,
    ) -> LeaseActions {
        self.on_leader_term(leader_term);
        let config = self.config;
        let Role::Leading(leading) = &mut self.role else {
            return LeaseActions { confirm_leadership: leader_term, ..LeaseActions::default() };
        };
        leading.record_tick(now, &config);
        let confirm_leadership = leading.needs_confirmation(now, &config).then_some(leading.term);
        let revoke =
            if leading.may_revoke(now, &config) { leading.revoke(now, &config, key_count) } else { Vec::new() };
        let checkpoint = leading.checkpoint(now, &config);
        LeaseActions { confirm_leadership, revoke, checkpoint }
    }

    /// Records that a request issued at `requested_at` confirmed leadership in `term`. Returns whether the caller must
    /// call [`Self::promote`].
    pub fn on_leadership_confirmed(&mut self, term: Term, requested_at: u64) -> bool {
        match &mut self.role {
            Role::Elected(elected_term) => *elected_term == term,
            Role::Leading(leading) if leading.term == term => {
                leading.confirmed_at = leading.confirmed_at.max(requested_at);
                false
            }
            Role::Leading(_) | Role::Following => false,
        }
    }

    /// Takes over all leases in the table, which must reflect every entry from before `term`.
    pub fn promote(&mut self, term: Term, requested_at: u64, now: u64, rows: impl Iterator<Item = LeaseRow>) {
        assert!(
            self.role == Role::Elected(term),
            "a lessor is promoted once, after leadership is confirmed in its term"
        );
        assert!(requested_at <= now, "time must be monotonic");
        let config = self.config;
        let early = core::mem::take(&mut self.early_grants.granted);
        let is_same_term = self.early_grants.term == term;
        let track = |row: LeaseRow| {
            if let Some(granted_at) = early.get(&row.id).filter(|_| is_same_term) {
                return (
                    row.id,
                    TrackedLease::new(row.ttl, granted_at.saturating_add(millis(row.ttl)), 0 < row.remaining),
                );
            }
            let has_checkpoint = 0 < row.remaining;
            let mut allowance = row.remaining_ttl();
            if mutated!(RemainderForgotten) {
                allowance = row.ttl;
            }
            let extension = if has_checkpoint { 0 } else { config.extension };
            let deadline = now.saturating_add(millis(allowance)).saturating_add(extension);
            (row.id, TrackedLease::new(row.ttl, deadline, has_checkpoint))
        };
        let leases: BTreeMap<LeaseId, TrackedLease> = rows.map(track).collect();
        let revocations = leases.iter().map(|(id, lease)| (lease.deadline, *id)).collect();
        let checkpoints = BTreeSet::new();
        let mut leading = Leading {
            term,
            confirmed_at: requested_at,
            last_tick: now,
            resumed_at: None,
            leases,
            revocations,
            checkpoints,
        };
        let ids: Vec<LeaseId> = leading.leases.keys().copied().collect();
        for id in ids {
            leading.schedule_checkpoint(id, now, &self.config);
        }
        self.role = Role::Leading(leading);
    }

    /// Records that an entry of `term` granted a lease. [`Self::on_lease`] must follow.
    pub fn on_granted(&mut self, id: LeaseId, term: Term, now: u64) {
        if self.early_grants.term != term {
            self.early_grants = EarlyGrants { term, granted: BTreeMap::new() };
        }
        if self.leading() != Some(term) && self.early_grants.granted.len() < EARLY_GRANTS_MAX {
            self.early_grants.granted.insert(id, now);
        }
    }

    /// Records that apply created a lease or updated its checkpoint.
    pub fn on_lease(&mut self, row: LeaseRow, now: u64) {
        let config = self.config;
        let Role::Leading(leading) = &mut self.role else { return };
        match leading.leases.get_mut(&row.id) {
            Some(lease) => {
                lease.has_checkpoint = 0 < row.remaining;
                if lease.has_checkpoint {
                    lease.checkpoints_in_flight = lease.checkpoints_in_flight.saturating_sub(1);
                }
            }
            None => {
                let deadline = now.saturating_add(millis(row.ttl));
                leading.leases.insert(row.id, TrackedLease::new(row.ttl, deadline, false));
                leading.revocations.insert((deadline, row.id));
            }
        }
        leading.schedule_checkpoint(row.id, now, &config);
    }

    /// Records that apply removed a lease.
    pub fn on_removed(&mut self, id: LeaseId) {
        self.early_grants.granted.remove(&id);
        let Role::Leading(leading) = &mut self.role else { return };
        if let Some(lease) = leading.leases.remove(&id) {
            leading.unschedule(id, &lease);
        }
    }

    /// Renews a lease. `now` must be read after the request was received.
    pub fn renew(&mut self, id: LeaseId, now: u64) -> Renewal {
        let config = self.config;
        let leading = match &mut self.role {
            Role::Leading(leading) => leading,
            Role::Elected(term) => return Renewal::ConfirmLeadership(*term),
            Role::Following => return Renewal::NotLeading,
        };
        let Some(lease) = leading.leases.get_mut(&id) else { return Renewal::Missing };
        let Some(revoke_at) = lease.revoke_at.filter(|_| !lease.may_be_revoked) else {
            if mutated!(EndingRenewed) {
                return Renewal::Renewed { ttl: lease.ttl };
            }
            return Renewal::Revoking;
        };
        let mut needs_clear = lease.has_checkpoint || 0 < lease.checkpoints_in_flight;
        if mutated!(RemainderKept) {
            needs_clear = false;
        }
        if needs_clear {
            lease.active_until = now.saturating_add(config.hold);
            // Do not let the lease expire while the renewal waits for the checkpoint to be cleared.
            leading.postpone_revocation(id, now.saturating_add(config.hold));
            return Renewal::ClearCheckpoint(leading.term);
        }
        let ttl = lease.ttl;
        // Clients renew after a third of the TTL. A long lease is skipped only while this renewal is being confirmed.
        let active_millis = if ttl <= SHORT_TTL_MAX { millis(ttl) / 3 * 2 } else { config.extension };
        lease.active_until = now.saturating_add(active_millis);
        let deadline = now.saturating_add(millis(ttl)).max(lease.deadline);
        (lease.deadline, lease.revoke_at) = (deadline, Some(deadline));
        leading.revocations.remove(&(revoke_at, id));
        leading.revocations.insert((deadline, id));
        leading.schedule_checkpoint(id, now, &config);
        Renewal::Renewed { ttl }
    }

    /// Records that a revocation failed in `term`. A dropped proposal is retried on the next tick. Otherwise the period
    /// in which proposals are dropped, such as a leadership transfer to an absent member, would add to the lease's
    /// lifetime.
    pub fn on_revoke_failed(&mut self, term: Term, id: LeaseId, failure: Failure, now: u64) {
        let retry_at = if failure == Failure::Dropped { now } else { now.saturating_add(self.config.retry) };
        let Role::Leading(leading) = &mut self.role else { return };
        if leading.term == term
            && let Some(lease) = leading.leases.get_mut(&id)
            && lease.revoke_at.is_none()
        {
            lease.revoke_at = Some(retry_at);
            lease.may_be_revoked |= failure == Failure::Indeterminate;
            leading.revocations.insert((retry_at, id));
        }
    }

    /// Records that a checkpoint failed in `term`.
    pub fn on_checkpoint_failed(&mut self, term: Term, id: LeaseId, failure: Failure, now: u64) {
        let retry_at = now.saturating_add(self.config.retry);
        let Role::Leading(leading) = &mut self.role else { return };
        if leading.term == term
            && let Some(lease) = leading.leases.get_mut(&id)
            && 0 < lease.checkpoints_in_flight
        {
            lease.checkpoints_in_flight -= 1;
            lease.has_checkpoint |= failure == Failure::Indeterminate;
            // Do not retry a checkpoint that may still commit: with two in flight, it would be unclear which one a
            // clear came after.
            leading.set_checkpoint(id, (failure != Failure::Indeterminate).then_some(retry_at));
        }
    }

    /// Checkpoints the leases after `after`, for a leader that is about to shut down or transfer leadership. Visits at
    /// most one batch of leases. Returns the checkpoints and the ID to resume after, or `None` if no lease is left.
    pub fn checkpoint_all(&mut self, after: Option<LeaseId>, now: u64) -> (Vec<LeaseCheckpoint>, Option<LeaseId>) {
        let batch_size = self.config.checkpoints_max;
        let Role::Leading(leading) = &mut self.role else { return (Vec::new(), None) };
        let bounds = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let ids: Vec<LeaseId> = leading.leases.range(bounds).map(|(id, _)| *id).take(batch_size).collect();
        let checkpoints = ids.iter().filter_map(|id| leading.checkpoint_now(*id, now)).collect();
        (checkpoints, ids.last().copied().filter(|_| ids.len() == batch_size))
    }

    /// The remaining TTL in milliseconds, or zero if the lease has expired but is not yet revoked. `None` if the lease
    /// does not exist or this member is not the leader.
    #[must_use]
    pub fn remaining(&self, id: LeaseId, now: u64) -> Option<u64> {
        let Role::Leading(leading) = &self.role else { return None };
        leading.leases.get(&id).map(|lease| lease.deadline.saturating_sub(now))
    }

    /// All leases, earliest deadline first. `None` if this member is not the leader.
    #[must_use]
    pub fn by_deadline(&self) -> Option<Vec<LeaseId>> {
        let Role::Leading(leading) = &self.role else { return None };
        let mut all: Vec<(u64, LeaseId)> = leading.leases.iter().map(|(id, lease)| (lease.deadline, *id)).collect();
        all.sort_unstable();
        Some(all.into_iter().map(|(_, id)| id).collect())
    }
}

impl TrackedLease {
    const fn new(ttl: i64, deadline: u64, has_checkpoint: bool) -> Self {
        Self {
            ttl,
            deadline,
            revoke_at: Some(deadline),
            may_be_revoked: false,
            checkpoint_at: None,
            has_checkpoint,
            checkpoints_in_flight: 0,
            active_until: 0,
        }
    }
}

impl Leading {
    /// Postpones a lease's revocation to `until`, unless it is scheduled later or in flight. The deadline is unchanged.
    fn postpone_revocation(&mut self, id: LeaseId, until: u64) {
        let Some(lease) = self.leases.get_mut(&id).filter(|lease| !lease.may_be_revoked) else { return };
        if let Some(revoke_at) = lease.revoke_at.filter(|revoke_at| *revoke_at < until) {
            lease.revoke_at = Some(until);
            self.revocations.remove(&(revoke_at, id));
            self.revocations.insert((until, id));
        }
    }

    fn record_tick(&mut self, now: u64, config: &LessorConfig) {
        assert!(self.last_tick <= now, "time must be monotonic");
        let mut has_stalled = config.stall_threshold < now - self.last_tick;
        if mutated!(NoGrace) {
            has_stalled = false;
        }
        if has_stalled {
            self.resumed_at = Some(now);
        }
        self.last_tick = now;
        if self.resumed_at.is_some_and(|since| since <= self.confirmed_at && config.grace <= now - since) {
            self.resumed_at = None;
        }
    }

    fn needs_confirmation(&self, now: u64, config: &LessorConfig) -> bool {
        let is_stale = self.confirmed_at.saturating_add(config.extension / 2) <= now && !self.leases.is_empty();
        is_stale || self.resumed_at.is_some_and(|since| self.confirmed_at < since)
    }

    fn may_revoke(&self, now: u64, config: &LessorConfig) -> bool {
        if mutated!(NoGrace) {
            return self.resumed_at.is_none();
        }
        self.resumed_at.is_none() && self.is_confirmed(now, config)
    }

    const fn is_confirmed(&self, now: u64, config: &LessorConfig) -> bool {
        now <= self.confirmed_at.saturating_add(config.extension)
    }

    fn revoke(&mut self, now: u64, config: &LessorConfig, key_count: impl Fn(LeaseId) -> usize) -> Vec<LeaseId> {
        let (mut all_keys, mut small_lease_keys) = (0, 0);
        let mut due = Vec::new();
        for &(revoke_at, id) in &self.revocations {
            if now < revoke_at || config.revokes_max <= due.len() || config.revoked_keys_max <= small_lease_keys {
                break;
            }
            let keys = key_count(id);
            if keys <= SMALL_LEASE_KEYS_MAX {
                small_lease_keys += keys;
            } else if config.revoked_keys_max <= all_keys {
                continue;
            }
            all_keys += keys;
            due.push((revoke_at, id));
        }
        for (revoke_at, id) in &due {
            self.revocations.remove(&(*revoke_at, *id));
            let lease = self.leases.get_mut(id).expect("a scheduled revocation has a lease");
            assert!(lease.deadline <= now, "a lease must not be revoked before its deadline");
            lease.revoke_at = None;
            self.set_checkpoint(*id, None);
        }
        due.into_iter().map(|(_, id)| id).collect()
    }

    fn checkpoint(&mut self, now: u64, config: &LessorConfig) -> Vec<LeaseCheckpoint> {
        let is_due = |(at, _): &&(u64, LeaseId)| *at <= now;
        let due: Vec<LeaseId> =
            self.checkpoints.iter().take_while(is_due).take(config.checkpoints_max).map(|(_, id)| *id).collect();
        let mut checkpoints = Vec::with_capacity(due.len());
        for id in due {
            self.set_checkpoint(id, None);
            let lease = self.leases.get_mut(&id).expect("a scheduled checkpoint has a lease");
            // Round up, because the stored value may become the next leader's deadline.
            let remaining_ttl = seconds_ceil(lease.deadline.saturating_sub(now));
            if 0 < remaining_ttl && remaining_ttl < lease.ttl {
                lease.checkpoints_in_flight += 1;
                checkpoints.push(LeaseCheckpoint { id, remaining_ttl });
            } else {
                self.schedule_checkpoint(id, now, config);
            }
        }
        checkpoints
    }

    /// Checkpoints a lease that is not being revoked. An expired lease gets one second, because zero means the full
    /// TTL. A lease that a new leader's extension took above its TTL is skipped: the next leader's extension covers it.
    fn checkpoint_now(&mut self, id: LeaseId, now: u64) -> Option<LeaseCheckpoint> {
        let lease =
            self.leases.get_mut(&id).filter(|lease| lease.revoke_at.is_some() && lease.checkpoints_in_flight == 0)?;
        let remaining_ttl = seconds_ceil(lease.deadline.saturating_sub(now)).max(1);
        if lease.ttl < remaining_ttl || now < lease.active_until {
            return None;
        }
        lease.checkpoints_in_flight += 1;
        self.set_checkpoint(id, None);
        Some(LeaseCheckpoint { id, remaining_ttl })
    }

    /// Schedules a checkpoint one interval from now if the lease outlives that interval.
    fn schedule_checkpoint(&mut self, id: LeaseId, now: u64, config: &LessorConfig) {
        let Some(lease) = self.leases.get(&id) else { return };
        let is_long = config.checkpoint_interval < lease.deadline.saturating_sub(now);
        let is_needed = is_long && lease.revoke_at.is_some();
        self.set_checkpoint(id, is_needed.then(|| now.saturating_add(config.checkpoint_interval)));
    }

    fn set_checkpoint(&mut self, id: LeaseId, at: Option<u64>) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        if let Some(old) = core::mem::replace(&mut lease.checkpoint_at, at) {
            self.checkpoints.remove(&(old, id));
        }
        if let Some(at) = at {
            self.checkpoints.insert((at, id));
        }
    }

    fn unschedule(&mut self, id: LeaseId, lease: &TrackedLease) {
        if let Some(revoke_at) = lease.revoke_at {
            self.revocations.remove(&(revoke_at, id));
        }
        if let Some(at) = lease.checkpoint_at {
            self.checkpoints.remove(&(at, id));
        }
    }
}

/// Converts a TTL in seconds to milliseconds. Negative values become zero.
fn millis(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}

fn seconds_ceil(millis: u64) -> i64 {
    i64::try_from(millis.div_ceil(1000)).unwrap_or(i64::MAX)
}
