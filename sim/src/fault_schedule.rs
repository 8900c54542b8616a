//! Injects faults into one member and its machine, and restarts the member: paired crashes, failed syncs, a full or
//! slow disk, and pauses.

use std::time::Duration;

use detcd_io::entropy::Entropy;
use madsim::time::Instant;

use crate::check::Violation;
use crate::corruption::CorruptionScope;
use crate::machine::{At, Crash, CrashPoint, Failing, Machine, Side};
use crate::options::{Faults, chance, dice_of, pick};
use crate::pauses::{AGAIN, Pauses};
use crate::timeline::TraceEvent;
use crate::world::World;

/// Maximum number of calls between scheduling a crash and the crash itself.
const CRASH_CALLS_MAX: u64 = 60;
/// Mean delay between a restart and the second crash of a pair.
const AFTERSHOCK_MILLIS: u64 = 400;

/// The fault phase of a run: injects and clears the configured faults, and restarts the member whenever it is down.
pub(crate) struct FaultSchedule {
    machine: Machine,
    faults: Faults,
    dice: Entropy,
    dice_of_stores: Entropy,
    dice_of_rot: Entropy,
    dice_of_failures: Entropy,
    end: Instant,
    next: Moments,
    pauses: Pauses,
}

/// When each kind of event is next due.
#[derive(Clone, Copy, Debug, Default)]
struct Moments {
    crash: Option<Instant>,
    aftershock: Option<Instant>,
    sync: Option<Instant>,
    full: Option<Instant>,
    slow: Option<Instant>,
    /// When a full or slow disk returns to normal.
    relief: Option<Instant>,
    restart: Option<Instant>,
}

impl FaultSchedule {
    /// Schedules faults for `world` over the next `seconds` seconds, derived from `seed`.
    pub(crate) fn new(faults: Faults, seed: u64, seconds: u64, world: &World) -> Self {
        let mut troubles = Self {
            machine: world.machine().clone(),
            dice: dice_of(seed, "troubl"),
            dice_of_stores: dice_of(seed, "stores"),
            dice_of_rot: dice_of(seed, "rot\0"),
            dice_of_failures: dice_of(seed, "fails\0"),
            end: Instant::now() + Duration::from_secs(seconds),
            next: Moments { restart: Some(Instant::now()), ..Moments::default() },
            pauses: Pauses::new(seed, &faults, world.leases.clone()),
            faults,
        };
        let Faults { disk_millis, crash_millis, sync_millis, full_millis, slow, .. } = troubles.faults;
        troubles.machine.look().trouble.slow_millis = disk_millis;
        troubles.next.crash = troubles.draw(crash_millis);
        troubles.next.sync = troubles.draw(sync_millis);
        troubles.next.full = troubles.draw(full_millis);
        troubles.next.slow = troubles.draw(slow.millis);
        troubles
    }

    /// A random deadline, on average `mean_millis` from now. `None` if the mean is zero.
    fn draw(&mut self, mean_millis: u64) -> Option<Instant> {
        (mean_millis > 0).then(|| Instant::now() + Duration::from_millis(self.dice.draw(1, 2 * mean_millis)))
    }

    /// Runs the fault phase to its end, restarting the member whenever it is down.
    ///
    /// # Errors
    /// The first violation that `world` detected.
    pub(crate) async fn reign(mut self, world: &mut World) -> Result<(), Violation> {
        while Instant::now() < self.end {
            if !world.is_wanted() {
                self.next.restart = None;
            } else if !world.is_up() {
                let pause = Duration::from_millis(self.dice.draw(0, self.faults.restart_millis));
                let at = *self.next.restart.get_or_insert_with(|| Instant::now() + pause);
                if at <= Instant::now() {
                    self.next.restart = None;
                    self.let_rot(world);
                    world.start();
                    self.expect_aftershock();
                    self.expect_store();
                }
            }
            self.strike(world);
            self.pauses.strike(world);
            let Moments { crash, aftershock, sync, full, slow, relief, restart } = self.next;
            let moments = [crash, aftershock, sync, full, slow, relief, restart, self.pauses.next()];
            let next = moments.into_iter().flatten().min().unwrap_or(self.end).min(self.end);
            world.watch(next.saturating_duration_since(Instant::now())).await;
            world.check()?;
        }
        self.pauses.relieve(world);
        self.pauses.relief();
        Ok(())
    }

    /// Crashes come in pairs: the second exposes state that the first left incomplete and the restarted member assumed
    /// to be durable.
    fn expect_aftershock(&mut self) {
        if self.faults.crash_millis > 0 && chance(&mut self.dice, 400) {
            self.next.aftershock = self.draw(AFTERSHOCK_MILLIS);
        }
    }

    /// A restarted member often receives a snapshot, so sometimes set a crash point there.
    fn expect_store(&mut self) {
        let dice = &mut self.dice_of_stores;
        if chance(dice, self.faults.at_stores) {
            let point = CrashPoint {
                at: pick(dice, &[At::Received, At::Installed]),
                side: pick(dice, &[Side::Before, Side::After]),
                crash: pick(dice, &self.faults.crashes),
            };
            self.machine.crash_at(Some(point));
        }
    }

    /// May corrupt the WAL while the member is down.
    fn let_rot(&mut self, world: &World) {
        if chance(&mut self.dice_of_rot, self.faults.rot) {
            let atlas = if world.place().is_some() { CorruptionScope::OfSeveral } else { CorruptionScope::Alone };
            self.machine.rot(world.log_dir(), atlas, &mut self.dice_of_rot);
        }
    }

    /// Adds a note to the diagram.
    fn note(&self, what: &str) {
        self.machine.look().trace.show(|| TraceEvent::Note(what.to_owned()));
    }

    fn fill_disk(&mut self) {
        self.note("the disk is nearly full");
        let mut inner = self.machine.look();
        inner.trouble.room = Some(inner.image.used_bytes() + self.dice.draw(0, 20_000));
        inner.trouble.has_free_pages = chance(&mut self.dice_of_failures, 500);
        inner.trouble.names_need_room = chance(&mut self.dice_of_failures, 300);
    }

    fn strike(&mut self, world: &World) {
        let now = Instant::now();
        let is_due = |moment: Option<Instant>| moment.is_some_and(|moment| moment <= now);
        let faults = self.faults.clone();
        if faults.only_leaders && !world.leads() {
            let Moments { crash, sync, full, slow, .. } = &mut self.next;
            for moment in [crash, sync, full, slow] {
                *moment = moment.map(|moment| moment.max(now + AGAIN));
            }
        }
        if is_due(self.next.crash) {
            let call = self.machine.calls() + self.dice.draw(1, CRASH_CALLS_MAX);
            let point = CrashPoint {
                at: if chance(&mut self.dice, 250) { At::Rename } else { At::Call(call) },
                side: pick(&mut self.dice, &[Side::Before, Side::After]),
                crash: pick(&mut self.dice, &faults.crashes),
            };
            match self.dice.draw(0, 3) {
                0 => self.machine.crash(point.crash),
                _ => self.machine.crash_at(Some(point)),
            }
            self.next.crash = self.draw(faults.crash_millis);
        }
        if is_due(self.next.aftershock) {
            self.next.aftershock = None;
            // Use the most severe kind of crash that this run enables.
            let worst = [Crash::PowerCut, Crash::Kill].into_iter().find(|crash| faults.crashes.contains(crash));
            self.machine.crash(worst.unwrap_or(Crash::Stop));
        }
        if is_due(self.next.sync) {
            self.note("syncs will fail");
            let (syncs, kind) = (self.dice.draw(1, 2), self.dice_of_failures.draw(0, 5));
            self.machine.look().trouble.failing = match kind {
                0 => Failing { names: syncs, ..Failing::default() },
                1 => Failing { commits: syncs, ..Failing::default() },
                _ => Failing { syncs, ..Failing::default() },
            };
            self.next.sync = self.draw(faults.sync_millis);
        }
        if is_due(self.next.relief) {
            self.note("the disk has room, and is as fast as ever");
            let mut inner = self.machine.look();
            (inner.trouble.room, inner.trouble.slow_millis) = (None, faults.disk_millis);
            inner.trouble.slow_commit_millis = 0;
            self.next.relief = None;
            drop(inner);
            self.pauses.relief();
        }
        if is_due(self.next.full) {
            self.fill_disk();
            self.pauses.trouble();
            self.next.full = self.draw(faults.full_millis);
            self.next.relief = self.draw(2_000);
        }
        if is_due(self.next.slow) {
            self.note("the disk is slow");
            let mut inner = self.machine.look();
            match faults.slow.commit_millis {
                millis if millis > 0 && chance(&mut self.dice, 500) => inner.trouble.slow_commit_millis = millis,
                _ => inner.trouble.slow_millis = faults.slow.call_millis,
            }
            drop(inner);
            self.pauses.trouble();
            self.next.slow = self.draw(faults.slow.millis);
            self.next.relief = self.draw(2_000);
        }
    }
}
