//! Fuzzes the snapshot receiver with arbitrary bytes from another member.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_io::peer::snapshot_fuzz::receive(input);
    let _ = detcd_io::peer::snapshot_fuzz::receive_rows(input);
});
