//! Fuzzes the key index file.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_io::store::index_file::fuzz::load(input);
});
