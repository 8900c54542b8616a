//! Mutants: deliberately injected bugs that prove the oracles can fail.
//!
//! A build with `--cfg mutants` contains all of them, and a run enables one on its own thread. In a normal build the
//! list is empty. The scoreboard records how many seeds it takes to detect each mutant, and which oracle detects it.

use std::path::PathBuf;

use detcd_io::boot::execute::BootConfig;
use detcd_io::fault::Fault;

use crate::machine::Incarnation;
use crate::machine::store::SimBackend;
use crate::scenario::options::Kind;

#[cfg(mutants)]
pub use with::*;
#[cfg(not(mutants))]
pub use without::*;

/// Stubs for builds without mutants.
#[cfg(not(mutants))]
mod without {
    use super::{BootConfig, Fault, Incarnation, Kind, PathBuf, SimBackend};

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
    pub fn inject_mutant(start: BootConfig, _mutant: Option<Mutant>) -> BootConfig {
        start
    }

    /// Opens a store.
    pub(crate) async fn open(
        incarnation: Incarnation,
        directory: PathBuf,
        _mutant: Option<Mutant>,
    ) -> Result<SimBackend, Fault> {
        SimBackend::open(incarnation, directory).await
    }

    /// Whether clients are served before the log is replayed.
    #[must_use]
    pub const fn serves_before_replay(_mutant: Option<Mutant>) -> bool {
        false
    }

    /// A no-op guard: this build has no mutant to suspend.
    pub(crate) struct SuspendMutant;

    impl SuspendMutant {
        pub(crate) const fn new() -> Self {
            Self
        }
    }
}

/// The implementation for builds with mutants.
#[cfg(mutants)]
mod with {
    use detcd_core::{mutants as core, raft};
    use detcd_io::mutants as io;

    use super::{BootConfig, Fault, Incarnation, Kind, PathBuf, SimBackend};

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
    const SINGLE_MEMBER_MUTANTS: [(Mutant, &str); 66] = [
        (Mutant::Io(io::Mutant::ReportBeforeSync), "a write is acknowledged before its sync"),
        (Mutant::Raft(raft::Mutant::OwnMatchAtAppend), "an entry is applied before it is in the log (etcd 14370)"),
        (Mutant::Io(io::Mutant::SyncErrorIgnored), "an fsync error is ignored"),
        (Mutant::Io(io::Mutant::SyncErrorRetried), "a failed fsync is retried on clean pages"),
        (Mutant::Io(io::Mutant::CutWithoutDirSync), "the directory is not synced after a WAL segment is renamed"),
        (Mutant::Io(io::Mutant::WalWriteNotAllocated), "a WAL write crosses the allocated space on a full disk"),
        (Mutant::Io(io::Mutant::StoreNameNotSynced), "the store directory is not synced"),
        (Mutant::Io(io::Mutant::TornTailAccepted), "a torn record at the WAL tail is accepted"),
        (Mutant::Io(io::Mutant::RottenEndCut), "a corrupt WAL is truncated as if its tail were torn"),
        (Mutant::Io(io::Mutant::HeadsUnchecked), "WAL frame headers, which have no checksum, are not validated"),
        (Mutant::Io(io::Mutant::HardStateNotWritten), "hard states are not written"),
        (Mutant::Io(io::Mutant::MarkBeforeStoreDurable), "the WAL is released before the store is durable"),
        (Mutant::Io(io::Mutant::IndexBeforeRows), "the applied index is durable before its rows (etcd 13766)"),
        (
            Mutant::Io(io::Mutant::RowsBeforeIndex),
            "rows are durable before their index, and replayed twice (etcd 14685)",
        ),
        (Mutant::Io(io::Mutant::OverlayDroppedAtSeal), "a batch leaves the overlay before it is durable"),
        (Mutant::ReadBeforeReplay, "reads are served before the log is replayed"),
        (Mutant::Io(io::Mutant::NamesNotSettled), "existing WAL directory entries are trusted without a sync"),
        (Mutant::Io(io::Mutant::CopyMissesBatches), "batches committed during defragmentation are lost"),
        (Mutant::Io(io::Mutant::CopyKeepsTheDead), "rows compacted during defragmentation are kept"),
        (Mutant::Io(io::Mutant::CopyOfAMovingStore), "a snapshot is not a point-in-time view"),
        (Mutant::Io(io::Mutant::SweepOneTooFar), "a compaction removes rows of the next revision"),
        (Mutant::Io(io::Mutant::CompactionNotStored), "the compaction revision is not persisted"),
        (Mutant::Io(io::Mutant::CompactionForgotten), "the compaction revision is lost on restart"),
        (Mutant::Io(io::Mutant::HashAtRestart), "a compaction resumed after a crash hashes only the remaining rows"),
        (Mutant::Io(io::Mutant::YoungCompacted), "periodic compaction compacts up to the newest revision"),
        (Mutant::Io(io::Mutant::OldKept), "periodic compaction is marked done without being proposed"),
        (Mutant::Io(io::Mutant::DuplicateKeysTaken), "a transaction that writes a key twice is proposed"),
        (
            Mutant::Io(io::Mutant::HashAndRevisionApart),
            "a KV hash and its revision are not read atomically (etcd 3.7.2, Hash)",
        ),
        (Mutant::Io(io::Mutant::AlarmNotStored), "active alarms are not persisted"),
        (Mutant::Io(io::Mutant::QuotaForgetsTxn), "transactions skip the quota check"),
        (Mutant::Io(io::Mutant::QuotaReached), "a write that reaches the quota exactly is accepted"),
        (Mutant::Io(io::Mutant::PrevOneTooOld), "an event's previous value is one version too old"),
        (Mutant::Io(io::Mutant::FragmentAtLimit), "a watch response fragment may be as large as the limit"),
        (Mutant::Io(io::Mutant::OverlayUnbounded), "applied changes that are not yet durable are unbounded"),
        (Mutant::Io(io::Mutant::LogNeverTrimmed), "the engine keeps every entry in memory"),
        (Mutant::Io(io::Mutant::LogBoundedInEntriesOnly), "the Raft log in memory is bounded in entries, not in bytes"),
        (Mutant::Io(io::Mutant::ReplyRoomKept), "a reply's memory is not released after delivery"),
        (Mutant::Io(io::Mutant::LargeResponseUncharged), "a response may exceed the memory budget"),
        (Mutant::Io(io::Mutant::ReadsWaitForBatch), "a read waits until all applied changes are committed"),
        (Mutant::Io(io::Mutant::RecentTooLarge), "recent revisions use twice their memory budget"),
        (Mutant::Core(core::Mutant::NoGrace), "leases are revoked right after a pause, ahead of renewals (etcd 15247)"),
        (Mutant::Core(core::Mutant::RemainderForgotten), "a new leader resets every lease's TTL (etcd 9395, 17132)"),
        (Mutant::Core(core::Mutant::RemainderKept), "a renewal does not clear the checkpointed remaining TTL"),
        (Mutant::Core(core::Mutant::EndingRenewed), "a lease that is being revoked is renewed (etcd 20590)"),
        (Mutant::Io(io::Mutant::AttachmentKept), "a key written without its lease stays attached to it"),
        (Mutant::Core(core::Mutant::GapAtCatchUp), "an unsynced watcher counts as synced after its first chunk"),
        (Mutant::Core(core::Mutant::FutureStartIgnored), "watchers get events before their start (etcd 20221b)"),
        (Mutant::Core(core::Mutant::ProgressBelowStart), "progress is sent below a watcher's start (etcd 20221a)"),
        (Mutant::Core(core::Mutant::ProgressAhead), "progress is sent ahead of events (etcd 15220)"),
        (Mutant::Core(core::Mutant::OverflowDropsTail), "events that overflow a full stream are lost (etcd 17529)"),
        (Mutant::Core(core::Mutant::LiveKeepsCursor), "live delivery does not move the cursor (etcd 15271)"),
        (Mutant::Core(core::Mutant::RevisionTorn), "only the first event of a revision is sent"),
        (Mutant::Core(core::Mutant::LaggardUnfiltered), "filters are ignored for unsynced watchers"),
        (
            Mutant::Core(core::Mutant::CompactionOneTooFar),
            "an unsynced watcher is sent a compaction revision that is too high",
        ),
        (Mutant::Io(io::Mutant::LeasesNotExported), "a snapshot has no leases"),
        (Mutant::Core(core::Mutant::EndToldAgain), "a compacted watcher is canceled repeatedly (etcd 22294)"),
        (Mutant::Io(io::Mutant::FollowersWait), "synced watchers wait for unsynced watchers"),
        (Mutant::Core(core::Mutant::ReportedOnce), "progress is reported once, and never again"),
        (Mutant::Io(io::Mutant::SweepUnbounded), "a compaction removes all rows at once"),
        (
            Mutant::Io(io::Mutant::ChunkUnbounded),
            "a catch-up step reads the first unsynced watcher's whole backlog (etcd 22264)",
        ),
        (Mutant::Io(io::Mutant::SerializableBehind), "a serializable read does not see the last revision"),
        (Mutant::Io(io::Mutant::LeaseHeaderCurrent), "a lease grant or revoke returns the current revision"),
        (Mutant::Io(io::Mutant::LastKeyUntold), "LeaseTimeToLive omits the last attached key"),
        (
            Mutant::Core(core::Mutant::TombstoneDropped),
            "a compaction drops tombstones at the compaction revision (etcd 18089)",
        ),
        (
            Mutant::Io(io::Mutant::TombstoneNotIndexed),
            "startup does not index a tombstone that is its key's only row (etcd 19179)",
        ),
        (
            Mutant::Core(core::Mutant::RewrittenDropped),
            "a compaction drops a put that follows a delete at the compaction revision (etcd 22376)",
        ),
    ];

    /// Mutants that need several members to show, plus single-member mutants that show differently in a cluster.
    const CLUSTER_MUTANTS: [(Mutant, &str); 45] = [
        (Mutant::Io(io::Mutant::CompareOnlyTxnLocal), "a transaction with only compares reads the local state"),
        (Mutant::Io(io::Mutant::StreamContinuesOverGap), "an append that follows a gap is encoded as a continuation"),
        (Mutant::Core(core::Mutant::RefusedPeerNotRedialed), "a peer stream is given up after a refused redial"),
        (Mutant::Io(io::Mutant::GetUnchecked), "a lookup does not verify the row's checksum"),
        (Mutant::Io(io::Mutant::ScanUnchecked), "a scan does not verify checksums"),
        (Mutant::Io(io::Mutant::LinkUnchecked), "a history scan does not notice a lost row"),
        (Mutant::Io(io::Mutant::DigestUnchecked), "a full pass does not verify the table's digest"),
        (Mutant::Io(io::Mutant::StaleSummaryAccepted), "a store that has lost commits stays in use"),
        (Mutant::Io(io::Mutant::NeverScrubbed), "the scrub never runs"),
        (Mutant::Io(io::Mutant::RepairKeepsShortLog), "a repair leaves the store ahead of the WAL"),
        (Mutant::Io(io::Mutant::WalRepairWithoutBarrier), "a corrupt WAL is replaced without a new committed entry"),
        (Mutant::Io(io::Mutant::HeldProposalSentTwice), "a proposal held during a transfer is forwarded twice"),
        (Mutant::Raft(raft::Mutant::VoteBeforeDurable), "a vote is sent before it is durable"),
        (Mutant::Raft(raft::Mutant::VoteTwice), "a second candidate gets a vote in the same term"),
        (Mutant::Raft(raft::Mutant::VoteWithoutLogCheck), "a vote is granted without checking the candidate's log"),
        (Mutant::Raft(raft::Mutant::AcceptBeforeDurable), "entries are acknowledged before they are on disk"),
        (Mutant::Raft(raft::Mutant::OwnMatchAtAppend), "a leader counts its own copy when it appends (etcd 14370)"),
        (Mutant::Raft(raft::Mutant::CommitOlderTerm), "a leader commits older-term entries by counting replicas"),
        (Mutant::Raft(raft::Mutant::AppendWithoutMatch), "an append is accepted without checking the previous entry"),
        (Mutant::Raft(raft::Mutant::HeartbeatCommitUncapped), "a heartbeat commits beyond the follower's match index"),
        (Mutant::Raft(raft::Mutant::CommitNotBroadcast), "the commit index is sent only with heartbeats and entries"),
        (Mutant::Raft(raft::Mutant::CommitByAll), "a commit requires all voters instead of a quorum"),
        (Mutant::Raft(raft::Mutant::ReadBeforeOwnCommit), "a new leader serves reads before committing in its term"),
        (Mutant::Raft(raft::Mutant::ReadWithoutQuorum), "a leader serves reads without confirming its leadership"),
        (Mutant::Raft(raft::Mutant::ReadTokenReused), "a stale response confirms a new read round (etcd 20418)"),
        (Mutant::Raft(raft::Mutant::SnapshotBeforeDurable), "a snapshot is acknowledged before it is on disk"),
        (Mutant::Raft(raft::Mutant::SnapshotWithoutConfiguration), "a snapshot does not update the configuration"),
        (Mutant::Raft(raft::Mutant::LearnerCounts), "a learner counts toward the commit quorum"),
        (
            Mutant::Raft(raft::Mutant::TwoChangesInFlight),
            "a membership change is appended before the previous one is applied",
        ),
        (Mutant::Raft(raft::Mutant::CampaignBeforeChange), "a member campaigns before applying committed changes"),
        (Mutant::Raft(raft::Mutant::TransferWhileBehind), "a transferee campaigns before its log has caught up"),
        (Mutant::Io(io::Mutant::ReportBeforeSync), "a write counts as durable before its sync"),
        (Mutant::Io(io::Mutant::HardStateNotWritten), "terms and votes are not written"),
        (Mutant::Core(core::Mutant::RemainderForgotten), "a new leader resets every lease's TTL (etcd 9395, 17132)"),
        (
            Mutant::Io(io::Mutant::RangesOnlyForCallers),
            "a transaction's ranges are checked only on the member that received it (etcd 18667)",
        ),
        (Mutant::Io(io::Mutant::MessagesReversed), "the messages of a step are sent in reverse (etcd 3.7.3, order)"),
        (
            Mutant::Io(io::Mutant::SerializableBehind),
            "a serializable read misses the last revision, which the member has already returned",
        ),
        (Mutant::Io(io::Mutant::UpdateMakesVoter), "updating a learner turns it into a voter (etcd 21694)"),
        (
            Mutant::Io(io::Mutant::ChangeNotStored),
            "a promotion or removal changes the configuration but not the member rows (etcd 19557, 20967)",
        ),
        (
            Mutant::Io(io::Mutant::ReceivedNameNotSynced),
            "the directory is not synced after a received snapshot is renamed (etcd 22340)",
        ),
        (
            Mutant::Io(io::Mutant::NewestFileInstalled),
            "startup installs the newest received snapshot, not the one recorded in the WAL (etcd 3.7.2)",
        ),
        (Mutant::Io(io::Mutant::CopyMissesBatches), "batches committed during defragmentation are lost"),
        (Mutant::Io(io::Mutant::CopyOfAMovingStore), "a snapshot is not a point-in-time view"),
        (Mutant::Io(io::Mutant::AlarmNotStored), "active alarms are not persisted"),
        (Mutant::Io(io::Mutant::QuotaForgetsTxn), "transactions skip the quota check"),
    ];

    /// Mutants that only show with authentication enabled.
    const AUTH_MUTANTS: [(Mutant, &str); 14] = [
        (
            Mutant::Core(core::Mutant::InnerTxnUnchecked),
            "a nested transaction skips permission checks (CVE-2026-33343)",
        ),
        (Mutant::Core(core::Mutant::CompareUnchecked), "a transaction's compares skip permission checks"),
        (Mutant::Core(core::Mutant::FailureUnchecked), "a transaction's failure branch skips permission checks"),
        (Mutant::Core(core::Mutant::PrevUnchecked), "prev_kv needs only write permission (CVE-2026-44283)"),
        (
            Mutant::Core(core::Mutant::AttachUnchecked),
            "a key can be attached to a lease that has other users' keys (CVE-2026-44283)",
        ),
        (Mutant::Core(core::Mutant::RevokeUnchecked), "a lease with other users' keys can be revoked"),
        (Mutant::Core(core::Mutant::RenewUnchecked), "a lease with other users' keys can be renewed"),
        (Mutant::Core(core::Mutant::LeaseKeysUnchecked), "any user can list a lease's keys"),
        (Mutant::Core(core::Mutant::WatchUnchecked), "any user can watch any key"),
        (
            Mutant::Core(core::Mutant::OpenWatchAsOne),
            "read permission on a key allows watching all keys after it (GHSA-xg4h-6gfc-h4m8)",
        ),
        (Mutant::Core(core::Mutant::OldRevisionTaken), "an entry with a stale auth revision is accepted"),
        (
            Mutant::Core(core::Mutant::AdministratorUnchecked),
            "admin-only operations are allowed for every user (CVE-2026-33413)",
        ),
        (Mutant::Core(core::Mutant::GapsCovered), "non-adjacent permission ranges are merged"),
        (Mutant::Io(io::Mutant::TokensKept), "a token stays valid after a password change"),
    ];

    /// Mutants that only show with clients that take locks.
    const LOCK_MUTANTS: [(Mutant, &str); 1] =
        [(Mutant::Io(io::Mutant::TurnAfterOne), "a waiter gets the lock as soon as any earlier waiter is gone")];

    /// Mutants of automatic membership.
    const AUTO_MUTANTS: [(Mutant, &str); 7] = [
        (Mutant::Core(core::Mutant::BootstrapByQuorum), "a quorum of empty members bootstraps without the others"),
        (Mutant::Core(core::Mutant::BootstrapDespiteBackup), "empty members bootstrap although a backup exists"),
        (Mutant::Core(core::Mutant::RosterUnconfirmed), "the first member bootstraps before the others agree"),
        (Mutant::Core(core::Mutant::WipedMemberKeepsId), "a member that lost its volume rejoins under its old ID"),
        (Mutant::Core(core::Mutant::ReportSourceUnchecked), "a report from the wrong member is accepted"),
        (Mutant::Core(core::Mutant::DownMemberRemoved), "a member is removed only because it is unreachable"),
        (Mutant::Core(core::Mutant::PromotedBeforeCatchUp), "a learner is promoted before it has caught up"),
    ];

    /// Returns the mutants that runs of this kind are expected to detect.
    pub(crate) const fn mutants_for(kind: Kind) -> &'static [(Mutant, &'static str)] {
        match kind {
            Kind::Engine | Kind::Server => &SINGLE_MEMBER_MUTANTS,
            Kind::Cluster | Kind::Swarm => &CLUSTER_MUTANTS,
            Kind::Services => &LOCK_MUTANTS,
            Kind::Users => &AUTH_MUTANTS,
            Kind::Auto => &AUTO_MUTANTS,
        }
    }

    /// Returns the names of all mutants, or of those that a run kind is expected to detect.
    pub(crate) fn names(kind: Option<Kind>) -> Vec<String> {
        let kinds = kind.map_or_else(
            || vec![Kind::Engine, Kind::Cluster, Kind::Users, Kind::Services, Kind::Auto],
            |kind| vec![kind],
        );
        let mut names = Vec::new();
        for name in kinds.into_iter().flat_map(mutants_for).map(|(mutant, _)| mutant.name()) {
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
            SINGLE_MEMBER_MUTANTS
                .iter()
                .chain(&CLUSTER_MUTANTS)
                .chain(&AUTH_MUTANTS)
                .chain(&LOCK_MUTANTS)
                .chain(&AUTO_MUTANTS)
                .map(|(mutant, _)| *mutant)
                .find(|mutant| mutant.name() == name)
        }
    }

    /// Injects the mutant into a member.
    #[must_use]
    pub fn inject_mutant(mut start: BootConfig, mutant: Option<Mutant>) -> BootConfig {
        io::inject(if let Some(Mutant::Io(mutant)) = mutant { Some(mutant) } else { None });
        core::inject(if let Some(Mutant::Core(mutant)) = mutant { Some(mutant) } else { None });
        start.raft.mutant = match mutant {
            Some(Mutant::Raft(mutant)) => Some(mutant),
            Some(Mutant::ReadBeforeReplay) => Some(raft::Mutant::ReadBeforeOwnCommit),
            Some(Mutant::Io(_) | Mutant::Core(_)) | None => None,
        };
        start
    }

    /// Disables the thread's mutant until dropped. Oracles reuse production code and must not be affected by the bug.
    pub(crate) struct SuspendMutant(Option<io::Mutant>, Option<core::Mutant>);

    impl SuspendMutant {
        pub(crate) fn new() -> Self {
            Self(io::inject(None), core::inject(None))
        }
    }

    impl Drop for SuspendMutant {
        fn drop(&mut self) {
            io::inject(self.0);
            core::inject(self.1);
        }
    }

    /// Opens a store, and injects the mutant if it is a backend bug.
    pub(crate) async fn open(
        incarnation: Incarnation,
        directory: PathBuf,
        mutant: Option<Mutant>,
    ) -> Result<SimBackend, Fault> {
        let skips_dir_sync = mutant == Some(Mutant::Io(io::Mutant::ReceivedNameNotSynced));
        let mut backend = SimBackend::open(incarnation, directory).await?;
        backend.skips_dir_sync = skips_dir_sync;
        Ok(backend)
    }

    /// Whether clients are served before the log is replayed.
    #[must_use]
    pub fn serves_before_replay(mutant: Option<Mutant>) -> bool {
        mutant == Some(Mutant::ReadBeforeReplay)
    }
}
