//! Fuzzes the rewriting of HPACK blocks.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_node::fuzz::rewrite_headers(input);
});
