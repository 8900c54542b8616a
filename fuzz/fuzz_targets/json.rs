//! Fuzzes the parsing of JSON requests with arbitrary text.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_services::json::fuzz::check_input(input);
});
