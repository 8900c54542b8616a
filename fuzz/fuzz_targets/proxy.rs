//! Fuzzes the proxy's framing and namespaces.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_proxy::net::fuzz::forward(input);
});
