//! Known bugs of this crate's parts and of the services, for builds that prove the simulator's oracles can fail (`--cfg mutants`). A normal build has neither this list nor anything of
//! the places that ask for it.
//!
//! A place is one short call, `mutated!(Name)`, or one line of its own under `#[cfg(mutants)]`. As in [`detcd_core::mutants`], one bug is planted at a time, for all that runs on a thread.

#[cfg(mutants)]
use std::cell::Cell;

/// A bug, and where it is.
#[cfg(mutants)]
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Mutant {
    /// The log writer reports writes before their sync (etcd issue 14370 in spirit).
    ReportBeforeSync,
    /// The error of a sync is passed over.
    SyncErrorIgnored,
    /// A failed sync is tried again, on pages that the system calls clean.
    SyncErrorRetried,
    /// The directory is not synced when a new log file gets its name.
    CutWithoutDirSync,
    /// WAL records are written without allocating their space first.
    WalWriteNotAllocated,
    /// A log that was found is relied on without syncing its names.
    NamesNotSettled,
    /// A record at the log's end is taken although its checksum is wrong.
    TornTailAccepted,
    /// A log of an only voter is cut and wiped where it looks torn, however far its store has gone.
    RottenEndCut,
    /// What a frame head says is not looked at twice.
    HeadsUnchecked,
    /// Hard states are not written.
    HardStateNotWritten,
    /// A log snapshot is marked at what is applied instead of at what is durable, and files are released behind it.
    MarkBeforeStoreDurable,
    /// The applied index is committed ahead of the rows (etcd issue 13766).
    IndexBeforeRows,
    /// The rows are committed ahead of the applied index (etcd issue 14685).
    RowsBeforeIndex,
    /// A batch leaves the overlay when it is handed to the committer.
    OverlayDroppedAtSeal,
    /// The directory of the store is not synced after its files were made.
    StoreNameNotSynced,
    /// A sweep goes one revision too far.
    SweepOneTooFar,
    /// The decision to compact is not stored.
    CompactionNotStored,
    /// What is committed while the store is copied is not carried over.
    CopyMissesBatches,
    /// Rows that a compaction removes while the store is copied stay in the copy.
    CopyKeepsTheDead,
    /// A snapshot reads the store as it is at each step, not as it was at the first.
    CopyOfAMovingStore,
    /// The decision to compact is forgotten at a restart.
    CompactionForgotten,
    /// A sweep that a crash cut short takes its hash over what is left.
    HashAtRestart,
    /// A hash of the keys and its revision are read at two moments (etcd 3.7.2, Hash).
    HashAndRevisionApart,
    /// Raised alarms are not stored.
    AlarmNotStored,
    /// The previous value of a change is the one before it.
    PrevOneTooOld,
    /// Transactions are not held against the quota.
    QuotaForgetsTxn,
    /// What reaches the quota exactly still passes.
    QuotaReached,
    /// A compaction by age takes the newest revision instead of the one that is old enough.
    YoungCompacted,
    /// What a compaction by age proposed counts as done, without being proposed.
    OldKept,
    /// A transaction that writes a key twice is proposed.
    DuplicateKeysTaken,
    /// A piece of a watch response may be as large as the limit.
    FragmentAtLimit,
    /// The overlay is not bounded.
    OverlayUnbounded,
    /// The engine forgets no entry, however far behind everybody it lies.
    LogNeverTrimmed,
    /// The Raft log in memory is bounded in entries but not in bytes.
    LogBoundedInEntriesOnly,
    /// A reply keeps its room when its client has taken it.
    ReplyRoomKept,
    /// A response larger than the memory budget is built, and charged only up to its share.
    LargeResponseUncharged,
    /// A read waits until no applied change waits for its commit.
    ReadsWaitForBatch,
    /// The log of recent revisions takes twice its room.
    RecentTooLarge,
    /// A member reads the ranges of a transaction, and checks them, only for callers of its own (etcd issue 18667).
    RangesOnlyForCallers,
    /// The update of a member makes a voter of it (etcd issue 21694).
    UpdateMakesVoter,
    /// The directory is not synced when a received store gets its name (etcd issue 22340). (Lives in the backend.)
    ReceivedNameNotSynced,
    /// A start takes the newest received store, whether or not the log tells of it (etcd 3.7.2, MinimalEtcdVersion).
    NewestFileInstalled,
    /// The index is made without tombstones of keys that nothing else is known of (etcd issue 19179).
    TombstoneNotIndexed,
    /// A promotion or a removal changes the configuration, and not the rows of members (etcd issues 19557 and 20967).
    ChangeNotStored,
    /// The messages of a step are sent in reverse (etcd 3.7.3, order).
    MessagesReversed,
    /// A sweep removes all rows at once.
    SweepUnbounded,
    /// A snapshot has no leases.
    LeasesNotExported,
    /// A serializable read does not see the last revision.
    SerializableBehind,
    /// Whoever looks at a lease is not told of its last key.
    LastKeyUntold,
    /// A lease grant or revoke returns the store's current revision instead of the one at which it was applied.
    LeaseHeaderCurrent,
    /// A key stays attached to its lease when it is written without one.
    AttachmentKept,
    /// A revocation holds in any term, whoever leads in it (etcd issue 15247).
    RevokedInAnyTerm,
    /// Followers are offered nothing while somebody lags.
    FollowersWait,
    /// A step for laggards reads all that the first one lacks (etcd issue 22264).
    ChunkUnbounded,
    /// A token outlives the password that it was given for.
    TokensKept,
    /// Whoever waits for a lock has it as soon as one who waited before is gone.
    TurnAfterOne,
    /// A proposal that was held during a leadership transfer is passed on twice.
    HeldProposalSentTwice,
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
#[must_use]
pub fn is_planted(mutant: Mutant) -> bool {
    PLANTED.get() == Some(mutant)
}

/// Takes the ranges out of a transaction.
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

/// Puts the messages of a step in reverse, if that is the bug, and leaves everything else where it stands.
#[cfg(mutants)]
pub(crate) fn reverse_messages(effects: &mut detcd_core::raft::Effects) {
    use detcd_core::raft::Effect;
    if !mutated!(MessagesReversed) {
        return;
    }
    let is_message = |effect: &Effect| matches!(effect, Effect::Send { .. });
    let mut messages: Vec<Effect> = effects.iter().filter(|effect| is_message(effect)).cloned().collect();
    for effect in effects.iter_mut().filter(|effect| is_message(effect)) {
        *effect = messages.pop().expect("there are as many");
    }
}

/// Changes what a change of the membership writes.
#[cfg(mutants)]
pub(crate) fn tamper(
    is_update: bool,
    membership: &detcd_core::membership::Membership,
    writes: &mut Vec<detcd_core::apply::Write>,
) {
    use detcd_core::apply::Write;
    match PLANTED.get() {
        Some(Mutant::UpdateMakesVoter) if is_update => {
            for write in writes {
                if let Write::Member(member) = write {
                    member.is_learner = false;
                }
            }
        }
        Some(Mutant::ChangeNotStored) => writes.retain(|write| match write {
            Write::Member(member) => {
                membership.get(member.id).is_none_or(|known| known.is_learner == member.is_learner)
            }
            Write::MemberRemoved(_) => false,
            _ => true,
        }),
        _ => {}
    }
}

/// Whether the named bug is here. Always `false`, and free, in a normal build.
#[doc(hidden)]
#[macro_export]
macro_rules! __mutated {
    ($mutant:ident) => {{
        #[cfg(mutants)]
        let mutated = $crate::mutants::is_planted($crate::mutants::Mutant::$mutant);
        #[cfg(not(mutants))]
        let mutated = false;
        mutated
    }};
}
#[doc(inline)]
pub use __mutated as mutated;
