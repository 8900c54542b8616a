//! Any text as requests in JSON.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_server::json::fuzz::ask(input);
});
