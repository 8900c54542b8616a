//! Coverage marks: named points that show what a simulation has reached.
//!
//! Only the simulator enables the `marks` feature. Without it, a mark compiles to nothing.

use std::cell::RefCell;
use std::collections::BTreeSet;

macro_rules! marks {
    ($($name:ident,)*) => {
        #[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
        pub enum Mark {
            $($name,)*
        }

        impl Mark {
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

marks! {
    HeldProposalForwarded,
    FastFailoverStarted,
    RequestShed,
    UnreadRequestShed,
    ListShed,
    RequestOverBudget,
    ResponseOverBudget,
    WatcherOverBudget,
    RateLimitExceeded,
    RefusedOnFullDisk,
    RefusedBehindBacklog,
    PasswordQueueFull,
    TooManyLockCalls,
    TooManyStoreCopies,
    ReadRestarted,
    ClientDiverted,
    SickLeaderTransferred,
    SickLeaderSteppedDown,
    StreamBatchLost,
    StreamReadTimedOut,
    FullDiskTransfer,
    CommitDeferred,
    RemovalApplied,
    RemovalReportedByPeer,
    EvictedEntriesReloaded,
    SnapshotInstalled,
    SnapshotInstalledAtBoot,
    WalPurged,
    WalOutOfSpace,
    WalTailTorn,
    CompactionFinished,
    DefragmentationFinished,
    AutomaticDefragmentationStarted,
    QuotaExceeded,
    QuotaRecoveryCompacted,
    PrefixQuotaExceeded,
    RefusedNearMemoryLimit,
    RestartedForRepair,
    RepairedFromWal,
    RepairedFromPeer,
    WalRepaired,
    BallotRecovered,
    ValueRestored,
    RemovedDataSetAside,
    JoinedAutomatically,
    LearnerRefusedRequest,
    LeaseExpired,
    LeaseCheckpointCleared,
    BackupSnapshotUploaded,
    BackupFailed,
}

thread_local! {
    static REACHED: RefCell<BTreeSet<Mark>> = const { RefCell::new(BTreeSet::new()) };
}

impl Mark {
    #[inline]
    pub fn hit(self) {
        if cfg!(feature = "marks") {
            REACHED.with_borrow_mut(|reached| reached.insert(self));
        }
    }
}

/// The marks that this thread has reached. A simulation has a thread of its own.
#[must_use]
pub fn reached() -> BTreeSet<Mark> {
    REACHED.with_borrow(Clone::clone)
}
