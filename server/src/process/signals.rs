//! Signals: which of them end the process, and which do nothing to it.
//!
//! SIGTERM, SIGINT and SIGHUP are heard by a thread of their own from the first moment on. A member that lives is told, and ends in order; a second signal changes nothing. One that still starts, or
//! starts again, may be waiting for anything: the process ends at once, as any does by SIGQUIT. Nothing is lost by that: a start may be cut short anywhere, as by a lost power.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::libc::{self, c_int};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::iterator::Signals;
use tokio::sync::watch;

/// What log rotation, timers and resource limits send. Their default is to end a process; Go's runtime goes on after them, and so etcd does.
const HARMLESS: [c_int; 9] = [
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGALRM,
    libc::SIGVTALRM,
    libc::SIGPROF,
    libc::SIGXCPU,
    libc::SIGXFSZ,
    libc::SIGIO,
    libc::SIGPWR,
];

/// Ignores a signal from now on. Answers whether it was ignored before.
#[expect(unsafe_code, reason = "nothing safe ignores a signal, and a handler would cut system calls short")]
fn ignore(signal: c_int) -> bool {
    // SAFETY: no code runs when an ignored signal arrives.
    unsafe { libc::signal(signal, libc::SIG_IGN) == libc::SIG_IGN }
}

/// Knows whether the process was told to end. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Told {
    by: watch::Receiver<Option<c_int>>,
    is_living: Arc<AtomicBool>,
}

/// While there is one, a member lives and ends by itself.
#[derive(Debug)]
pub(crate) struct Living<'a>(&'a Told);

impl Told {
    /// Hears signals from now on, and lets the process go on after those that mean nothing to it. `end` ends the process by one.
    ///
    /// # Errors
    /// The system has no room for another thread.
    pub(crate) fn listen(end: fn(c_int)) -> io::Result<Self> {
        // The first of the real-time signals ends etcd, too.
        for signal in HARMLESS.into_iter().chain(libc::SIGRTMIN() + 1..=libc::SIGRTMAX()) {
            ignore(signal);
        }
        let mut signals = Signals::new([SIGINT, SIGTERM, SIGQUIT])?;
        // Under `nohup` it stays ignored.
        if !ignore(SIGHUP) {
            signals.add_signal(SIGHUP)?;
        }
        let (tell, by) = watch::channel(None);
        let told = Self { by, is_living: Arc::default() };
        let is_living = Arc::clone(&told.is_living);
        let hear = move || {
            for signal in signals.forever() {
                if signal == SIGQUIT {
                    // Whoever sends it wants to look at the process as it is.
                    end(signal);
                }
                let is_first = tell.send_if_modified(|told| told.replace(signal).is_none());
                if is_first {
                    tracing::info!(signal, "received signal; shutting down...");
                }
                if !is_living.load(Ordering::SeqCst) {
                    end(signal);
                }
            }
        };
        std::thread::Builder::new().name("detcd-signals".to_owned()).spawn(hear)?;
        Ok(told)
    }

    /// Takes signals from the returned sender instead of the system, for a member that shares its process.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn by_channel() -> (watch::Sender<Option<c_int>>, Self) {
        let (sender, by) = watch::channel(None);
        (sender, Self { by, is_living: Arc::default() })
    }

    /// A member lives from now on.
    pub(crate) fn living(&self) -> Living<'_> {
        self.is_living.store(true, Ordering::SeqCst);
        Living(self)
    }

    /// Waits until it is told.
    pub(crate) async fn ending(&self) -> c_int {
        let told = self.by.clone().wait_for(Option::is_some).await.ok().and_then(|by| *by);
        match told {
            Some(signal) => signal,
            // The thread that tells never ends.
            None => std::future::pending().await,
        }
    }
}

impl Drop for Living<'_> {
    fn drop(&mut self) {
        self.0.is_living.store(false, Ordering::SeqCst);
    }
}
