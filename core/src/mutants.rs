//! Injected bugs (mutants), for builds that verify that the checkers can fail (`--cfg mutants`). A normal build
//! contains neither this list nor the injection points.
//!
//! An injection point is a separate guard statement without `else`: `if mutated!(Name) { ... }`, optionally with
//! further `&&` conditions. Its body returns early, continues a loop or corrupts a value. Deleting the guard leaves the
//! production code.
//!
//! One mutant at a time is enabled per thread; a simulation runs all its members on one thread. Raft mutants are
//! selected through the Raft configuration instead, because the model checker steps members on many threads.

#[cfg(mutants)]
use core::cell::Cell;

/// An injected Raft bug.
#[cfg(mutants)]
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum RaftMutant {
    /// A vote is sent before it is durable.
    VoteBeforeDurable,
    /// A second candidate gets a vote in the same term.
    VoteTwice,
    /// A vote is granted without checking the candidate's log (Raft paper, section 5.4.1).
    VoteWithoutLogCheck,
    /// An append is acknowledged before its entries are durable.
    AcceptBeforeDurable,
    /// A leader counts its own replica on append, before it is durable (etcd issue 14370).
    OwnMatchAtAppend,
    /// A member that does not wait for its own sync does not wait for the quorum's either.
    AppliedBeforeCommit,
    /// A membership change is applied before the local sync.
    ChangeAppliedBeforeSync,
    /// A leader commits an entry of an older term by counting replicas (Raft paper, section 5.4.2).
    CommitOlderTerm,
    /// An append is accepted without checking the preceding entry (Raft paper, section 5.3).
    AppendWithoutMatch,
    /// A heartbeat's commit index is not capped at the follower's match index.
    HeartbeatCommitUncapped,
    /// The commit index is sent only with heartbeats and entries.
    CommitNotBroadcast,
    /// Committing an entry requires all voters instead of a quorum.
    CommitByAll,
    /// A leader serves reads before it has committed an entry of its own term (Raft thesis, section 6.4).
    ReadBeforeOwnCommit,
    /// A leader serves reads without confirming its leadership with a quorum.
    ReadWithoutQuorum,
    /// All ReadIndex rounds share a token, so a stale response confirms a new round (etcd issue 20418).
    ReadTokenReused,
    /// A learner's replica counts towards the commit index (Raft thesis, section 4.2.1).
    LearnerCounts,
    /// A leader appends a membership change before the previous one is applied (Raft thesis, section 4.1).
    TwoChangesInFlight,
    /// A transferee is told to campaign before it has the whole log (Raft thesis, section 3.10).
    TransferWhileBehind,
    /// Restoring a snapshot replaces the log but not the configuration.
    SnapshotWithoutConfiguration,
    /// A snapshot is acknowledged before it is durable.
    SnapshotBeforeDurable,
    /// A member campaigns although it has committed membership changes that are not yet applied.
    CampaignBeforeChange,
}

/// An injected bug in leases, watches, the key index, authorization or automatic membership.
#[cfg(mutants)]
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Mutant {
    /// Leases are revoked right after a stall, without confirming leadership (etcd issue 15247).
    NoGrace,
    /// A leader renews leases without confirming its leadership (etcd issue 15247).
    RenewedUnproved,
    /// A renewal does not clear the lease's checkpoint.
    RemainderKept,
    /// A new leader resets every lease to its full TTL (etcd issues 9395 and 17132).
    RemainderForgotten,
    /// A lease that is being revoked is renewed (etcd issue 20590).
    EndingRenewed,
    /// An unsynced watcher becomes synced after its first chunk, even if events remain.
    GapAtCatchUp,
    /// Live events reach watchers with a later start revision (etcd issue 20221b).
    FutureStartIgnored,
    /// A progress notification is sent below a watcher's start revision (etcd issue 20221a).
    ProgressBelowStart,
    /// A progress notification is sent although a watcher on the stream is unsynced (etcd issue 15220).
    ProgressAhead,
    /// Events that do not fit into a full stream are lost (etcd issue 17529).
    OverflowDropsTail,
    /// Live delivery does not move the cursor (etcd issue 15271).
    LiveKeepsCursor,
    /// Only the first event of a revision is delivered.
    RevisionTorn,
    /// Filters are ignored for unsynced watchers.
    LaggardUnfiltered,
    /// A compacted watcher is given a compact revision that is too high.
    CompactionOneTooFar,
    /// A compacted watcher is notified repeatedly (etcd issue 22294).
    EndToldAgain,
    /// Progress is reported only once.
    ReportedOnce,
    /// A compaction drops tombstones at exactly the compact revision (etcd issue 18089).
    TombstoneDropped,
    /// A compaction drops a put that follows a delete within the compact revision (etcd issue 22376).
    RewrittenDropped,
    /// A nested transaction is not authorized (CVE-2026-33343).
    InnerTxnUnchecked,
    /// A transaction's comparisons are not authorized.
    CompareUnchecked,
    /// A transaction's failure branch is not authorized.
    FailureUnchecked,
    /// `prev_kv` needs no read permission (CVE-2026-44283).
    PrevUnchecked,
    /// A key can be attached to a lease without permission on the lease's other keys (CVE-2026-44283).
    AttachUnchecked,
    /// A lease can be revoked without permission on its keys.
    RevokeUnchecked,
    /// A lease can be renewed without permission on its keys.
    RenewUnchecked,
    /// Any user can list the keys of a lease.
    LeaseKeysUnchecked,
    /// Watches are not authorized.
    WatchUnchecked,
    /// Read permission on one key allows an open-ended watch from that key (GHSA-xg4h-6gfc-h4m8).
    OpenWatchAsOne,
    /// An entry with an outdated auth revision is not rejected.
    OldRevisionTaken,
    /// Any user can perform administrator operations (CVE-2026-33413).
    AdministratorUnchecked,
    /// Permission ranges are merged across gaps.
    GapsCovered,
    /// A quorum of empty members bootstraps without the others.
    BootstrapByQuorum,
    /// Empty members bootstrap although a backup exists.
    BootstrapDespiteBackup,
    /// Slot 0 bootstraps before the others have confirmed its roster.
    RosterUnconfirmed,
    /// Old data may start again once a survivor is chosen.
    FenceEndsWithForcing,
    /// The longest log counts as the best.
    RankedByIndex,
    /// A ticket stays valid for other processes.
    ForcedWithAnyTicket,
    /// A survivor is forced while old members run.
    ForcedBesideOldMembers,
    /// A survivor is forced although another has a better log.
    WorseSurvivorForced,
    /// An empty member remembers only a cluster that has a leader.
    LeaderlessClusterForgotten,
    /// A member that lost its volume rejoins under its old ID.
    WipedMemberKeepsId,
    /// A report counts for the polled slot, whichever member sent it.
    ReportSourceUnchecked,
    /// An unreachable member is removed without evidence that it lost its volume.
    DownMemberRemoved,
    /// A learner is promoted before it has caught up.
    PromotedBeforeCatchUp,
    /// A redial that is reset hides the refusal that follows it.
    ResetHidesRefusal,
    /// A stream is given up once its refusal is reported.
    RefusedPeerNotRedialed,
    /// Expiry trusts the times in the objects' names, even across a jump.
    ExpiryByUploaderClock,
    /// Expiry trusts the objects' modification times, even across a jump.
    ExpiryByStorageClock,
    /// Uploads get the leader's time, unchecked.
    BackupTrustsOwnClock,
    /// Changes are uploaded without the times of their revisions.
    RevisionTimesNotArchived,
    /// A member that stops does not upload the last changes.
    NoUploadAtStop,
    /// A truncated object counts as intact.
    EmptyBackupObjectTrusted,
    /// A leader uploads beside another claim of its term.
    RivalClaimIgnored,
    /// A leader with a hung WAL or store keeps leading.
    HungLeaderStays,
    /// A leader whose appends are lost keeps leading.
    StuckLeaderStays,
    /// A fixed threshold decides which disk is slow.
    SlowWithoutComparison,
    /// A member sends its clients away although its peers are down.
    DivertedWithoutQuorum,
    /// A member sends its clients away only if it reaches a peer.
    IsolatedMemberKeepsClients,
    /// A client without another endpoint is refused like any other.
    SingleEndpointRefused,
    /// A stalled member keeps its watch streams.
    StaleWatchKept,
    /// A stalled member keeps the keep-alive streams that it cannot serve.
    StuckRenewalKept,
    /// Every write is proposed at once.
    WindowUnbounded,
    /// A slow fsync counts as overload.
    WindowIgnoresBaseLatency,
    /// A connection is served until it has no waiting request.
    HeavyClientKeepsTurn,
    /// A write whose caller has left fills the window until the next regular probe.
    AbandonedWriteFillsWindow,
    /// The window is not probed with a no-op while only large writes wait.
    LostWriteFillsWindow,
}

#[cfg(mutants)]
std::thread_local! {
    static INJECTED: Cell<Option<Mutant>> = const { Cell::new(None) };
}

/// The name of a mutant that is enabled on all threads of a real member.
#[cfg(mutants)]
pub static PROCESS_MUTANT: std::sync::OnceLock<alloc::string::String> = std::sync::OnceLock::new();

#[cfg(mutants)]
pub fn is_process_mutant(name: &str) -> bool {
    PROCESS_MUTANT.get().is_some_and(|enabled| enabled == name)
}

/// Sets or clears this thread's mutant. Returns the previous one.
#[cfg(mutants)]
pub fn inject(mutant: Option<Mutant>) -> Option<Mutant> {
    INJECTED.replace(mutant)
}

/// Whether the mutant is enabled on this thread.
#[cfg(mutants)]
pub fn is_injected(mutant: Mutant) -> bool {
    INJECTED.get() == Some(mutant)
}

/// Whether the named mutant is enabled on this thread or in a Raft configuration. A constant `false` in a normal build.
macro_rules! mutated {
    ($mutant:ident) => {{
        #[cfg(mutants)]
        let mutated = $crate::mutants::is_injected($crate::mutants::Mutant::$mutant)
            || $crate::mutants::is_process_mutant(stringify!($mutant));
        #[cfg(not(mutants))]
        let mutated = false;
        mutated
    }};
    ($config:expr, $mutant:ident) => {{
        #[cfg(mutants)]
        let mutated = $config.mutant == Some($crate::mutants::RaftMutant::$mutant)
            || $crate::mutants::is_process_mutant(stringify!($mutant));
        #[cfg(not(mutants))]
        let mutated = false;
        mutated
    }};
}
pub(crate) use mutated;
