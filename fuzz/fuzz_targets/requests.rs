//! Fuzzes a running member with arbitrary unauthenticated HTTP, gateway and gRPC requests.
#![no_main]

use std::sync::LazyLock;

use detcd_node::fuzz::Members;
use libfuzzer_sys::fuzz_target;

static MEMBERS: LazyLock<Members> = LazyLock::new(|| {
    // Rust's `main` would do this. Without it, a write to a closed connection kills the fuzzer.
    // SAFETY: ignoring a signal installs no handler.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
    Members::start()
});

fuzz_target!(|input: &[u8]| MEMBERS.fuzz(input));
