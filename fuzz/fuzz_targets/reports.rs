//! Fuzzes the reports of automatic membership.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_services::auto_cluster::fuzz::survey(input);
});
