//! The simulated machine under a member: its disk, store and power supply. It outlives the member's process.
//!
//! Every call that mutates state or waits gets a sequence number, and a crash can be scheduled before or after any
//! call. Point reads and scans of the store are not numbered: they change nothing, so a crash there is equivalent to a
//! crash at the next call.
//!
//! Invariant: after a crash, no task of the member runs another step and none of its calls has any further effect.

pub mod corruption;
pub mod disk;
pub mod store;
pub mod store_corruption;

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use detcd_io::entropy::Entropy;
use madsim::runtime::Handle;
use madsim::task::NodeId;
use tokio::sync::{Notify, oneshot};

use crate::machine::disk::image::{Image, Node};
use crate::machine::store::{Stores, Tables};
use crate::record::timeline::TraceEvent;
use crate::record::{Recorder, Trace};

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
pub enum CrashTrigger {
    /// The call with this sequence number.
    Call(u64),
    /// The next rename. Random crashes rarely hit one, although they do the most harm there.
    Rename,
    /// The next rename that completes the receipt of a snapshot.
    SnapshotReceive,
    /// The next rename that replaces the current store with a received snapshot.
    SnapshotInstall,
}

/// Where and how to crash.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct CrashPoint {
    pub at: CrashTrigger,
    pub side: Side,
    pub crash: Crash,
}

impl CrashPoint {
    /// All crash points for `calls`: before and after each call, by SIGKILL and by power cut.
    #[must_use]
    pub fn around(calls: RangeInclusive<u64>) -> Vec<Self> {
        let sides = [Side::Before, Side::After];
        let crashes = [Crash::Kill, Crash::PowerCut];
        let points_at = |call| {
            sides
                .into_iter()
                .flat_map(move |side| crashes.map(|crash| Self { at: CrashTrigger::Call(call), side, crash }))
        };
        calls.flat_map(points_at).collect()
    }
}

/// The faults currently injected into the machine.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ActiveFaults {
    /// Upcoming calls that will fail, by kind.
    pub pending_errors: PendingErrors,
    /// The disk's capacity in bytes, if it is limited.
    pub capacity: Option<u64>,
    /// Whether the store has free pages, as after a compaction, so that its commits succeed on a full disk.
    pub has_free_pages: bool,
    /// Whether new directory entries fail on a full disk, as on XFS or without free inodes.
    pub dir_entries_need_space: bool,
    /// Maximum latency of a call, in milliseconds. A sync takes up to four times as long.
    pub slow_millis: u64,
    /// Fixed additional latency of a sync, in milliseconds.
    pub sync_millis: u64,
    /// Maximum additional latency of a store commit, in milliseconds.
    pub slow_commit_millis: u64,
    /// Fixed additional latency of a store commit, in milliseconds.
    pub commit_millis: u64,
    /// The bytes per second at which a file can be written.
    pub write_rate: Option<u64>,
}

/// How many of the next calls of each kind fail with a disk error.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct PendingErrors {
    /// File syncs.
    pub syncs: u64,
    /// Directory syncs.
    pub dir_syncs: u64,
    /// Store commits.
    pub commits: u64,
}

/// The kind of a call, which determines its latency and the crash triggers that it matches.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CallKind {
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
    inner: Arc<Mutex<MachineState>>,
    crashed: Arc<Notify>,
}

/// The machine's state, guarded by its mutex.
pub struct MachineState {
    /// The file system.
    pub image: Image,
    /// The committed contents of each store.
    pub stores: Stores,
    pub faults: ActiveFaults,
    pub rngs: MachineRngs,
    pub trace: Trace,
    /// Records what clients observed, and the store size at the time.
    pub recorder: Recorder,
    pub counts: Counts,
    /// The current incarnation number. Calls from an earlier incarnation never return.
    incarnation: u64,
    crash_point: Option<CrashPoint>,
    /// The crash point for the next incarnation. Its call number is relative to the preceding crash.
    next_crash_point: Option<CrashPoint>,
    process: Option<Process>,
    /// Number of injected I/O errors that this incarnation has hit. After one, it may exit with a fault.
    io_errors: u64,
}

/// The running member's process.
struct Process {
    node: NodeId,
    on_sigterm: SigtermAction,
    is_signaled: bool,
}

/// How a process reacts to SIGTERM.
enum SigtermAction {
    /// The process dies immediately.
    Kill,
    /// Dropping the sender notifies the member.
    Notify { _sender: oneshot::Sender<()> },
    /// The member is already shutting down.
    Ignore,
    /// The member has shut down, so the process dies immediately.
    Exit,
}

/// The machine's counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    calls: u64,
    handles: u64,
    /// The largest number of MVCC history rows fetched in a single read.
    pub max_rows_per_read: usize,
}

/// The machine's random number generators.
pub struct MachineRngs {
    /// Determines call latencies.
    pub delays: Entropy,
    /// Determines what survives a power cut or a failed sync. It is separate so that a crash does not affect anything
    /// before it.
    pub data_loss: Entropy,
}

/// One process lifetime of a member on the machine. Its disk and store are opened with this handle.
#[derive(Clone)]
pub struct Incarnation {
    machine: Machine,
    number: u64,
}

impl Machine {
    /// A machine with an empty disk. `seed` determines the latencies, and the second seed the data loss.
    #[must_use]
    pub fn new(seed: u64, data_loss_seed: u64, trace: Trace, recorder: Recorder) -> Self {
        let inner = MachineState {
            image: Image::default(),
            stores: Stores::default(),
            faults: ActiveFaults::default(),
            rngs: MachineRngs { delays: Entropy::seeded(seed), data_loss: Entropy::seeded(data_loss_seed) },
            trace,
            recorder,
            counts: Counts::default(),
            incarnation: 0,
            crash_point: None,
            next_crash_point: None,
            process: None,
            io_errors: 0,
        };
        Self { inner: Arc::new(Mutex::new(inner)), crashed: Arc::new(Notify::new()) }
    }

    /// Locks the machine's state, for access between two simulation steps.
    pub fn lock(&self) -> MutexGuard<'_, MachineState> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a new incarnation on `node`.
    #[must_use]
    pub fn begin_incarnation(&self, node: NodeId) -> Incarnation {
        let mut inner = self.lock();
        inner.incarnation += 1;
        inner.process = Some(Process { node, on_sigterm: SigtermAction::Kill, is_signaled: false });
        inner.io_errors = 0;
        let number = inner.incarnation;
        drop(inner);
        Incarnation { machine: self.clone(), number }
    }

    /// Number of calls so far.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.lock().counts.calls
    }

    /// Whether this incarnation has hit an injected I/O error, which permits it to exit with a fault.
    #[must_use]
    pub fn has_hit_io_error(&self) -> bool {
        self.lock().io_errors > 0
    }

    /// Sets or clears the next crash point.
    pub fn crash_at(&self, point: Option<CrashPoint>) {
        self.lock().crash_point = point;
    }

    /// Clears all active faults and the pending crash point.
    pub fn clear_faults(&self) {
        let mut inner = self.lock();
        (inner.faults, inner.crash_point) = (ActiveFaults::default(), None);
    }

    /// Whether a crash point is set and has not been reached yet.
    #[must_use]
    pub fn has_pending_crash(&self) -> bool {
        self.lock().crash_point.is_some()
    }

    /// Sets the crash point that follows the next crash. Its call number is relative to that crash.
    pub fn crash_again_at(&self, point: Option<CrashPoint>) {
        self.lock().next_crash_point = point;
    }

    /// Crashes the member now, if it is running.
    pub fn crash(&self, crash: Crash) {
        self.try_crash(crash);
    }

    /// Crashes the member now, and returns whether it was running.
    pub(crate) fn try_crash(&self, crash: Crash) -> bool {
        let mut inner = self.lock();
        let Some(process) = &mut inner.process else { return false };
        process.is_signaled = true;
        let node = process.node;
        let exits_immediately =
            crash != Crash::Stop || matches!(process.on_sigterm, SigtermAction::Kill | SigtermAction::Exit);
        let calls = inner.counts.calls;
        inner.crash_point = inner.next_crash_point.take().map(|point| match point.at {
            CrashTrigger::Call(call) => CrashPoint { at: CrashTrigger::Call(calls + call), ..point },
            _ => point,
        });
        inner.trace.log(|| format!("crash: {crash:?}"));
        if !exits_immediately {
            inner.trace.record_event(|| TraceEvent::Note("SIGTERM".to_owned()));
            inner.begin_shutdown();
            return true;
        }
        inner.process = None;
        inner.incarnation += 1;
        match crash {
            Crash::Stop | Crash::Kill => inner.image.end_process(),
            Crash::PowerCut => {
                let MachineState { image, rngs, .. } = &mut *inner;
                image.cut_power(&mut rngs.data_loss);
            }
        }
        drop(inner);
        Handle::current().kill(node);
        self.crashed.notify_one();
        true
    }

    /// Replaces the machine with one that has an empty disk. The member must be down.
    pub fn replace(&self) {
        let mut inner = self.lock();
        assert!(inner.process.is_none(), "the member must be down");
        inner.trace.log(|| "replaced".to_owned());
        (inner.image, inner.stores) = (Image::default(), Stores::default());
        (inner.faults.pending_errors, inner.faults.capacity) = (PendingErrors::default(), None);
    }

    /// Records that the member exited on its own, which releases its file locks.
    pub fn end_process(&self) {
        let mut inner = self.lock();
        if inner.process.take().is_some() {
            inner.incarnation += 1;
            inner.image.end_process();
        }
    }

    /// Whether the running member is shutting down.
    #[must_use]
    pub fn is_shutting_down(&self) -> bool {
        matches!(self.lock().process, Some(Process { on_sigterm: SigtermAction::Ignore | SigtermAction::Exit, .. }))
    }

    /// Waits for the next crash.
    pub async fn crashed(&self) {
        self.crashed.notified().await;
    }
}

impl MachineState {
    /// The store's tables as the next start will find them.
    #[must_use]
    pub fn tables(&self) -> &Tables {
        static EMPTY: Tables = Tables::new();
        match self.image.node(Path::new(STORE_FILE)) {
            Ok(Node::File(inode)) => self.stores.tables.get(&inode).unwrap_or(&EMPTY),
            _ => &EMPTY,
        }
    }

    /// Allocates a file handle number.
    pub fn next_handle(&mut self) -> u64 {
        self.counts.handles += 1;
        self.counts.handles
    }

    /// Marks the member as shutting down, and notifies it if it was waiting for the signal.
    fn begin_shutdown(&mut self) {
        if let Some(process) = &mut self.process {
            process.on_sigterm = SigtermAction::Ignore;
        }
    }

    /// Records that the member hit an injected I/O error.
    pub fn record_io_error(&mut self) {
        self.io_errors += 1;
    }

    /// Whether the next call of a kind must fail. If so, consumes one pending error and records it.
    pub fn should_fail(&mut self, kind: impl FnOnce(&mut PendingErrors) -> &mut u64) -> bool {
        let remaining = kind(&mut self.faults.pending_errors);
        if *remaining == 0 {
            return false;
        }
        *remaining -= 1;
        self.record_io_error();
        self.trace.log(|| "it failed".to_owned());
        true
    }

    /// Returns a disk-full error unless files can grow by `extra_bytes` bytes. Unlike a failed sync, this error does
    /// not permit the member to exit.
    pub fn check_file_space(&self, extra_bytes: u64) -> io::Result<()> {
        let is_full = self.faults.capacity.is_some_and(|capacity| capacity < self.image.used_bytes() + extra_bytes);
        if is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    /// Returns a disk-full error unless the store has free pages or can grow by `extra_bytes` bytes.
    pub fn check_store_space(&self, extra_bytes: u64) -> io::Result<()> {
        if self.faults.has_free_pages { Ok(()) } else { self.check_file_space(extra_bytes) }
    }

    /// Returns a disk-full error if there is no space for a new directory entry among the WAL segments or `.snap`
    /// files.
    pub fn check_dir_entry_space(&self, path: &Path) -> io::Result<()> {
        const ENTRY_BYTES: u64 = 4_096;
        let is_affected = path.parent().is_some_and(|parent| parent.ends_with("wal") || parent.ends_with("snap"));
        if self.faults.dir_entries_need_space && is_affected { self.check_file_space(ENTRY_BYTES) } else { Ok(()) }
    }
}

impl Incarnation {
    /// Performs one call: numbers it, delays it and applies its effect. A matching crash point fires before or after.
    pub async fn call<T>(
        &self,
        kind: CallKind,
        description: impl FnOnce() -> String,
        effect: impl FnOnce(&mut MachineState) -> T,
    ) -> T {
        let Some((number, millis)) = self.begin_call(kind, description) else { return std::future::pending().await };
        self.maybe_crash(kind, number, Side::Before).await;
        if millis > 0 {
            tokio::time::sleep(Duration::from_millis(millis)).await;
        }
        let Some(value) = self.while_alive(effect) else { return std::future::pending().await };
        self.maybe_crash(kind, number, Side::After).await;
        value
    }

    /// Like [`Self::call`], for a sync, which covers only the state at its start. `before` captures that state.
    pub async fn sync<M, T>(
        &self,
        description: impl FnOnce() -> String,
        before: impl FnOnce(&mut MachineState) -> M,
        effect: impl FnOnce(&mut MachineState, M) -> T,
    ) -> T {
        let Some(sync_point) = self.while_alive(before) else { return std::future::pending().await };
        self.call(CallKind::Sync, description, |inner| effect(inner, sync_point)).await
    }

    /// Enables graceful shutdown once the member has booted. The receiver resolves on SIGTERM.
    #[must_use]
    pub fn install_signal_handler(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.while_alive(|inner| {
            if let Some(process) = &mut inner.process {
                process.on_sigterm = SigtermAction::Notify { _sender: sender };
            }
        });
        receiver
    }

    /// Lets SIGTERM kill the process again. Returns whether one has arrived.
    #[must_use]
    pub fn remove_signal_handler(&self) -> bool {
        let mut inner = self.machine.lock();
        inner.process.as_mut().is_some_and(|process| {
            process.on_sigterm = SigtermAction::Exit;
            process.is_signaled
        })
    }

    /// Marks the member as shutting down, for any reason.
    pub fn begin_shutdown(&self) {
        self.while_alive(MachineState::begin_shutdown);
    }

    fn while_alive<T>(&self, effect: impl FnOnce(&mut MachineState) -> T) -> Option<T> {
        let mut inner = self.machine.lock();
        if inner.incarnation == self.number { Some(effect(&mut inner)) } else { None }
    }

    /// Locks the machine's state without a numbered call, for operations that must not wait.
    pub fn lock_machine(&self) -> MutexGuard<'_, MachineState> {
        self.machine.lock()
    }

    pub fn kill(&self) {
        self.machine.crash(Crash::Kill);
    }

    /// Whether this incarnation is still running.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.machine.lock().incarnation == self.number
    }

    /// Returns the next call's sequence number and latency in milliseconds, or `None` if this incarnation has ended.
    fn begin_call(&self, kind: CallKind, description: impl FnOnce() -> String) -> Option<(u64, u64)> {
        self.while_alive(|inner| {
            inner.counts.calls += 1;
            let number = inner.counts.calls;
            let slow = inner.faults.slow_millis;
            let millis = match kind {
                CallKind::Sync | CallKind::Rename | CallKind::Receive | CallKind::Install => {
                    inner.rngs.delays.draw(0, 1 + 4 * slow) + inner.faults.sync_millis
                }
                CallKind::Commit => {
                    inner.rngs.delays.draw(0, 1 + 4 * slow + inner.faults.slow_commit_millis)
                        + inner.faults.commit_millis
                }
                CallKind::Read | CallKind::Write if slow > 0 => inner.rngs.delays.draw(0, slow),
                CallKind::Read | CallKind::Write => 0,
            };
            inner.trace.log_values(&[number, kind as u64, millis], || format!("call {number}: {}", description()));
            (number, millis)
        })
    }

    async fn maybe_crash(&self, kind: CallKind, number: u64, side: Side) {
        let point = self.machine.lock().crash_point;
        let is_triggered = |at: CrashTrigger| match at {
            CrashTrigger::Call(call) => call == number,
            CrashTrigger::Rename => matches!(kind, CallKind::Rename | CallKind::Receive | CallKind::Install),
            CrashTrigger::SnapshotReceive => kind == CallKind::Receive,
            CrashTrigger::SnapshotInstall => kind == CallKind::Install,
        };
        if let Some(point) = point.filter(|point| is_triggered(point.at) && point.side == side) {
            self.machine.crash(point.crash);
            if !self.is_alive() {
                std::future::pending().await
            }
        }
    }
}

pub const DATA_DIR: &str = "/data";

/// The file that backs the store's tables.
pub const STORE_FILE: &str = "/data/member/lmdb/data.mdb";
