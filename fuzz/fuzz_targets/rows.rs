//! Fuzzes the store's rows, with their compression and fragments.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_io::store::fuzz::edit_rows(input);
});
