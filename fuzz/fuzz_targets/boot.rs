//! Fuzzes member startup with an arbitrary file tree and arbitrary store rows.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_io::boot::fuzz::start(input);
});
