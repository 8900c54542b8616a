//! The state of a running member. The driver writes most of it, and any task may read it at any time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::membership::BOOTSTRAP_TERM;
use detcd_core::overload::pacing::Activity;
use detcd_core::overload::writes::{LogLoad, LogRound};
use detcd_core::policy::Policies;
use detcd_core::raft::Raft;
use tokio::sync::Notify;

use crate::clock::Instant;
use crate::store::health::StoreHealth;
use crate::wal::DiskSpace;

/// The member's current state. Each value is atomic, but several values do not form a consistent snapshot.
#[derive(Debug, Default)]
pub struct MemberState {
    policies: Policies,
    term: AtomicU64,
    leader: AtomicU64,
    vote: AtomicU64,
    role: AtomicU8,
    last: AtomicU64,
    committed: AtomicU64,
    persisted: AtomicU64,
    applied: AtomicU64,
    applied_term: AtomicU64,
    log_load: AtomicU64,
    /// See [`LogRound::leaders_found`].
    leaders_found: AtomicU64,
    has_only_bootstrap_entries: AtomicBool,
    leading: LeaderState,
    disk: DiskState,
    activity: Mutex<Activity>,
    store_health: StoreHealth,
    /// Client proposals that await their result. The services count them, and a graceful shutdown waits for them.
    pub proposals_pending: AtomicU64,
    /// Set after a start with automatic membership, until the running peers have dialed this member.
    pub awaits_peers: AtomicBool,
    /// Set by the health monitor while other members should campaign first.
    pub avoids_leadership: AtomicBool,
    /// Set while an `InstallGuard` exists.
    pub(crate) is_installing: AtomicBool,
}

#[derive(Debug, Default)]
struct DiskState {
    space: AtomicU8,
    is_stalled: AtomicBool,
}

/// This member's leadership state.
#[derive(Debug, Default)]
struct LeaderState {
    /// The term in which it is the leader, or zero if it is not.
    term: AtomicU64,
    last_term: AtomicU64,
    /// When it was last elected.
    since: Mutex<Option<Instant>>,
    changed: Notify,
    /// When each follower last sent a message in this term.
    responses: Mutex<BTreeMap<MemberId, Instant>>,
}

/// etcd's names for the roles, follower first.
const ROLES: [(&str, &str); 4] = [
    ("follower", "StateFollower"),
    ("pre-candidate", "StatePreCandidate"),
    ("candidate", "StateCandidate"),
    ("leader", "StateLeader"),
];

impl MemberState {
    pub(crate) fn new(policies: Policies) -> Self {
        Self { policies, ..Self::default() }
    }

    /// The automatic policies that this member runs. They do not change while it runs.
    pub const fn policies(&self) -> Policies {
        self.policies
    }
    /// Records the latency of a client's write, or of its read of one key.
    pub fn on_request(&self, latency: Duration) {
        // A sample is not worth waiting for.
        if let Ok(mut activity) = self.activity.try_lock() {
            activity.requests.observe(latency);
        }
    }

    pub(crate) fn on_wal_synced(&self, latency: Duration) {
        if let Ok(mut activity) = self.activity.try_lock() {
            activity.wal_syncs.observe(latency);
        }
    }

    pub(crate) fn activity(&self) -> Activity {
        *self.activity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What the next commit waits for.
    pub fn log_round(&self) -> LogRound {
        let load = LogLoad(self.log_load.load(Ordering::Relaxed));
        let leaders_found = self.leaders_found.load(Ordering::Relaxed);
        LogRound { commit: self.committed.load(Ordering::Relaxed), load, leaders_found }
    }

    pub(crate) fn set_log_load(&self, load: LogLoad) {
        self.log_load.store(load.0, Ordering::Relaxed);
    }

    /// The current Raft term.
    pub fn term(&self) -> Term {
        Term(self.term.load(Ordering::Relaxed))
    }
    /// The leader, if one is known.
    pub fn leader(&self) -> Option<MemberId> {
        Some(MemberId(self.leader.load(Ordering::Relaxed))).filter(|id| id.0 != 0)
    }
    /// Whether this member is the leader.
    pub fn is_leader(&self) -> bool {
        self.leader_term().is_some()
    }
    /// The current term, if this member is the leader.
    pub fn leader_term(&self) -> Option<Term> {
        Some(Term(self.leading.term.load(Ordering::Acquire))).filter(|term| term.0 != 0)
    }
    /// The last term in which this process was the leader.
    pub fn last_leader_term(&self) -> Option<Term> {
        Some(Term(self.leading.last_term.load(Ordering::Acquire))).filter(|term| term.0 != 0)
    }
    /// Waits until [`Self::leading`] changes. Returns immediately if it has changed since the last call. Supports only
    /// one waiter.
    pub(crate) async fn leadership_changed(&self) {
        self.leading.changed.notified().await;
    }
    /// When this member was last elected.
    pub fn elected_at(&self) -> Option<Instant> {
        *self.leading.since.lock().unwrap_or_else(PoisonError::into_inner)
    }
    /// The member that this one voted for in the current term.
    pub fn vote(&self) -> Option<MemberId> {
        Some(MemberId(self.vote.load(Ordering::Relaxed))).filter(|id| id.0 != 0)
    }
    /// The member's Raft role, as etcd names it.
    pub fn role(&self) -> &'static str {
        ROLES[usize::from(self.role.load(Ordering::Relaxed))].1
    }
    /// The index of the last entry in the Raft log.
    pub fn last_index(&self) -> Index {
        Index(self.last.load(Ordering::Relaxed))
    }
    /// The commit index.
    pub fn committed(&self) -> Index {
        Index(self.committed.load(Ordering::Relaxed))
    }
    /// The newest applied index.
    pub fn applied(&self) -> Index {
        Index(self.applied.load(Ordering::Relaxed))
    }
    /// The term of the newest applied entry: the `raft_term` of response headers.
    pub fn applied_term(&self) -> Term {
        Term(self.applied_term.load(Ordering::Relaxed))
    }
    /// The last entry that is durable in this member's WAL. It can be behind the applied one.
    pub fn persisted(&self) -> Index {
        Index(self.persisted.load(Ordering::Relaxed))
    }

    /// Whether the durable log ends with the entries of a bootstrap or a restore, and so has none from a leader.
    pub fn has_only_bootstrap_entries(&self) -> bool {
        self.has_only_bootstrap_entries.load(Ordering::Acquire)
    }
    /// Whether the disk is full, so that requests that add data are refused.
    pub fn is_disk_full(&self) -> bool {
        self.disk.space.load(Ordering::Relaxed) != DiskSpace::Enough as u8
    }
    /// Whether the reserve is used up, too, so that no entries are accepted.
    pub fn is_reserve_exhausted(&self) -> bool {
        self.disk.space.load(Ordering::Relaxed) == DiskSpace::Exhausted as u8
    }
    /// Whether the WAL or the store waits for disk space. Entries may still be accepted, and applied in memory.
    pub fn waits_for_space(&self) -> bool {
        self.disk.is_stalled.load(Ordering::Relaxed)
    }
    pub const fn store_health(&self) -> &StoreHealth {
        &self.store_health
    }
    /// Whether a snapshot is being installed.
    pub fn is_installing(&self) -> bool {
        self.is_installing.load(Ordering::Relaxed)
    }

    /// On a leader, for how long `follower` has sent nothing, counted from the election at the earliest.
    pub fn silence(&self, follower: MemberId) -> Duration {
        let responded = self.leading.responses.lock().unwrap_or_else(PoisonError::into_inner).get(&follower).copied();
        let elected = *self.leading.since.lock().unwrap_or_else(PoisonError::into_inner);
        responded.or(elected).map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(crate) fn on_follower_message(&self, follower: MemberId) {
        self.leading.responses.lock().unwrap_or_else(PoisonError::into_inner).insert(follower, Instant::now());
    }

    pub(crate) fn update_raft(&self, raft: &Raft) {
        let term = raft.term().0;
        let raw_id = |id: Option<MemberId>| id.map_or(0, |id| id.0);
        // The term is unknown while a snapshot has replaced the log, but is not durable yet.
        if let Some(durable_term) = raft.log().term_at(raft.persisted()) {
            self.has_only_bootstrap_entries.store(durable_term == BOOTSTRAP_TERM, Ordering::Release);
        }
        self.term.store(term, Ordering::Relaxed);
        if raft.leader().is_some() && raft.leader() != self.leader() {
            self.leaders_found.fetch_add(1, Ordering::Relaxed);
        }
        self.leader.store(raw_id(raft.leader()), Ordering::Relaxed);
        let leader_term = if raft.is_leader() { term } else { 0 };
        if self.leading.term.swap(leader_term, Ordering::AcqRel) != leader_term {
            if leader_term != 0 {
                self.leading.last_term.store(leader_term, Ordering::Release);
                *self.leading.since.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
                self.leading.responses.lock().unwrap_or_else(PoisonError::into_inner).clear();
            }
            self.leading.changed.notify_one();
        }
        self.vote.store(raw_id(raft.hard_state().vote), Ordering::Relaxed);
        let role = ROLES.iter().zip(0..).find(|((name, _), _)| *name == raft.role().name());
        let (_, role) = role.expect("every role has a name");
        self.role.store(role, Ordering::Relaxed);
        self.last.store(raft.last().index.0, Ordering::Relaxed);
        self.committed.store(raft.commit().0, Ordering::Relaxed);
        self.persisted.store(raft.persisted().0, Ordering::Relaxed);
    }
    /// Simulates winning an election.
    #[cfg(test)]
    pub(crate) fn elect(&self, term: Term) {
        self.leading.term.store(term.0, Ordering::Release);
        self.leading.changed.notify_one();
    }
    pub(crate) fn set_applied(&self, index: Index, term: Term) {
        self.applied.store(index.0, Ordering::Relaxed);
        self.applied_term.store(term.0, Ordering::Relaxed);
    }
    pub(crate) fn set_disk_space(&self, space: DiskSpace, is_stalled: bool) {
        self.disk.is_stalled.store(is_stalled, Ordering::Relaxed);
        self.disk.space.store(space as u8, Ordering::Relaxed);
    }
}
