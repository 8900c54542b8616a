//! Fuzzes the pages of an LMDB file.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_io::store::fuzz::edit_pages(input, tempfile::tempdir().unwrap().path());
});
