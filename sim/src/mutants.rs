//! Mutants: deliberately injected bugs that prove the oracles can fail.
//!
//! A build with `--cfg mutants` contains all of them, and a run enables one on its own thread. In a normal build the
//! list is empty. The scoreboard records how many seeds it takes to detect each mutant, and which oracle detects it.

use std::path::PathBuf;

use detcd_io::boot::execute::Start;
use detcd_io::fault::Fault;

use crate::machine::Life;
use crate::options::Kind;
use crate::store::SimBackend;

#[cfg(mutants)]
pub use with::*;
#[cfg(not(mutants))]
pub use without::*;

/// Stubs for builds without mutants.
#[cfg(not(mutants))]
mod without {
    use std::io;
    use std::path::Path;

    use super::{Fault, Kind, Life, PathBuf, SimBackend, Start};
    use crate::cli::Arguments;

    /// An injected bug. Uninhabited in this build.
    #[derive(Clone, Copy, Debug, Eq, PartialEq)]
    pub enum Mutant {}

    impl Mutant {
        /// Looks up a mutant by name.
        #[must_use]
        pub const fn parse(_name: &str) -> Option<Self> {
            None
        }
    }

    /// Returns the names of all mutants, or of those that a run kind is expected to detect.
    pub(crate) const fn names(_kind: Option<Kind>) -> Vec<String> {
        Vec::new()
    }

    /// Injects the mutant into a member.
    #[must_use]
    pub fn infect(start: Start, _mutant: Option<Mutant>) -> Start {
        start
    }

    /// Opens a store.
    pub(crate) async fn open(life: Life, directory: PathBuf, _mutant: Option<Mutant>) -> Result<SimBackend, Fault> {
        SimBackend::open(life, directory).await
    }

    /// Whether clients are served before the log is replayed.
    #[must_use]
    pub const fn serves_before_replay(_mutant: Option<Mutant>) -> bool {
        false
    }

    /// A no-op guard: this build has no mutant to suspend.
    pub(crate) struct Aside;

    impl Aside {
        pub(crate) const fn set() -> Self {
            Self
        }
    }

    /// Searches for every mutant.
    pub(crate) fn score(_hunt: &Arguments, _scoreboard: &Path) -> io::Result<bool> {
        unreachable!("a build without bugs is asked for no hunt")
    }
}

/// The implementation for builds with mutants.
#[cfg(mutants)]
mod with {
    use detcd_core::{mutants as core, raft};
    use detcd_io::mutants as io;

    use super::{Fault, Kind, Life, PathBuf, SimBackend, Start};
    pub(crate) use crate::scoreboard::score;

    /// An injected bug, by the component that contains it.
    #[derive(Clone, Copy, Debug, Eq, PartialEq)]
    pub enum Mutant {
        /// In the WAL, the store or the driver.
        Io(io::Mutant),
        /// In the Raft engine.
        Raft(raft::Mutant),
        /// In leases, watches or the key index.
        Core(core::Mutant),
        /// In the startup order: clients are served before the log is replayed.
        ReadBeforeReplay,
    }

    /// Mutants that show on a single member, with their descriptions.
    const ALL: [(Mutant, &str); 66] = [
        (Mutant::Io(io::Mutant::ReportBeforeSync), "a write is acknowledged before its sync"),
        (Mutant::Raft(raft::Mutant::OwnMatchAtAppend), "an entry is applied before it is in the log (etcd 14370)"),
        (Mutant::Io(io::Mutant::SyncErrorIgnored), "the error of a sync is passed over"),
        (Mutant::Io(io::Mutant::SyncErrorRetried), "a failed sync is tried again on clean pages"),
        (Mutant::Io(io::Mutant::CutWithoutDirSync), "the directory is not synced after a log file's rename"),
        (Mutant::Io(io::Mutant::WalWriteNotAllocated), "a WAL write crosses the allocated space on a full disk"),
        (Mutant::Io(io::Mutant::StoreNameNotSynced), "the directory of the store is not synced"),
        (Mutant::Io(io::Mutant::TornTailAccepted), "a torn record at the log's end is taken"),
        (Mutant::Io(io::Mutant::RottenEndCut), "a log that has rotted is cut like one with a torn end"),
        (Mutant::Io(io::Mutant::HeadsUnchecked), "the heads of records, which no checksum covers, are taken on trust"),
        (Mutant::Io(io::Mutant::HardStateNotWritten), "hard states are not written"),
        (Mutant::Io(io::Mutant::MarkBeforeStoreDurable), "the log is released before the store is durable"),
        (Mutant::Io(io::Mutant::IndexBeforeRows), "the applied index is durable before its rows (etcd 13766)"),
        (
            Mutant::Io(io::Mutant::RowsBeforeIndex),
            "rows are durable before their index, and replayed twice (etcd 14685)",
        ),
        (Mutant::Io(io::Mutant::OverlayDroppedAtSeal), "a batch leaves the overlay before it is durable"),
        (Mutant::ReadBeforeReplay, "reads are served before the log is replayed"),
        (Mutant::Io(io::Mutant::NamesNotSettled), "names that were found are relied on without a sync"),
        (Mutant::Io(io::Mutant::CopyMissesBatches), "what is committed while the store is defragmented is lost"),
        (Mutant::Io(io::Mutant::CopyKeepsTheDead), "rows that are compacted while the store is defragmented stay"),
        (Mutant::Io(io::Mutant::CopyOfAMovingStore), "a snapshot mixes moments"),
        (Mutant::Io(io::Mutant::SweepOneTooFar), "a compaction removes rows of the revision after it"),
        (Mutant::Io(io::Mutant::CompactionNotStored), "the decision to compact is not stored"),
        (Mutant::Io(io::Mutant::CompactionForgotten), "the decision to compact is forgotten at a restart"),
        (Mutant::Io(io::Mutant::HashAtRestart), "a sweep that a crash cut short takes its hash over what is left"),
        (Mutant::Io(io::Mutant::YoungCompacted), "a compaction by age takes what has just been written"),
        (Mutant::Io(io::Mutant::OldKept), "a compaction by age counts as done, and is not proposed"),
        (Mutant::Io(io::Mutant::DuplicateKeysTaken), "a transaction that writes a key twice is proposed"),
        (
            Mutant::Io(io::Mutant::HashAndRevisionApart),
            "a hash of the keys and its revision are read at two moments (etcd 3.7.2, Hash)",
        ),
        (Mutant::Io(io::Mutant::AlarmNotStored), "raised alarms are not stored"),
        (Mutant::Io(io::Mutant::QuotaForgetsTxn), "transactions are not held against the quota"),
        (Mutant::Io(io::Mutant::QuotaReached), "what reaches the quota exactly still passes"),
        (Mutant::Io(io::Mutant::PrevOneTooOld), "the previous value of a change is the one before it"),
        (Mutant::Io(io::Mutant::FragmentAtLimit), "a piece of a watch response may be as large as the limit"),
        (Mutant::Io(io::Mutant::OverlayUnbounded), "what is applied and not yet durable has no bound"),
        (Mutant::Io(io::Mutant::LogNeverTrimmed), "the engine keeps every entry in memory"),
        (Mutant::Io(io::Mutant::LogBoundedInEntriesOnly), "the Raft log in memory is bounded in entries, not in bytes"),
        (Mutant::Io(io::Mutant::ReplyRoomKept), "a reply keeps its room when its client has taken it"),
        (Mutant::Io(io::Mutant::LargeResponseUncharged), "a response may exceed the memory budget"),
        (Mutant::Io(io::Mutant::ReadsWaitForBatch), "a read waits until no change waits for its commit"),
        (Mutant::Io(io::Mutant::RecentTooLarge), "the recent revisions take twice their room"),
        (Mutant::Core(core::Mutant::NoGrace), "leases are revoked right after a pause, ahead of renewals (etcd 15247)"),
        (Mutant::Core(core::Mutant::RemainderForgotten), "a new leader starts every lease afresh (etcd 9395, 17132)"),
        (Mutant::Core(core::Mutant::RemainderKept), "a renewal leaves the stored remainder for the next leader"),
        (Mutant::Core(core::Mutant::EndingRenewed), "a lease that is being revoked is renewed (etcd 20590)"),
        (Mutant::Io(io::Mutant::AttachmentKept), "a key written without its lease stays attached to it"),
        (Mutant::Core(core::Mutant::GapAtCatchUp), "a laggard follows after its first chunk, whatever is left"),
        (Mutant::Core(core::Mutant::FutureStartIgnored), "changes reach watchers that start later (etcd 20221b)"),
        (Mutant::Core(core::Mutant::ProgressBelowStart), "progress is told below a watcher's start (etcd 20221a)"),
        (Mutant::Core(core::Mutant::ProgressAhead), "progress is told ahead of changes (etcd 15220)"),
        (Mutant::Core(core::Mutant::OverflowDropsTail), "what a full stream does not take is lost (etcd 17529)"),
        (Mutant::Core(core::Mutant::LiveKeepsCursor), "live delivery does not move the cursor (etcd 15271)"),
        (Mutant::Core(core::Mutant::RevisionTorn), "of a revision with several changes only the first is told"),
        (Mutant::Core(core::Mutant::LaggardUnfiltered), "filters are forgotten when a watcher lags"),
        (
            Mutant::Core(core::Mutant::CompactionOneTooFar),
            "a laggard is told of a compaction further on than the one that was",
        ),
        (Mutant::Io(io::Mutant::LeasesNotExported), "a snapshot has no leases"),
        (
            Mutant::Core(core::Mutant::EndToldAgain),
            "a watcher that a compaction overtook is told so again and again (etcd 22294)",
        ),
        (Mutant::Io(io::Mutant::FollowersWait), "watchers that keep up wait for those that do not"),
        (Mutant::Core(core::Mutant::ReportedOnce), "progress is reported once, and never again"),
        (Mutant::Io(io::Mutant::SweepUnbounded), "a compaction removes all rows at once"),
        (
            Mutant::Io(io::Mutant::ChunkUnbounded),
            "a step for laggards reads all that the first of them lacks (etcd 22264)",
        ),
        (Mutant::Io(io::Mutant::SerializableBehind), "a serializable read does not see the last revision"),
        (Mutant::Io(io::Mutant::LeaseHeaderCurrent), "a lease grant or revoke returns the current revision"),
        (Mutant::Io(io::Mutant::LastKeyUntold), "whoever looks at a lease is not told of its last key"),
        (
            Mutant::Core(core::Mutant::TombstoneDropped),
            "a compaction drops tombstones of its very revision (etcd 18089)",
        ),
        (
            Mutant::Io(io::Mutant::TombstoneNotIndexed),
            "a start does not index tombstones of keys that nothing else is known of (etcd 19179)",
        ),
        (
            Mutant::Core(core::Mutant::RewrittenDropped),
            "a compaction drops what its very revision wrote after a delete (etcd 22376)",
        ),
    ];

    /// Mutants that need several members to show, plus single-member mutants that show differently in a cluster.
    const BETWEEN_MEMBERS: [(Mutant, &str); 35] = [
        (Mutant::Io(io::Mutant::HeldProposalSentTwice), "a proposal held during a transfer is passed on twice"),
        (Mutant::Raft(raft::Mutant::VoteBeforeDurable), "a vote leaves before it is on disk"),
        (Mutant::Raft(raft::Mutant::VoteTwice), "a second candidate gets a vote in the same term"),
        (Mutant::Raft(raft::Mutant::VoteWithoutLogCheck), "a vote is given without a look at the candidate's log"),
        (Mutant::Raft(raft::Mutant::AcceptBeforeDurable), "entries are acknowledged before they are on disk"),
        (Mutant::Raft(raft::Mutant::OwnMatchAtAppend), "a leader counts its own copy when it appends (etcd 14370)"),
        (Mutant::Raft(raft::Mutant::CommitOlderTerm), "a leader counts copies of an older term's entries"),
        (Mutant::Raft(raft::Mutant::AppendWithoutMatch), "an append is taken without a look at the entry before it"),
        (Mutant::Raft(raft::Mutant::HeartbeatCommitUncapped), "a heartbeat commits what its receiver has not matched"),
        (Mutant::Raft(raft::Mutant::CommitNotBroadcast), "a commit index travels with heartbeats and entries alone"),
        (Mutant::Raft(raft::Mutant::CommitByAll), "an entry is committed when every voter has it, and not a majority"),
        (Mutant::Raft(raft::Mutant::ReadBeforeOwnCommit), "a new leader answers reads from what it knew before"),
        (Mutant::Raft(raft::Mutant::ReadWithoutQuorum), "a leader answers reads without asking whether it leads"),
        (Mutant::Raft(raft::Mutant::ReadTokenReused), "an old answer proves a new round of reads (etcd 20418)"),
        (Mutant::Raft(raft::Mutant::SnapshotBeforeDurable), "a snapshot is acknowledged before it is on disk"),
        (Mutant::Raft(raft::Mutant::SnapshotWithoutConfiguration), "a snapshot leaves the configuration as it was"),
        (Mutant::Raft(raft::Mutant::LearnerCounts), "a learner's copy counts for the commit index"),
        (
            Mutant::Raft(raft::Mutant::TwoChangesInFlight),
            "a change of the membership is appended before the last one is applied",
        ),
        (Mutant::Raft(raft::Mutant::CampaignBeforeChange), "a member campaigns without committed changes"),
        (
            Mutant::Raft(raft::Mutant::TransferWhileBehind),
            "a transferee is told to campaign before it has the whole log",
        ),
        (Mutant::Io(io::Mutant::ReportBeforeSync), "a write counts as durable before its sync"),
        (Mutant::Io(io::Mutant::HardStateNotWritten), "terms and votes are not written"),
        (Mutant::Core(core::Mutant::RenewedUnproved), "a deposed leader renews leases (etcd 15247)"),
        (Mutant::Core(core::Mutant::RemainderForgotten), "a new leader starts every lease afresh (etcd 9395, 17132)"),
        (
            Mutant::Io(io::Mutant::RangesOnlyForCallers),
            "ranges of a transaction are checked only where its caller waits (etcd 18667)",
        ),
        (Mutant::Io(io::Mutant::MessagesReversed), "the messages of a step are sent in reverse (etcd 3.7.3, order)"),
        (
            Mutant::Io(io::Mutant::SerializableBehind),
            "a serializable read does not see the last revision, which the member has told before",
        ),
        (Mutant::Io(io::Mutant::UpdateMakesVoter), "the update of a learner makes a voter of it (etcd 21694)"),
        (
            Mutant::Io(io::Mutant::ChangeNotStored),
            "a promotion or a removal changes the configuration, and not the rows of members (etcd 19557, 20967)",
        ),
        (
            Mutant::Io(io::Mutant::ReceivedNameNotSynced),
            "the directory is not synced when a received store gets its name (etcd 22340)",
        ),
        (
            Mutant::Io(io::Mutant::NewestFileInstalled),
            "a start takes the newest received store, and not the one that the log tells of (etcd 3.7.2)",
        ),
        (Mutant::Io(io::Mutant::CopyMissesBatches), "what is committed while the store is defragmented is lost"),
        (Mutant::Io(io::Mutant::CopyOfAMovingStore), "a snapshot mixes moments"),
        (Mutant::Io(io::Mutant::AlarmNotStored), "raised alarms are not stored"),
        (Mutant::Io(io::Mutant::QuotaForgetsTxn), "transactions are not held against the quota"),
    ];

    /// Mutants that only show with authentication enabled.
    const OF_RIGHTS: [(Mutant, &str); 14] = [
        (
            Mutant::Core(core::Mutant::InnerTxnUnchecked),
            "a transaction in a transaction needs no rights (CVE-2026-33343)",
        ),
        (Mutant::Core(core::Mutant::CompareUnchecked), "what a transaction compares needs no rights"),
        (Mutant::Core(core::Mutant::FailureUnchecked), "of a transaction, the operations for a failure need no rights"),
        (Mutant::Core(core::Mutant::PrevUnchecked), "who may write is told what was there (CVE-2026-44283)"),
        (
            Mutant::Core(core::Mutant::AttachUnchecked),
            "keys may be hung on a lease with keys of others (CVE-2026-44283)",
        ),
        (Mutant::Core(core::Mutant::RevokeUnchecked), "a lease may be revoked that has keys of others"),
        (Mutant::Core(core::Mutant::RenewUnchecked), "a lease may be renewed that has keys of others"),
        (Mutant::Core(core::Mutant::LeaseKeysUnchecked), "everybody is told the keys of a lease"),
        (Mutant::Core(core::Mutant::WatchUnchecked), "everybody may watch everything"),
        (
            Mutant::Core(core::Mutant::OpenWatchAsOne),
            "who may read a key may watch all that come after it (GHSA-xg4h-6gfc-h4m8)",
        ),
        (
            Mutant::Core(core::Mutant::OldRevisionTaken),
            "an entry is judged whose user was looked up before users or roles changed",
        ),
        (
            Mutant::Core(core::Mutant::AdministratorUnchecked),
            "what only an administrator may do is done for every user (CVE-2026-33413)",
        ),
        (Mutant::Core(core::Mutant::GapsCovered), "ranges that do not touch count as one"),
        (Mutant::Io(io::Mutant::TokensKept), "a token outlives the password that it was given for"),
    ];

    /// Mutants that only show with clients that take locks.
    const OF_LOCKS: [(Mutant, &str); 1] =
        [(Mutant::Io(io::Mutant::TurnAfterOne), "a lock goes to the next who waits as soon as one before it is gone")];

    /// Returns the mutants that runs of this kind are expected to detect.
    pub(crate) const fn hunted(kind: Kind) -> &'static [(Mutant, &'static str)] {
        match kind {
            Kind::Engine | Kind::Server => &ALL,
            Kind::Cluster => &BETWEEN_MEMBERS,
            Kind::Services => &OF_LOCKS,
            Kind::Users => &OF_RIGHTS,
        }
    }

    /// Returns the names of all mutants, or of those that a run kind is expected to detect.
    pub(crate) fn names(kind: Option<Kind>) -> Vec<String> {
        let kinds =
            kind.map_or_else(|| vec![Kind::Engine, Kind::Cluster, Kind::Users, Kind::Services], |kind| vec![kind]);
        let mut names = Vec::new();
        for name in kinds.into_iter().flat_map(hunted).map(|(mutant, _)| mutant.name()) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    impl Mutant {
        /// The name used on the command line and in the scoreboard.
        pub(crate) fn name(self) -> String {
            match self {
                Self::Io(mutant) => format!("{mutant:?}"),
                Self::Raft(mutant) => format!("{mutant:?}"),
                Self::Core(mutant) => format!("{mutant:?}"),
                Self::ReadBeforeReplay => format!("{self:?}"),
            }
        }

        /// Looks up a mutant by name.
        #[must_use]
        pub fn parse(name: &str) -> Option<Self> {
            ALL.iter()
                .chain(&BETWEEN_MEMBERS)
                .chain(&OF_RIGHTS)
                .chain(&OF_LOCKS)
                .map(|(mutant, _)| *mutant)
                .find(|mutant| mutant.name() == name)
        }
    }

    /// Injects the mutant into a member.
    #[must_use]
    pub fn infect(mut start: Start, mutant: Option<Mutant>) -> Start {
        io::plant(if let Some(Mutant::Io(mutant)) = mutant { Some(mutant) } else { None });
        core::plant(if let Some(Mutant::Core(mutant)) = mutant { Some(mutant) } else { None });
        start.raft.mutant = match mutant {
            Some(Mutant::Raft(mutant)) => Some(mutant),
            Some(Mutant::ReadBeforeReplay) => Some(raft::Mutant::ReadBeforeOwnCommit),
            Some(Mutant::Io(_) | Mutant::Core(_)) | None => None,
        };
        start
    }

    /// Disables the thread's mutant until dropped. Oracles reuse production code and must not be affected by the bug.
    pub(crate) struct Aside(Option<io::Mutant>, Option<core::Mutant>);

    impl Aside {
        pub(crate) fn set() -> Self {
            Self(io::plant(None), core::plant(None))
        }
    }

    impl Drop for Aside {
        fn drop(&mut self) {
            io::plant(self.0);
            core::plant(self.1);
        }
    }

    /// Opens a store, and injects the mutant if it is a backend bug.
    pub(crate) async fn open(life: Life, directory: PathBuf, mutant: Option<Mutant>) -> Result<SimBackend, Fault> {
        let forgets_names = mutant == Some(Mutant::Io(io::Mutant::ReceivedNameNotSynced));
        let mut backend = SimBackend::open(life, directory).await?;
        backend.forgets_names = forgets_names;
        Ok(backend)
    }

    /// Whether clients are served before the log is replayed.
    #[must_use]
    pub fn serves_before_replay(mutant: Option<Mutant>) -> bool {
        mutant == Some(Mutant::ReadBeforeReplay)
    }
}
