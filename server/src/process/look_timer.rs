//! What the thread that looks after the workers sleeps by: it rings only while a worker is at work.
//!
//! Workers that are seldom woken set it when they begin and clear it when they rest, so that it never rings in an idle member. Where that happens often, letting it ring is cheaper.

use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

/// From its setting to its ring: how long nobody may look for news.
const DELAY: Duration = Duration::from_millis(20);
/// Settings within that time which together cost less than a ring.
const SETTINGS_MAX: u32 = 8;
/// Why no error of the timer is expected.
const SOUND: &str = "an open timer takes any valid time";

/// The timer.
#[derive(Debug)]
pub(super) struct LookTimer {
    fd: TimerFd,
    /// Both change under the lock.
    is_set: AtomicBool,
    stays_set: AtomicBool,
    /// Since when settings are counted, and how many there were.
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

    /// Sets it, unless it is.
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

    /// Clears it, unless it is set too often or `is_needed`. Who makes that true calls [`Self::set`] afterwards.
    pub(super) fn clear_unless(&self, is_needed: impl Fn() -> bool) {
        if self.stays_set.load(SeqCst) {
            return;
        }
        let _settings = self.lock();
        // In this order: whoever needs it is either seen, or sees that it is not set.
        if !self.stays_set.load(SeqCst) && self.is_set.swap(false, SeqCst) {
            if is_needed() { self.is_set.store(true, SeqCst) } else { self.fd.unset().expect(SOUND) }
        }
    }

    /// Sets it so that nobody clears it.
    pub(super) fn keep(&self) {
        let _settings = self.lock();
        self.stays_set.store(true, SeqCst);
        if !self.is_set.swap(true, SeqCst) {
            self.ring_after_delay();
        }
    }

    /// Waits for a ring. Then it is not set.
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

    /// Whether it runs, or has rung.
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
