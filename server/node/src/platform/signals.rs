//! Signal handling.
//!
//! A dedicated thread handles SIGTERM, SIGINT and SIGHUP from the start of the process. A running member is notified
//! and shuts down gracefully; further signals have no effect. A member that is still starting or restarting may be
//! blocked on anything, so the process only flushes the audit log and exits. SIGQUIT skips the flush. This is safe
//! because startup tolerates an interruption at any point, as by a power loss. A member that must leave an export for
//! etcd handles the signal in every phase.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use detcd_services::audit::AuditLog;
use nix::libc::{self, c_int};
use nix::sys::signal::{SigSet, Signal};
use signal_hook::consts::{SIGHUP, SIGQUIT};
use signal_hook::iterator::Signals;
use tokio::sync::watch;

/// Signals sent by log rotation, timers and resource limits. They terminate a process by default, but the Go runtime
/// ignores them, and so etcd does.
const IGNORED: [c_int; 8] = [
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGALRM,
    libc::SIGVTALRM,
    libc::SIGPROF,
    libc::SIGXCPU,
    libc::SIGXFSZ,
    libc::SIGIO,
];

#[expect(unsafe_code, reason = "no safe API ignores a signal, and a handler would interrupt system calls")]
fn ignore(signal: c_int) {
    // SAFETY: no code runs when an ignored signal arrives.
    unsafe { libc::signal(signal, libc::SIG_IGN) };
}

#[expect(unsafe_code, reason = "no safe API reads a signal's action")]
fn is_ignored(signal: c_int) -> bool {
    // SAFETY: all zeros are a valid `sigaction`, and without a new action the call only writes to that value.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &raw mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}

/// `signal_hook` installs a handler before it stores the handler's action, and would drop a signal in between.
fn register() -> io::Result<Signals> {
    let mut set = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM, Signal::SIGQUIT]);
    // Under `nohup`, SIGHUP stays ignored.
    if !is_ignored(SIGHUP) {
        set.add(Signal::SIGHUP);
    }
    set.thread_block()?;
    let signals = Signals::new(set.iter().map(|signal| signal as c_int));
    set.thread_unblock()?;
    signals
}

/// Tracks whether a shutdown signal has arrived. Clones share the state. The default ignores the OS's signals.
#[derive(Clone, Debug, Default)]
pub struct ShutdownSignal {
    received: watch::Sender<Option<c_int>>,
    /// The number of [`RunningGuard`]s.
    guards: Arc<AtomicUsize>,
    audit_log: Arc<OnceLock<Weak<AuditLog>>>,
}

/// While this guard exists, a signal triggers a graceful shutdown instead of an immediate exit.
#[derive(Debug)]
pub struct RunningGuard<'a>(&'a ShutdownSignal);

impl ShutdownSignal {
    /// Starts the signal thread, and ignores the signals that etcd ignores. `exit` terminates the process with a
    /// signal. Call it before other threads exist, or one of them could drop a signal.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub fn listen(exit: fn(c_int)) -> io::Result<Self> {
        for signal in IGNORED.into_iter().chain(detcd_io::platform::ignored_signals()) {
            ignore(signal);
        }
        let mut signals = register()?;
        let shutdown = Self::default();
        let sender = shutdown.clone();
        let handle_signals = move || {
            for signal in signals.forever() {
                if signal == SIGQUIT {
                    // The sender wants to inspect the process in its current state, so skip the graceful shutdown.
                    exit(signal);
                }
                if sender.received().is_none() {
                    tracing::info!(signal, "received signal; shutting down...");
                }
                if !sender.deliver(signal) {
                    sender.audit_log.get().and_then(Weak::upgrade).inspect(|log| log.outputs.flush());
                    exit(signal);
                }
            }
        };
        std::thread::Builder::new().name("detcd-signals".to_owned()).spawn(handle_signals)?;
        Ok(shutdown)
    }

    /// Records a signal, unless one has already arrived. Returns false if it is the first, and no member is running.
    pub(crate) fn deliver(&self, signal: c_int) -> bool {
        let mut is_handled = false;
        // Decide before the member sees the signal. It drops its guard before it flushes the logs.
        self.received.send_modify(|first| {
            is_handled = first.is_some() || 0 < self.guards.load(Ordering::SeqCst);
            first.get_or_insert(signal);
        });
        is_handled
    }

    /// A member that restarts itself may have unwritten audit records from before. The flush has a timeout.
    pub(crate) fn flush_before_exit(&self, audit_log: &Arc<AuditLog>) {
        self.audit_log.get_or_init(|| Arc::downgrade(audit_log));
    }

    /// Marks the member as running until the guard is dropped.
    pub fn mark_running(&self) -> RunningGuard<'_> {
        self.guards.fetch_add(1, Ordering::SeqCst);
        RunningGuard(self)
    }

    /// The shutdown signal, if one has arrived.
    pub(crate) fn received(&self) -> Option<c_int> {
        *self.received.borrow()
    }

    /// Waits for a shutdown signal and returns it.
    pub async fn wait(&self) -> c_int {
        let received = self.received.subscribe().wait_for(Option::is_some).await.ok().and_then(|signal| *signal);
        received.expect("this value holds a sender")
    }
}

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.0.guards.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Mutex;
    use std::task::{Context, Wake, Waker};

    use signal_hook::consts::{SIGINT, SIGTERM};

    use super::*;

    /// A member that stops before the signal thread runs again.
    struct StopsAtOnce(Mutex<Option<RunningGuard<'static>>>);

    impl Wake for StopsAtOnce {
        fn wake(self: Arc<Self>) {
            *self.0.lock().unwrap() = None;
        }
    }

    #[test]
    fn signals_do_not_cut_the_end_of_a_graceful_shutdown_short() {
        assert!(!ShutdownSignal::default().deliver(SIGTERM));
        let shutdown: &ShutdownSignal = Box::leak(Box::default());
        let waker = Waker::from(Arc::new(StopsAtOnce(Mutex::new(Some(shutdown.mark_running())))));
        let mut wait = pin!(shutdown.wait());
        assert!(wait.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!([SIGTERM, SIGINT].map(|signal| shutdown.deliver(signal)), [true, true]);
        assert_eq!(shutdown.received(), Some(SIGTERM));
    }
}
