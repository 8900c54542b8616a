//! Fuzzes the apply engine against its reference implementation with arbitrary requests.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_tests::apply::fuzz::replay(input, detcd_io::codec::fuzz::commands);
});
