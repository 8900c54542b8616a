//! The timer that wakes the runtime's monitor thread. It fires only while a worker is busy.
//!
//! A worker arms it when it unparks and disarms it when it parks, so it never fires in an idle member. If workers park
//! and unpark frequently, the timer stays armed, because letting it fire is cheaper.

use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

/// Time from arming to firing: the longest that I/O may go unpolled.
const DELAY: Duration = Duration::from_millis(20);
/// Arming more often than this within one `DELAY` costs more than letting the timer fire.
const SETTINGS_MAX: u32 = 8;
/// The `expect` message for timerfd calls.
const SOUND: &str = "an open timer takes any valid time";

#[derive(Debug)]
pub(super) struct LookTimer {
    fd: TimerFd,
    /// Both flags change only under the lock.
    is_set: AtomicBool,
    stays_set: AtomicBool,
    /// The start of the current counting window, and how often the timer was armed in it.
    settings: Mutex<(Instant, u32)>,
}

impl LookTimer {
    pub(super) fn new() -> io::Result<Self> {
        let fd = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC)?;
        Ok(Self { fd, is_set: false.into(), stays_set: false.into(), settings: Mutex::new((Instant::now(), 0)) })
    }

    fn lock(&self) -> MutexGuard<'_, (Instant, u32)> {
        self.settings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Arms the timer unless it is already armed.
    pub(super) fn set(&self) {
        if self.is_set.load(SeqCst) {
            return;
        }
        let (mut settings, now) = (self.lock(), Instant::now());
        if !self.is_set.swap(true, SeqCst) {
            *settings = if now < settings.0 + DELAY { (settings.0, settings.1 + 1) } else { (now, 1) };
            self.stays_set.store(SETTINGS_MAX < settings.1, SeqCst);
            self.ring_after_delay();
        }
    }

    /// Disarms the timer, unless it is armed too often or `is_needed` returns true. A thread that makes `is_needed`
    /// true must call [`Self::arm`] afterwards.
    pub(super) fn clear_unless(&self, is_needed: impl Fn() -> bool) {
        if self.stays_set.load(SeqCst) {
            return;
        }
        let _settings = self.lock();
        // The order matters: a thread that needs the timer is either seen by `is_needed`, or sees that the timer is
        // disarmed.
        if !self.stays_set.load(SeqCst) && self.is_set.swap(false, SeqCst) {
            if is_needed() { self.is_set.store(true, SeqCst) } else { self.fd.unset().expect(SOUND) }
        }
    }

    /// Arms the timer and prevents it from being disarmed.
    pub(super) fn keep(&self) {
        let _settings = self.lock();
        self.stays_set.store(true, SeqCst);
        if !self.is_set.swap(true, SeqCst) {
            self.ring_after_delay();
        }
    }

    /// Blocks until the timer fires, which leaves it disarmed.
    pub(super) fn wait(&self) {
        self.fd.wait().expect(SOUND);
        let _settings = self.lock();
        self.is_set.store(false, SeqCst);
    }

    fn ring_after_delay(&self) {
        self.fd.set(Expiration::OneShot(DELAY.into()), TimerSetTimeFlags::empty()).expect(SOUND);
    }
}

#[cfg(test)]
mod tests {
    use nix::fcntl::{FcntlArg, OFlag, fcntl};

    use super::*;

    /// Whether the timer is running or has fired.
    fn will_ring(timer: &LookTimer) -> bool {
        std::thread::sleep(2 * DELAY);
        fcntl(&timer.fd, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).unwrap();
        timer.fd.get().unwrap().is_some() || timer.fd.wait().is_ok()
    }

    #[test]
    fn it_is_cleared_only_if_nobody_needs_it() {
        for (is_needed, is_kept) in [(false, false), (true, false), (false, true)] {
            let timer = LookTimer::new().unwrap();
            timer.set();
            if is_kept {
                timer.keep();
            }
            timer.clear_unless(|| is_needed);
            assert_eq!(will_ring(&timer), is_needed || is_kept);
        }
    }

    #[test]
    fn one_that_is_set_all_the_time_is_left_to_ring() {
        let timer = LookTimer::new().unwrap();
        for _ in 0..1_000 {
            timer.set();
            timer.clear_unless(|| false);
        }
        assert!(will_ring(&timer));
    }
}
