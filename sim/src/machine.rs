//! The simulated machine under a member: its disk, store and power supply. It outlives the member's process.
//!
//! Every call that mutates state or waits gets a sequence number, and a crash can be scheduled before or after any
//! call. Point reads and scans of the store are not numbered: they change nothing, so a crash there is equivalent to a
//! crash at the next call.
//!
//! Invariant: after a crash, no task of the member runs another step and none of its calls has any further effect.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use detcd_io::entropy::Entropy;
use madsim::runtime::Handle;
use madsim::task::NodeId;
use tokio::sync::{Notify, oneshot};

use crate::disk::image::{Image, Node};
use crate::record::{Recorder, Trace};
use crate::store::{Stores, Tables};
use crate::timeline::TraceEvent;

/// How a member's process is terminated.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Crash {
    /// SIGTERM: the member shuts down gracefully. A member that is still booting has nothing to shut down and is
    /// killed.
    Stop,
    /// SIGKILL: all written data survives.
    Kill,
    /// Power loss: synced data survives, along with some unsynced data.
    PowerCut,
}

/// Whether a crash happens before or after a call.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Side {
    /// The call has no effect.
    Before,
    /// The call takes effect, but the caller never sees the result.
    After,
}

/// Selects the call that triggers a crash.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum At {
    /// The call with this sequence number.
    Call(u64),
    /// The next rename. Random crashes rarely hit one, although they do the most harm there.
    Rename,
    /// The next rename that completes the receipt of a snapshot.
    Received,
    /// The next rename that replaces the current store with a received snapshot.
    Installed,
}

/// Where and how to crash.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct CrashPoint {
    pub at: At,
    pub side: Side,
    pub crash: Crash,
}

impl CrashPoint {
    /// All crash points for `calls`: before and after each call, by SIGKILL and by power cut.
    #[must_use]
    pub fn around(calls: RangeInclusive<u64>) -> Vec<Self> {
        let sides = [Side::Before, Side::After];
        let crashes = [Crash::Kill, Crash::PowerCut];
        let at = |call| {
            sides.into_iter().flat_map(move |side| crashes.map(|crash| Self { at: At::Call(call), side, crash }))
        };
        calls.flat_map(at).collect()
    }
}

/// The faults currently injected into the machine.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ActiveFaults {
    /// Upcoming calls that will fail, by kind.
    pub failing: Failing,
    /// The disk's capacity in bytes, if it is limited.
    pub room: Option<u64>,
    /// Whether the store has free pages, as after a compaction, so that its commits succeed on a full disk.
    pub has_free_pages: bool,
    /// Whether new directory entries fail on a full disk, as on XFS or without free inodes.
    pub names_need_room: bool,
    /// Maximum latency of a call, in milliseconds. A sync takes up to four times as long.
    pub slow_millis: u64,
    /// Maximum additional latency of a store commit, in milliseconds.
    pub slow_commit_millis: u64,
}

/// How many of the next calls of each kind fail with a disk error.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Failing {
    /// File syncs.
    pub syncs: u64,
    /// Directory syncs.
    pub names: u64,
    /// Store commits.
    pub commits: u64,
}

/// The kind of a call, which determines its latency and the crash triggers that it matches.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Work {
    /// Reads data or metadata.
    Read,
    /// Changes only the page cache.
    Write,
    /// Waits for the disk.
    Sync,
    /// Makes a store transaction durable.
    Commit,
    /// Any rename other than the two below.
    Rename,
    /// The rename that completes the receipt of a snapshot.
    Receive,
    /// The rename that replaces the current store with a received snapshot.
    Install,
}

/// A handle to a simulated machine. Clones share state.
#[derive(Clone)]
pub struct Machine {
    inner: Arc<Mutex<Inner>>,
    crashed: Arc<Notify>,
}

/// The machine's state, guarded by its mutex.
pub struct Inner {
    /// The file system.
    pub image: Image,
    /// The committed contents of each store.
    pub stores: Stores,
    pub trouble: ActiveFaults,
    pub dice: Dice,
    pub trace: Trace,
    /// Records what clients observed, and the store size at the time.
    pub recorder: Recorder,
    pub counts: Counts,
    /// The current incarnation number. Calls from an earlier incarnation never return.
    life: u64,
    point: Option<CrashPoint>,
    /// The crash point for the next incarnation. Its call number is relative to the preceding crash.
    next_point: Option<CrashPoint>,
    process: Option<Process>,
    /// Number of injected I/O errors that this incarnation has hit. After one, it may exit with a fault.
    excuses: u64,
}

/// The running member's process.
struct Process {
    node: NodeId,
    signals: Signals,
}

/// How a process reacts to SIGTERM.
enum Signals {
    /// The process dies immediately.
    Kill,
    /// Dropping the sender notifies the member.
    Tell { _told: oneshot::Sender<()> },
    /// The member is already shutting down.
    Ignore,
}

/// The machine's counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    calls: u64,
    handles: u64,
    /// The largest number of MVCC history rows fetched in a single read.
    pub rows_at_once: usize,
}

/// The machine's random number generators.
pub struct Dice {
    /// Determines call latencies.
    pub delays: Entropy,
    /// Determines what survives a power cut or a failed sync. It is separate so that a crash does not affect anything
    /// before it.
    pub fate: Entropy,
}

/// One process lifetime of a member on the machine. Its disk and store are opened with this handle.
#[derive(Clone)]
pub struct Life {
    machine: Machine,
    number: u64,
}

impl Machine {
    /// A machine with an empty disk. `seed` determines the latencies, and the second seed the data loss.
    #[must_use]
    pub fn new(seed: u64, fate: u64, trace: Trace, recorder: Recorder) -> Self {
        let inner = Inner {
            image: Image::default(),
            stores: Stores::default(),
            trouble: ActiveFaults::default(),
            dice: Dice { delays: Entropy::seeded(seed), fate: Entropy::seeded(fate) },
            trace,
            recorder,
            counts: Counts::default(),
            life: 0,
            point: None,
            next_point: None,
            process: None,
            excuses: 0,
        };
        Self { inner: Arc::new(Mutex::new(inner)), crashed: Arc::new(Notify::new()) }
    }

    /// Locks the machine's state, for access between two simulation steps.
    pub fn look(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a new incarnation on `node`.
    #[must_use]
    pub fn begin_life(&self, node: NodeId) -> Life {
        let mut inner = self.look();
        inner.life += 1;
        inner.process = Some(Process { node, signals: Signals::Kill });
        inner.excuses = 0;
        let number = inner.life;
        drop(inner);
        Life { machine: self.clone(), number }
    }

    /// Number of calls so far.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.look().counts.calls
    }

    /// Whether this incarnation has hit an injected I/O error, which permits it to exit with a fault.
    #[must_use]
    pub fn has_excuse(&self) -> bool {
        self.look().excuses > 0
    }

    /// Sets or clears the next crash point.
    pub fn crash_at(&self, point: Option<CrashPoint>) {
        self.look().point = point;
    }

    /// Clears all active faults and the pending crash point.
    pub fn relieve(&self) {
        let mut inner = self.look();
        (inner.trouble, inner.point) = (ActiveFaults::default(), None);
    }

    /// Whether a crash point is set and has not been reached yet.
    #[must_use]
    pub fn awaits_crash(&self) -> bool {
        self.look().point.is_some()
    }

    /// Sets the crash point that follows the next crash. Its call number is relative to that crash.
    pub fn crash_again_at(&self, point: Option<CrashPoint>) {
        self.look().next_point = point;
    }

    /// Crashes the member now, if it is running.
    pub fn crash(&self, crash: Crash) {
        self.strike(crash);
    }

    /// Crashes the member now, and returns whether it was running.
    pub(crate) fn strike(&self, crash: Crash) -> bool {
        let mut inner = self.look();
        let Some(process) = &mut inner.process else { return false };
        let node = process.node;
        let is_over = crash != Crash::Stop || matches!(process.signals, Signals::Kill);
        let calls = inner.counts.calls;
        inner.point = inner.next_point.take().map(|point| match point.at {
            At::Call(call) => CrashPoint { at: At::Call(calls + call), ..point },
            _ => point,
        });
        inner.trace.line(|| format!("crash: {crash:?}"));
        if !is_over {
            inner.trace.show(|| TraceEvent::Note("told to end".to_owned()));
            inner.begin_end();
            return true;
        }
        inner.process = None;
        inner.life += 1;
        match crash {
            Crash::Stop | Crash::Kill => inner.image.end_process(),
            Crash::PowerCut => {
                let Inner { image, dice, .. } = &mut *inner;
                image.cut_power(&mut dice.fate);
            }
        }
        drop(inner);
        Handle::current().kill(node);
        self.crashed.notify_one();
        true
    }

    /// Replaces the machine with one that has an empty disk. The member must be down.
    pub fn replace(&self) {
        let mut inner = self.look();
        assert!(inner.process.is_none(), "nobody lives here");
        inner.trace.line(|| "replaced".to_owned());
        (inner.image, inner.stores) = (Image::default(), Stores::default());
        (inner.trouble.failing, inner.trouble.room) = (Failing::default(), None);
    }

    /// Records that the member exited on its own, which releases its file locks.
    pub fn end_process(&self) {
        let mut inner = self.look();
        if inner.process.take().is_some() {
            inner.life += 1;
            inner.image.end_process();
        }
    }

    /// Whether the running member is shutting down.
    #[must_use]
    pub fn is_ending(&self) -> bool {
        matches!(self.look().process, Some(Process { signals: Signals::Ignore, .. }))
    }

    /// Waits for the next crash.
    pub async fn crashed(&self) {
        self.crashed.notified().await;
    }
}

impl Inner {
    /// The store's tables as the next start will find them.
    #[must_use]
    pub fn tables(&self) -> &Tables {
        static EMPTY: Tables = Tables::new();
        match self.image.node(Path::new(crate::world::STORE_FILE)) {
            Ok(Node::File(inode)) => self.stores.get(&inode).unwrap_or(&EMPTY),
            _ => &EMPTY,
        }
    }

    /// Allocates a file handle number.
    pub fn next_handle(&mut self) -> u64 {
        self.counts.handles += 1;
        self.counts.handles
    }

    /// Marks the member as shutting down, and notifies it if it was waiting for the signal.
    fn begin_end(&mut self) {
        if let Some(process) = &mut self.process {
            process.signals = Signals::Ignore;
        }
    }

    /// Records that the member hit an injected I/O error.
    pub fn excuse(&mut self) {
        self.excuses += 1;
    }

    /// Whether the next call of a kind must fail. If so, consumes one pending error and records it.
    pub fn fails(&mut self, kind: impl FnOnce(&mut Failing) -> &mut u64) -> bool {
        let left = kind(&mut self.trouble.failing);
        if *left == 0 {
            return false;
        }
        *left -= 1;
        self.excuse();
        self.trace.line(|| "it failed".to_owned());
        true
    }

    /// Returns a disk-full error unless files can grow by `more` bytes. Unlike a failed sync, this error does not
    /// permit the member to exit.
    pub fn check_file_room(&self, more: u64) -> io::Result<()> {
        let is_full = self.trouble.room.is_some_and(|room| room < self.image.used_bytes() + more);
        if is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    /// Returns a disk-full error unless the store has free pages or can grow by `more` bytes.
    pub fn check_room(&self, more: u64) -> io::Result<()> {
        if self.trouble.has_free_pages { Ok(()) } else { self.check_file_room(more) }
    }

    /// Returns a disk-full error if there is no space for a new directory entry among the WAL segments or `.snap`
    /// files.
    pub fn check_room_for_name(&self, path: &Path) -> io::Result<()> {
        const ENTRY_BYTES: u64 = 4_096;
        let is_affected = path.parent().is_some_and(|parent| parent.ends_with("wal") || parent.ends_with("snap"));
        if self.trouble.names_need_room && is_affected { self.check_file_room(ENTRY_BYTES) } else { Ok(()) }
    }
}

impl Life {
    /// Performs one call: numbers it, delays it and applies its effect. A matching crash point fires before or after.
    pub async fn call<T>(&self, work: Work, name: impl FnOnce() -> String, effect: impl FnOnce(&mut Inner) -> T) -> T {
        let Some((number, millis)) = self.take_number(work, name) else { return std::future::pending().await };
        self.crash_if(work, number, Side::Before).await;
        if millis > 0 {
            tokio::time::sleep(Duration::from_millis(millis)).await;
        }
        let Some(value) = self.while_alive(effect) else { return std::future::pending().await };
        self.crash_if(work, number, Side::After).await;
        value
    }

    /// Like [`Self::call`], for a sync, which covers only the state at its start. `before` captures that state.
    pub async fn sync<M, T>(
        &self,
        name: impl FnOnce() -> String,
        before: impl FnOnce(&mut Inner) -> M,
        effect: impl FnOnce(&mut Inner, M) -> T,
    ) -> T {
        let Some(mark) = self.while_alive(before) else { return std::future::pending().await };
        self.call(Work::Sync, name, |inner| effect(inner, mark)).await
    }

    /// Enables graceful shutdown once the member has booted. The receiver resolves on SIGTERM.
    #[must_use]
    pub fn hear_signals(&self) -> oneshot::Receiver<()> {
        let (tell, told) = oneshot::channel();
        self.while_alive(|inner| {
            if let Some(process) = &mut inner.process {
                process.signals = Signals::Tell { _told: tell };
            }
        });
        told
    }

    /// Marks the member as shutting down, for any reason.
    pub fn begin_end(&self) {
        self.while_alive(Inner::begin_end);
    }

    fn while_alive<T>(&self, effect: impl FnOnce(&mut Inner) -> T) -> Option<T> {
        let mut inner = self.machine.look();
        if inner.life == self.number { Some(effect(&mut inner)) } else { None }
    }

    /// Locks the machine's state without a numbered call, for operations that must not wait.
    pub fn peek(&self) -> MutexGuard<'_, Inner> {
        self.machine.look()
    }

    /// Whether this incarnation is still running.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.machine.look().life == self.number
    }

    /// Returns the next call's sequence number and latency in milliseconds, or `None` if this incarnation has ended.
    fn take_number(&self, work: Work, name: impl FnOnce() -> String) -> Option<(u64, u64)> {
        self.while_alive(|inner| {
            inner.counts.calls += 1;
            let number = inner.counts.calls;
            let slow = inner.trouble.slow_millis;
            let millis = match work {
                Work::Sync | Work::Rename | Work::Receive | Work::Install => inner.dice.delays.draw(0, 1 + 4 * slow),
                Work::Commit => inner.dice.delays.draw(0, 1 + 4 * slow + inner.trouble.slow_commit_millis),
                Work::Read | Work::Write if slow > 0 => inner.dice.delays.draw(0, slow),
                Work::Read | Work::Write => 0,
            };
            inner.trace.note(&[number, work as u64, millis], || format!("call {number}: {}", name()));
            (number, millis)
        })
    }

    async fn crash_if(&self, work: Work, number: u64, side: Side) {
        let point = self.machine.look().point;
        let is_here = |at: At| match at {
            At::Call(call) => call == number,
            At::Rename => matches!(work, Work::Rename | Work::Receive | Work::Install),
            At::Received => work == Work::Receive,
            At::Installed => work == Work::Install,
        };
        if let Some(point) = point.filter(|point| is_here(point.at) && point.side == side) {
            self.machine.crash(point.crash);
            if !self.is_alive() {
                std::future::pending().await
            }
        }
    }
}
