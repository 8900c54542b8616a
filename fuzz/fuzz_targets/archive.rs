//! Fuzzes listings and restores with arbitrary bytes as the objects of a backup archive.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_backup::fuzz::restore_all(input);
});
