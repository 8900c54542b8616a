//! Turns a crash inside the storage engine into a corruption marker and a log line.
//!
//! LMDB follows offsets without checking them, and a read error in a mapped file is a signal. Without the marker, the
//! member would crash again at the same page after each restart. With it, the next start repairs the store.

use std::ffi::{CString, c_void};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::OnceLock;

use detcd_io::store::lmdb::is_accessing_store;
use nix::errno::Errno;
use nix::libc::{self, c_int, siginfo_t};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

/// LMDB's assertions abort.
const SIGNALS: [Signal; 3] = [Signal::SIGBUS, Signal::SIGSEGV, Signal::SIGABRT];
const CAUSE: &[u8] = b"the storage engine crashed on a corrupt page\n";
/// Contains [`detcd_io::fault::UNREADABLE_PAGE`], so the next start keeps the store if it verifies.
const SIGBUS_CAUSE: &[u8] = b"the storage engine crashed on a corrupt or unreadable page\n";
/// Written to standard error, because the server log cannot be used in a signal handler.
const LOG_LINE: &[u8] = b"{\"level\":\"fatal\",\"msg\":\"the store is corrupt: the storage engine crashed on a corrupt or unreadable page\",\"hint\":\"restart the member, which repairs the store if it has peers; check the kernel log (dmesg)\"}\n";

static MARKER: OnceLock<CString> = OnceLock::new();
/// The actions that were replaced, in the order of [`SIGNALS`]. Rust's own handlers report stack overflows.
static PREVIOUS: OnceLock<Vec<SigAction>> = OnceLock::new();

pub(crate) fn is_installed() -> bool {
    MARKER.get().is_some()
}

/// Installs the handlers. Only the first call in a process has an effect.
///
/// # Errors
/// The system refused a handler.
#[expect(unsafe_code, reason = "no safe API handles synchronous signals")]
pub fn install(marker: &Path) -> io::Result<()> {
    if MARKER.set(CString::new(marker.as_os_str().as_bytes())?).is_err() {
        return Ok(());
    }
    let action = SigAction::new(SigHandler::SigAction(on_signal), SaFlags::SA_ONSTACK, SigSet::empty());
    // SAFETY: the handler calls only async-signal-safe functions.
    let previous = SIGNALS.iter().map(|signal| unsafe { sigaction(*signal, &action) });
    let _ = PREVIOUS.set(previous.collect::<Result<_, _>>()?);
    Ok(())
}

#[expect(unsafe_code, reason = "system calls in a signal handler")]
extern "C" fn on_signal(number: c_int, info: *mut siginfo_t, _: *mut c_void) {
    // SAFETY: the kernel passes a valid `info`. All calls are async-signal-safe, and all pointers are to static data.
    unsafe {
        let is_fault = 0 < (*info).si_code;
        let is_own = is_fault || (*info).si_pid() == libc::getpid();
        if let Some(marker) = MARKER.get().filter(|_| is_own && is_accessing_store() && !std::thread::panicking()) {
            let file = libc::open(marker.as_ptr(), libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL, 0o600);
            if 0 <= file {
                let cause = if number == libc::SIGBUS { SIGBUS_CAUSE } else { CAUSE };
                let has_failed = libc::write(file, cause.as_ptr().cast(), cause.len()) < 0 || libc::fsync(file) < 0;
                if has_failed && Errno::last() == Errno::EIO {
                    // Without its text, it would pass for an operator's marker.
                    libc::unlink(marker.as_ptr());
                }
            }
            libc::write(libc::STDERR_FILENO, LOG_LINE.as_ptr().cast(), LOG_LINE.len());
            libc::_exit(1);
        }
        libc::signal(number, libc::SIG_DFL);
        if !is_fault {
            libc::raise(number);
            return;
        }
        // The instruction faults again after the return, and reaches the previous handler.
        let mut previous = SIGNALS.iter().zip(PREVIOUS.get().into_iter().flatten());
        if let Some((signal, action)) = previous.find(|(signal, _)| **signal as c_int == number) {
            let _ = sigaction(*signal, action);
        }
    }
}
