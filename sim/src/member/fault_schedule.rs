//! Injects faults into one member and its machine, and restarts the member: paired crashes, failed syncs, a full or
//! slow disk, and pauses.

use std::time::Duration;

use detcd_io::entropy::Entropy;
use madsim::time::Instant;

use crate::check::Violation;
use crate::machine::corruption::CorruptionScope;
use crate::machine::{Crash, CrashPoint, CrashTrigger, Machine, PendingErrors, Side};
use crate::member::pauses::{LEADER_POLL_INTERVAL, Pauses};
use crate::member::world::World;
use crate::random::{chance, pick, rng_for};
use crate::record::timeline::TraceEvent;
use crate::scenario::options::Faults;

/// Maximum number of calls between scheduling a crash and the crash itself.
const CRASH_CALLS_MAX: u64 = 60;
/// Mean delay between a restart and the second crash of a pair.
const SECOND_CRASH_MILLIS: u64 = 400;

/// The fault phase of a run: injects and clears the configured faults, and restarts the member whenever it is down.
pub(crate) struct FaultSchedule {
    machine: Machine,
    faults: Faults,
    rng: Entropy,
    snapshot_rng: Entropy,
    corruption_rng: Entropy,
    io_error_rng: Entropy,
    end: Instant,
    next: Deadlines,
    pauses: Pauses,
}

/// When each kind of event is next due.
#[derive(Clone, Copy, Debug, Default)]
struct Deadlines {
    crash: Option<Instant>,
    second_crash: Option<Instant>,
    sync_failure: Option<Instant>,
    full_disk: Option<Instant>,
    slow_disk: Option<Instant>,
    /// When a full or slow disk returns to normal.
    disk_recovery: Option<Instant>,
    restart: Option<Instant>,
}

impl FaultSchedule {
    /// Schedules faults for `world` over the next `seconds` seconds, derived from `seed`.
    pub(crate) fn new(faults: Faults, seed: u64, seconds: u64, world: &World) -> Self {
        let mut schedule = Self {
            machine: world.machine().clone(),
            rng: rng_for(seed, "troubl"),
            snapshot_rng: rng_for(seed, "stores"),
            corruption_rng: rng_for(seed, "rot\0"),
            io_error_rng: rng_for(seed, "fails\0"),
            end: Instant::now() + Duration::from_secs(seconds),
            next: Deadlines { restart: Some(Instant::now()), ..Deadlines::default() },
            pauses: Pauses::new(seed, &faults, world.leases.clone()),
            faults,
        };
        let Faults { disk_millis, crash_millis, sync_failure_millis, disk_full_millis, slow, .. } = schedule.faults;
        schedule.machine.lock().faults.slow_millis = disk_millis;
        schedule.next.crash = schedule.random_deadline(crash_millis);
        schedule.next.sync_failure = schedule.random_deadline(sync_failure_millis);
        schedule.next.full_disk = schedule.random_deadline(disk_full_millis);
        schedule.next.slow_disk = schedule.random_deadline(slow.millis);
        schedule
    }

    /// A random deadline, on average `mean_millis` from now. `None` if the mean is zero.
    fn random_deadline(&mut self, mean_millis: u64) -> Option<Instant> {
        (mean_millis > 0).then(|| Instant::now() + Duration::from_millis(self.rng.draw(1, 2 * mean_millis)))
    }

    /// Runs the fault phase to its end, restarting the member whenever it is down.
    ///
    /// # Errors
    /// The first violation that `world` detected.
    pub(crate) async fn run(mut self, world: &mut World) -> Result<(), Violation> {
        while Instant::now() < self.end {
            if !world.should_run() {
                self.next.restart = None;
            } else if !world.is_up() {
                let delay = Duration::from_millis(self.rng.draw(0, self.faults.restart_millis));
                let restart_at = *self.next.restart.get_or_insert_with(|| Instant::now() + delay);
                if restart_at <= Instant::now() {
                    self.next.restart = None;
                    self.maybe_corrupt_wal(world);
                    world.start();
                    self.maybe_schedule_second_crash();
                    self.maybe_schedule_snapshot_crash();
                }
            }
            self.inject_due_faults(world);
            self.pauses.tick(world);
            let Deadlines { crash, second_crash, sync_failure, full_disk, slow_disk, disk_recovery, restart } =
                self.next;
            let deadlines = [
                crash,
                second_crash,
                sync_failure,
                full_disk,
                slow_disk,
                disk_recovery,
                restart,
                self.pauses.next_deadline(),
            ];
            let next = deadlines.into_iter().flatten().min().unwrap_or(self.end).min(self.end);
            world.wait_for_event(next.saturating_duration_since(Instant::now())).await;
            world.check()?;
        }
        self.pauses.end_pause(world);
        self.pauses.on_fault_ended();
        Ok(())
    }

    /// Crashes come in pairs: the second exposes state that the first left incomplete and the restarted member assumed
    /// to be durable.
    fn maybe_schedule_second_crash(&mut self) {
        if self.faults.crash_millis > 0 && chance(&mut self.rng, 400) {
            self.next.second_crash = self.random_deadline(SECOND_CRASH_MILLIS);
        }
    }

    /// A restarted member often receives a snapshot, so sometimes set a crash point there.
    fn maybe_schedule_snapshot_crash(&mut self) {
        let rng = &mut self.snapshot_rng;
        if chance(rng, self.faults.snapshot_crash_per_mille) {
            let point = CrashPoint {
                at: pick(rng, &[CrashTrigger::SnapshotReceive, CrashTrigger::SnapshotInstall]),
                side: pick(rng, &[Side::Before, Side::After]),
                crash: pick(rng, &self.faults.crashes),
            };
            self.machine.crash_at(Some(point));
        }
    }

    /// May corrupt the WAL while the member is down.
    fn maybe_corrupt_wal(&mut self, world: &World) {
        if chance(&mut self.corruption_rng, self.faults.wal_corruption_per_mille) {
            let scope = if world.options.cluster.store_fault_millis == 0 {
                CorruptionScope::WatermarkOrStore
            } else {
                CorruptionScope::Watermark
            };
            self.machine.corrupt_wal(world.wal_dir(), scope, &mut self.corruption_rng);
        }
    }

    /// Adds a note to the diagram.
    fn note(&self, text: &str) {
        self.machine.lock().trace.record_event(|| TraceEvent::Note(text.to_owned()));
    }

    fn fill_disk(&mut self) {
        self.note("the disk is nearly full");
        let mut inner = self.machine.lock();
        inner.faults.capacity = Some(inner.image.used_bytes() + self.rng.draw(0, 20_000));
        inner.faults.has_free_pages = chance(&mut self.io_error_rng, 500);
        inner.faults.dir_entries_need_space = chance(&mut self.io_error_rng, 300);
    }

    fn inject_due_faults(&mut self, world: &World) {
        let now = Instant::now();
        let is_due = |deadline: Option<Instant>| deadline.is_some_and(|deadline| deadline <= now);
        let faults = self.faults.clone();
        if faults.only_leaders && !world.is_leader() {
            let Deadlines { crash, sync_failure, full_disk, slow_disk, .. } = &mut self.next;
            for deadline in [crash, sync_failure, full_disk, slow_disk] {
                *deadline = deadline.map(|deadline| deadline.max(now + LEADER_POLL_INTERVAL));
            }
        }
        if is_due(self.next.crash) {
            let call = self.machine.calls() + self.rng.draw(1, CRASH_CALLS_MAX);
            let point = CrashPoint {
                at: if chance(&mut self.rng, 250) { CrashTrigger::Rename } else { CrashTrigger::Call(call) },
                side: pick(&mut self.rng, &[Side::Before, Side::After]),
                crash: pick(&mut self.rng, &faults.crashes),
            };
            match self.rng.draw(0, 3) {
                0 => self.machine.crash(point.crash),
                _ => self.machine.crash_at(Some(point)),
            }
            self.next.crash = self.random_deadline(faults.crash_millis);
        }
        if is_due(self.next.second_crash) {
            self.next.second_crash = None;
            // Use the most severe kind of crash that this run enables.
            let worst = [Crash::PowerCut, Crash::Kill].into_iter().find(|crash| faults.crashes.contains(crash));
            self.machine.crash(worst.unwrap_or(Crash::Stop));
        }
        if is_due(self.next.sync_failure) {
            self.note("syncs will fail");
            let (syncs, kind) = (self.rng.draw(1, 2), self.io_error_rng.draw(0, 5));
            self.machine.lock().faults.pending_errors = match kind {
                0 => PendingErrors { dir_syncs: syncs, ..PendingErrors::default() },
                1 => PendingErrors { commits: syncs, ..PendingErrors::default() },
                _ => PendingErrors { syncs, ..PendingErrors::default() },
            };
            self.next.sync_failure = self.random_deadline(faults.sync_failure_millis);
        }
        if is_due(self.next.disk_recovery) {
            self.note("disk space and speed are back to normal");
            let mut inner = self.machine.lock();
            (inner.faults.capacity, inner.faults.slow_millis) = (None, faults.disk_millis);
            inner.faults.slow_commit_millis = 0;
            self.next.disk_recovery = None;
            drop(inner);
            self.pauses.on_fault_ended();
        }
        if is_due(self.next.full_disk) {
            self.fill_disk();
            self.pauses.on_fault_started();
            self.next.full_disk = self.random_deadline(faults.disk_full_millis);
            self.next.disk_recovery = self.random_deadline(2_000);
        }
        if is_due(self.next.slow_disk) {
            self.note("the disk is slow");
            let mut inner = self.machine.lock();
            match faults.slow.commit_millis {
                millis if millis > 0 && chance(&mut self.rng, 500) => inner.faults.slow_commit_millis = millis,
                _ => inner.faults.slow_millis = faults.slow.call_millis,
            }
            drop(inner);
            self.pauses.on_fault_started();
            self.next.slow_disk = self.random_deadline(faults.slow.millis);
            self.next.disk_recovery = self.random_deadline(2_000);
        }
    }
}
