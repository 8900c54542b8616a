//! Injected bugs (mutants) for this crate and the services. Builds with `--cfg mutants` use them to prove that the
//! simulator's oracles can fail. A normal build contains neither this list nor the injection sites.
//!
//! An injection site is an `if mutated!(Name) { ... }` guard, or a single line under `#[cfg(mutants)]`. As in
//! [`detcd_core::mutants`], one mutant is active at a time, per thread.

#[cfg(mutants)]
use std::cell::Cell;

#[cfg(mutants)]
pub use detcd_core::mutants::{PROCESS_MUTANT, is_process_mutant};

/// An injected bug.
#[cfg(mutants)]
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Mutant {
    /// The WAL writer reports writes before their fsync (similar to etcd issue 14370).
    ReportBeforeSync,
    /// An append that follows a gap is encoded as a continuation of the stream.
    StreamContinuesOverGap,
    /// A lookup does not verify the row's checksum.
    GetUnchecked,
    /// A scan does not verify checksums.
    ScanUnchecked,
    /// A scan does not verify the links between history rows.
    LinkUnchecked,
    /// A full pass does not verify the table's digest.
    DigestUnchecked,
    /// A store that has reverted to an earlier transaction is used.
    StaleSummaryAccepted,
    /// The background scrub never runs.
    NeverScrubbed,
    /// A repair leaves the Raft log as it is, even if it does not reach the new store.
    RepairKeepsShortLog,
    /// A member with a corrupt WAL returns with any peer's store, without waiting for a new entry to commit.
    WalRepairWithoutBarrier,
    /// A repair takes the store of any peer with this cluster's ID.
    RepairFromAnyHistory,
    /// A snapshot is installed although it lists a member that this one has removed.
    SnapshotFromAnyHistory,
    /// A forced member follows a leader that its cluster has never added.
    UnknownLeaderFollowed,
    /// A forced member talks to the old members until it has applied their removal again.
    ForcedOutForgottenInReplay,
    /// The data of a removed member is deleted.
    SetAsideDataDeleted,
    /// Apply waits for the local sync.
    ApplyWaitsForSync,
    /// The store commits entries that the WAL has not synced.
    StoreAheadOfWal,
    /// A write that was proposed gets an error that clients retry.
    TimeoutRetryable,
    /// An fsync error is ignored.
    SyncErrorIgnored,
    /// A failed fsync is retried, although the kernel has marked the pages clean.
    SyncErrorRetried,
    /// The directory is not synced after a new WAL segment is renamed.
    CutWithoutDirSync,
    /// WAL records are written without allocating their space first.
    WalWriteNotAllocated,
    /// An existing WAL is used without syncing its directory entries first.
    NamesNotSettled,
    /// A record at the end of the WAL is accepted despite a checksum mismatch.
    TornTailAccepted,
    /// A sole voter's WAL is truncated and zeroed where it looks torn, regardless of the store's applied index.
    RottenEndCut,
    /// WAL frame headers are not validated.
    HeadsUnchecked,
    /// Hard states are not written.
    HardStateNotWritten,
    /// A snapshot record is written at the applied index instead of the durable one, and segments before it are
    /// released.
    MarkBeforeStoreDurable,
    /// The applied index is committed ahead of the rows (etcd issue 13766).
    IndexBeforeRows,
    /// The rows are committed ahead of the applied index (etcd issue 14685).
    RowsBeforeIndex,
    /// A batch is dropped from the overlay as soon as it is sent to the committer.
    OverlayDroppedAtSeal,
    /// The store's directory is not synced after its files are created.
    StoreNameNotSynced,
    /// A compaction sweep removes one revision too many.
    SweepOneTooFar,
    /// The scheduled compaction revision is not stored.
    CompactionNotStored,
    /// Batches committed while the store is being copied are missing from the copy.
    CopyMissesBatches,
    /// Rows that a compaction removes while the store is copied stay in the copy.
    CopyKeepsTheDead,
    /// A snapshot reads the current store at each step, instead of one consistent view.
    CopyOfAMovingStore,
    /// The scheduled compaction is lost on restart.
    CompactionForgotten,
    /// A sweep that a crash interrupted hashes only the remaining rows.
    HashAtRestart,
    /// A key hash and its revision are read at different times (etcd 3.7.2, Hash).
    HashAndRevisionApart,
    /// Raised alarms are not stored.
    AlarmNotStored,
    /// An event's previous value is one version too old.
    PrevOneTooOld,
    /// Transactions are not checked against the quota.
    QuotaForgetsTxn,
    /// A request that reaches the quota exactly is still accepted.
    QuotaReached,
    /// Periodic compaction uses the newest revision instead of the one that is old enough.
    YoungCompacted,
    /// A periodic compaction counts as done without being proposed.
    OldKept,
    /// A transaction that writes a key twice is proposed.
    DuplicateKeysTaken,
    /// A watch response fragment may be exactly as large as the limit.
    FragmentAtLimit,
    /// The overlay is not bounded.
    OverlayUnbounded,
    /// The in-memory Raft log is never trimmed.
    LogNeverTrimmed,
    /// The Raft log in memory is bounded in entries but not in bytes.
    LogBoundedInEntriesOnly,
    /// A response's memory charge is not released after the client has read it.
    ReplyRoomKept,
    /// A response larger than the memory budget is built, and charged only up to its share.
    LargeResponseUncharged,
    /// A read waits until all applied changes are committed to the store.
    ReadsWaitForBatch,
    /// The cache of recent revisions uses twice its budget.
    RecentTooLarge,
    /// A member executes and validates a transaction's ranges only for its own clients (etcd issue 18667).
    RangesOnlyForCallers,
    /// Updating a learner turns it into a voter (etcd issue 21694).
    UpdateMakesVoter,
    /// The directory is not synced after a received snapshot is renamed (etcd issue 22340). Injected in the backend.
    ReceivedNameNotSynced,
    /// Startup installs the newest received snapshot even if the WAL has no record of it (etcd 3.7.2,
    /// MinimalEtcdVersion).
    NewestFileInstalled,
    /// The rebuilt key index omits the tombstones of keys that have no other revision (etcd issue 19179).
    TombstoneNotIndexed,
    /// A promotion or removal updates the Raft configuration but not the member rows (etcd issues 19557 and 20967).
    ChangeNotStored,
    /// The messages of a Raft step are sent in reverse order (etcd 3.7.3, order).
    MessagesReversed,
    /// A compaction sweep removes all rows in one step.
    SweepUnbounded,
    /// A snapshot omits the leases.
    LeasesNotExported,
    /// A serializable read does not see the last revision.
    SerializableBehind,
    /// A lease's key listing omits its last key.
    LastKeyUntold,
    /// A lease grant or revoke returns the store's current revision instead of the one at which it was applied.
    LeaseHeaderCurrent,
    /// A key stays attached to its lease when it is written without one.
    AttachmentKept,
    /// A revocation is proposed in any term, regardless of which member is the leader (etcd issue 15247).
    RevokedInAnyTerm,
    /// An expiry or a checkpoint is appended behind a revocation and a new grant of its lease ID.
    ReusedLeaseIdUnchecked,
    /// A renewal is acknowledged although it has waited for an earlier one of its stream.
    QueuedRenewalNotRepeated,
    /// A renewal is acknowledged although it has waited for a slow quorum.
    ConfirmedRenewalNotRepeated,
    /// The periodic lease checkpoint is written although a member runs etcd.
    CheckpointBesideEtcd,
    /// Stored lease checkpoints are kept when a member starts to run etcd.
    CheckpointKeptBesideEtcd,
    /// A member lists its leases without a read barrier.
    LeaseListWithoutBarrier,
    /// Synced watchers get no events while any watcher is unsynced.
    FollowersWait,
    /// A catch-up step reads everything that the first unsynced watcher is missing (etcd issue 22264).
    ChunkUnbounded,
    /// A token stays valid after the password that it was issued for changes.
    TokensKept,
    /// A waiter acquires a lock as soon as any one earlier waiter is gone.
    TurnAfterOne,
    /// A lock call is granted a key that an earlier call of the same lease may still delete.
    SharedKeyNotClaimed,
    /// A lock call that ends before its first write is applied leaves its key.
    LateKeyKept,
    /// A leader appends a membership change that was checked against an earlier configuration.
    OutdatedChangeAppended,
    /// A transaction without operations is served from the local state.
    CompareOnlyTxnLocal,
    /// An administrator's proposal is authorized against the local state.
    AdminWithoutBarrier,
    /// A proposal that was held during a leadership transfer is forwarded twice.
    HeldProposalSentTwice,
}

#[cfg(mutants)]
std::thread_local! {
    static INJECTED: Cell<Option<Mutant>> = const { Cell::new(None) };
}

/// Sets or clears the active mutant of this thread. Returns the previous one.
#[cfg(mutants)]
pub fn inject(mutant: Option<Mutant>) -> Option<Mutant> {
    INJECTED.replace(mutant)
}

/// Whether the mutant is active on this thread.
#[cfg(mutants)]
#[must_use]
pub fn is_injected(mutant: Mutant) -> bool {
    INJECTED.get() == Some(mutant)
}

/// Removes the range operations from a transaction.
#[cfg(mutants)]
pub(crate) fn without_ranges(command: &mut detcd_core::command::Command) {
    use detcd_core::command::{Command, Op};
    fn strip(ops: &mut Vec<Op>) {
        ops.retain(|op| !matches!(op, Op::Range(_)));
        for op in ops {
            if let Op::Txn(inner) = op {
                strip(&mut inner.success);
                strip(&mut inner.failure);
            }
        }
    }
    if let Command::Txn(request) = command {
        strip(&mut request.success);
        strip(&mut request.failure);
    }
}

/// If `MessagesReversed` is active, reverses the order of a step's messages. Other effects keep their positions.
#[cfg(mutants)]
pub(crate) fn reverse_messages(effects: &mut detcd_core::raft::Effects) {
    use detcd_core::raft::Effect;
    if mutated!(MessagesReversed) {
        let is_message = |effect: &Effect| matches!(effect, Effect::Send { .. });
        let mut messages: Vec<Effect> = effects.iter().filter(|effect| is_message(effect)).cloned().collect();
        for effect in effects.iter_mut().filter(|effect| is_message(effect)) {
            *effect = messages.pop().expect("one message per send effect");
        }
    }
}

/// Alters the writes of a membership change according to the active mutant.
#[cfg(mutants)]
pub(crate) fn mutate_membership_writes(
    is_update: bool,
    membership: &detcd_core::membership::Membership,
    writes: &mut Vec<detcd_core::apply::Write>,
) {
    use detcd_core::apply::Write;
    match INJECTED.get() {
        Some(Mutant::UpdateMakesVoter) if is_update => {
            for write in writes {
                if let Write::Member(member) = write {
                    member.is_learner = false;
                }
            }
        }
        Some(Mutant::ChangeNotStored) => writes.retain(|write| match write {
            Write::Member(member) => {
                membership.get(member.id).is_none_or(|existing| existing.is_learner == member.is_learner)
            }
            Write::MemberRemoved(_) => false,
            _ => true,
        }),
        _ => {}
    }
}

/// Whether the named mutant is active. In a normal build it is a constant `false`.
#[doc(hidden)]
#[macro_export]
macro_rules! __mutated {
    ($mutant:ident) => {{
        #[cfg(mutants)]
        let mutated = $crate::mutants::is_injected($crate::mutants::Mutant::$mutant)
            || $crate::mutants::is_process_mutant(stringify!($mutant));
        #[cfg(not(mutants))]
        let mutated = false;
        mutated
    }};
}
#[doc(inline)]
pub use __mutated as mutated;
