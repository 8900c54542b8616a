//! Fuzzes the peer protocol with arbitrary bytes from another member.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_io::peer::fuzz::fuzz_decode(input);
});
