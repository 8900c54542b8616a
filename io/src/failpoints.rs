//! etcd's failpoints, at the equivalent moments in detcd (`docs/internals/failpoints.md`).
//!
//! Invariant: without the `failpoints` feature no evaluator exists, and hitting a failpoint does nothing.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::Sleep;

/// Whether this build has failpoints. Guards conditions that only a failpoint needs.
pub const ENABLED: bool = cfg!(feature = "failpoints");

/// Decides what a hit does. The binary sets it at startup.
#[cfg(feature = "failpoints")]
pub static EVALUATOR: std::sync::OnceLock<fn(Failpoint) -> Option<Injection>> = std::sync::OnceLock::new();

/// What an active failpoint does to its caller.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Injection {
    Sleep(Duration),
    Error(String),
}

macro_rules! failpoints {
    ($($name:ident)*) => {
        /// A failpoint. Each variant is etcd's name, capitalized, including etcd's misspellings.
        #[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
        pub enum Failpoint { $($name),* }

        impl Failpoint {
            pub const ALL: &[Self] = &[$(Self::$name),*];
        }
    };
}

failpoints! {
    RaftBeforeLeaderSend RaftBeforeFollowerSend RaftBeforeSave RaftAfterSave RaftBeforeAdvance
    WalBeforeSync WalAfterSync RaftBeforeWALSaveSnaphot
    BeforeApplyOneEntryNormal BeforeApplyOneConfChange BeforeWritebackBuf AfterWritebackBuf
    BeforeStartDBTxn AfterStartDBTxn CommitBeforePreCommitHook CommitAfterPreCommitHook BeforeCommit AfterCommit
    CompactBeforeCommitScheduledCompact CompactAfterCommitScheduledCompact CompactAfterAcquiredBatchTxLock
    CompactBeforeCommitBatch CompactAfterCommitBatch CompactBeforeSetFinishedCompact CompactAfterSetFinishedCompact
    DefragOpenFileError DefragBeforeCopy DefragdbFail DefragBeforeRename
    RaftBeforeSaveSnap SnapDBRenameBeforeDirSync SnapDBDirSyncError RaftAfterSaveSnap
    RaftBeforeApplySnap ApplyBeforeOpenSnapshot ApplyAfterOpenSnapshot RaftAfterApplySnap RaftAfterWALRelease
    BeforeSendWatchResponse BeforeCheckpointInLeaseRenew BeforeServeHTTPLeaseRenew BeforeLookupWhenLeaseTimeToLive
}

impl Failpoint {
    /// Hits the failpoint. A sleep blocks the thread.
    #[inline]
    pub fn hit(self) {
        let _ = self.try_hit();
    }

    /// Like [`Self::hit`], for a failpoint that can inject an error.
    ///
    /// # Errors
    /// The argument of a `return` term.
    #[inline]
    pub fn try_hit(self) -> Result<(), String> {
        match self.evaluate() {
            Some(Injection::Error(cause)) => return Err(cause),
            #[cfg(feature = "failpoints")]
            Some(Injection::Sleep(duration)) => block_for(duration),
            _ => {}
        }
        Ok(())
    }

    /// Hits the failpoint. A sleep suspends only the calling task.
    pub async fn hit_async(self) {
        if let Some(sleep) = self.start_sleep() {
            sleep.await;
        }
    }

    #[inline]
    fn start_sleep(self) -> Option<Pin<Box<Sleep>>> {
        let Injection::Sleep(duration) = self.evaluate()? else { return None };
        Some(Box::pin(tokio::time::sleep(duration)))
    }

    #[inline]
    fn evaluate(self) -> Option<Injection> {
        #[cfg(feature = "failpoints")]
        if let Some(evaluate) = EVALUATOR.get() {
            return evaluate(self);
        }
        None
    }
}

/// As in Go, the other tasks of a runtime worker keep running.
#[cfg(feature = "failpoints")]
fn block_for(duration: Duration) {
    use tokio::runtime::{Handle, RuntimeFlavor};
    if Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
        tokio::task::block_in_place(|| std::thread::sleep(duration));
    } else {
        std::thread::sleep(duration);
    }
}

/// Holds back one item of a stream while a failpoint sleeps.
pub struct Delayed<T>(Option<(Pin<Box<Sleep>>, Box<T>)>);

impl<T> Delayed<T> {
    pub const EMPTY: Self = Self(None);

    /// Hits `failpoint`. If it sleeps, `item` comes from a later [`Self::poll_held`].
    pub fn pass(&mut self, failpoint: Failpoint, item: T, context: &mut Context<'_>) -> Poll<Option<T>> {
        let Some(sleep) = failpoint.start_sleep() else { return Poll::Ready(Some(item)) };
        self.0 = Some((sleep, Box::new(item)));
        self.poll_held(context)
    }

    /// Returns the held item once its sleep has ended, or `None` if there is none.
    pub fn poll_held(&mut self, context: &mut Context<'_>) -> Poll<Option<T>> {
        let Some((sleep, _)) = self.0.as_mut().filter(|_| ENABLED) else { return Poll::Ready(None) };
        ready!(sleep.as_mut().poll(context));
        Poll::Ready(self.0.take().map(|(_, item)| *item))
    }
}
