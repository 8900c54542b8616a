//! Fuzzes the `.snap` file reader with arbitrary bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_io::snap::fuzz::read(input);
});
