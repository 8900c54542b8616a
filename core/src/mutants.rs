//! Known bugs, for builds that prove the checkers can fail (`--cfg mutants`). A normal build has neither this list nor anything of the places that ask for it.
//!
//! A place is one short call, `mutated!(Name)`. One bug is planted at a time, for all that runs on a thread: a simulated run has a thread of its own, with all its members. Raft's own bugs are
//! chosen by its configuration instead, since the model checker steps members on many threads.

#[cfg(mutants)]
use core::cell::Cell;

/// A bug of Raft.
#[cfg(mutants)]
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum RaftMutant {
    /// A vote leaves before it is on disk.
    VoteBeforeDurable,
    /// A second candidate gets a vote in the same term.
    VoteTwice,
    /// A vote is given without a look at the candidate's log (Raft paper, section 5.4.1).
    VoteWithoutLogCheck,
    /// An acknowledgement leaves before its entries are on disk.
    AcceptBeforeDurable,
    /// A leader counts its own copy when it appends (etcd issue 14370).
    OwnMatchAtAppend,
    /// A leader counts copies of an older term's entry (Raft paper, section 5.4.2).
    CommitOlderTerm,
    /// An append is taken without a look at the entry before it (Raft paper, section 5.3).
    AppendWithoutMatch,
    /// A heartbeat tells a commit index that its receiver may not have matched.
    HeartbeatCommitUncapped,
    /// A commit index travels with heartbeats and entries alone.
    CommitNotBroadcast,
    /// An entry is committed when every voter has it, and not a majority.
    CommitByAll,
    /// A leader answers reads from what it knew when it was elected (Raft thesis, section 6.4).
    ReadBeforeOwnCommit,
    /// A leader answers reads without asking whether it still leads.
    ReadWithoutQuorum,
    /// All rounds of reads have the same token, so that an old answer proves a new round (etcd issue 20418).
    ReadTokenReused,
    /// A learner's copy counts for the commit index (Raft thesis, section 4.2.1).
    LearnerCounts,
    /// A leader appends a change of the membership before the last one is applied (Raft thesis, section 4.1).
    TwoChangesInFlight,
    /// A transferee is told to campaign before it has the whole log (Raft thesis, section 3.10).
    TransferWhileBehind,
    /// A snapshot changes the log and leaves the configuration as it was.
    SnapshotWithoutConfiguration,
    /// A snapshot is acknowledged before it is on disk.
    SnapshotBeforeDurable,
    /// A member campaigns without the committed changes that it has not applied.
    CampaignBeforeChange,
}

/// A bug of leases, watching, the key index or rights.
#[cfg(mutants)]
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Mutant {
    /// Leases are revoked right after a gap, without a proof (etcd issue 15247).
    NoGrace,
    /// A leader renews leases without a proof that it still leads (etcd issue 15247).
    RenewedUnproved,
    /// A renewal does not clear what a checkpoint stored.
    RemainderKept,
    /// A new leader gives every lease its whole time to live again (etcd issues 9395 and 17132).
    RemainderForgotten,
    /// A lease that is being revoked is renewed (etcd issue 20590).
    EndingRenewed,
    /// A laggard follows after its first chunk, whatever is left.
    GapAtCatchUp,
    /// Live events reach watchers that start later (etcd issue 20221b).
    FutureStartIgnored,
    /// Progress is told below a watcher's start (etcd issue 20221a).
    ProgressBelowStart,
    /// Progress is told although some watcher of the stream lags (etcd issue 15220).
    ProgressAhead,
    /// What a full stream does not take is lost (etcd issue 17529).
    OverflowDropsTail,
    /// Live delivery does not move the cursor (etcd issue 15271).
    LiveKeepsCursor,
    /// Of a revision with several changes only the first is told.
    RevisionTorn,
    /// Filters are forgotten when a watcher lags.
    LaggardUnfiltered,
    /// Whoever is behind a compaction is told of one that is further on.
    CompactionOneTooFar,
    /// Whoever is behind a compaction is told so again and again (etcd issue 22294).
    EndToldAgain,
    /// Progress is reported once, and never again.
    ReportedOnce,
    /// A compaction drops tombstones of its very revision (etcd issue 18089).
    TombstoneDropped,
    /// A compaction takes what its very revision wrote after a delete for dead (etcd issue 22376).
    RewrittenDropped,
    /// A transaction in a transaction needs no rights (CVE-2026-33343).
    InnerTxnUnchecked,
    /// What a transaction compares needs no rights.
    CompareUnchecked,
    /// Of a transaction, only what runs if all comparisons hold needs rights.
    FailureUnchecked,
    /// Who writes a key may be told what it held (CVE-2026-44283).
    PrevUnchecked,
    /// A key may be hung on a lease whose other keys belong to others (CVE-2026-44283).
    AttachUnchecked,
    /// A lease may be revoked that has keys of others.
    RevokeUnchecked,
    /// A lease may be renewed that has keys of others.
    RenewUnchecked,
    /// Everybody is told the keys of a lease.
    LeaseKeysUnchecked,
    /// Everybody may watch everything.
    WatchUnchecked,
    /// Who may read one key may watch all that come after it (GHSA-xg4h-6gfc-h4m8).
    OpenWatchAsOne,
    /// An entry whose user was looked up before users or roles changed is judged all the same.
    OldRevisionTaken,
    /// What only an administrator may do is done for everybody (CVE-2026-33413).
    AdministratorUnchecked,
    /// Ranges that do not touch count as one.
    GapsCovered,
}

#[cfg(mutants)]
std::thread_local! {
    static PLANTED: Cell<Option<Mutant>> = const { Cell::new(None) };
}

/// Plants a bug on this thread, or none. Returns what was there.
#[cfg(mutants)]
pub fn plant(mutant: Option<Mutant>) -> Option<Mutant> {
    PLANTED.replace(mutant)
}

/// Whether the bug is planted on this thread.
#[cfg(mutants)]
pub(crate) fn is_planted(mutant: Mutant) -> bool {
    PLANTED.get() == Some(mutant)
}

/// Whether the named bug is here: on this thread, or in a configuration of Raft. Always `false`, and free, in a normal build.
macro_rules! mutated {
    ($mutant:ident) => {{
        #[cfg(mutants)]
        let mutated = $crate::mutants::is_planted($crate::mutants::Mutant::$mutant);
        #[cfg(not(mutants))]
        let mutated = false;
        mutated
    }};
    ($config:expr, $mutant:ident) => {{
        #[cfg(mutants)]
        let mutated = $config.mutant == Some($crate::mutants::RaftMutant::$mutant);
        #[cfg(not(mutants))]
        let mutated = false;
        mutated
    }};
}
pub(crate) use mutated;
