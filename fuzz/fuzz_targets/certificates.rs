//! Fuzzes the parsing and verification of certificates.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = detcd_common::tls::x509::fuzz::present(input);
});
