//! The timer that wakes the runtime's monitor thread. It fires only while a worker is busy.
//!
//! A worker arms it when it unparks and disarms it when it parks, so it never fires in an idle member. If workers park
//! and unpark frequently, the timer stays armed, because letting it fire is cheaper.
//!
//! Gain: a periodic timer cost a tenth of an idle member's CPU.

use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use detcd_io::platform::Timer;

/// Time from arming to firing: the longest that I/O may go unpolled.
const DELAY: Duration = Duration::from_millis(20);
/// Arming more often than this within one `DELAY` costs more than letting the timer fire.
const ARM_COUNT_MAX: u32 = 8;

#[derive(Debug)]
pub(super) struct MonitorTimer {
    timer: Timer,
    /// Both flags change only under the lock.
    is_armed: AtomicBool,
    stays_armed: AtomicBool,
    /// The start of the current counting window, and how often the timer was armed in it.
    arm_window: Mutex<(Instant, u32)>,
}

impl MonitorTimer {
    pub(super) fn new() -> io::Result<Self> {
        let timer = Timer::new()?;
        Ok(Self {
            timer,
            is_armed: false.into(),
            stays_armed: false.into(),
            arm_window: Mutex::new((Instant::now(), 0)),
        })
    }

    fn lock(&self) -> MutexGuard<'_, (Instant, u32)> {
        self.arm_window.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Arms the timer unless it is already armed.
    pub(super) fn arm(&self) {
        if self.is_armed.load(SeqCst) {
            return;
        }
        let (mut window, now) = (self.lock(), Instant::now());
        if !self.is_armed.swap(true, SeqCst) {
            *window = if now < window.0 + DELAY { (window.0, window.1 + 1) } else { (now, 1) };
            self.stays_armed.store(ARM_COUNT_MAX < window.1, SeqCst);
            self.timer.start(DELAY);
        }
    }

    /// Disarms the timer, unless it is armed too often or `is_needed` returns true. A thread that makes `is_needed`
    /// true must call [`Self::arm`] afterwards.
    pub(super) fn disarm_unless(&self, is_needed: impl Fn() -> bool) {
        if self.stays_armed.load(SeqCst) {
            return;
        }
        let _guard = self.lock();
        // The order matters: a thread that needs the timer is either seen by `is_needed`, or sees that the timer is
        // disarmed.
        if !self.stays_armed.load(SeqCst) && self.is_armed.swap(false, SeqCst) {
            if is_needed() { self.is_armed.store(true, SeqCst) } else { self.timer.cancel() }
        }
    }

    /// Arms the timer and prevents it from being disarmed.
    pub(super) fn keep_armed(&self) {
        let _guard = self.lock();
        self.stays_armed.store(true, SeqCst);
        if !self.is_armed.swap(true, SeqCst) {
            self.timer.start(DELAY);
        }
    }

    /// Blocks until the timer fires, which leaves it disarmed.
    pub(super) fn wait(&self) {
        self.timer.wait();
        let _guard = self.lock();
        self.is_armed.store(false, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_fires(timer: MonitorTimer, is_expected: bool) {
        let (sender, fired) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            timer.wait();
            sender.send(())
        });
        let timeout = if is_expected { Duration::from_secs(60) } else { 5 * DELAY };
        assert_eq!(fired.recv_timeout(timeout).is_ok(), is_expected);
    }

    #[test]
    fn timer_is_disarmed_only_when_not_needed() {
        for (is_needed, is_kept) in [(false, false), (true, false), (false, true)] {
            let timer = MonitorTimer::new().unwrap();
            timer.arm();
            if is_kept {
                timer.keep_armed();
            }
            timer.disarm_unless(|| is_needed);
            assert_fires(timer, is_needed || is_kept);
        }
    }

    #[test]
    fn frequently_armed_timer_stays_armed() {
        let timer = MonitorTimer::new().unwrap();
        for _ in 0..1_000 {
            timer.arm();
            timer.disarm_unless(|| false);
        }
        assert_fires(timer, true);
    }
}
