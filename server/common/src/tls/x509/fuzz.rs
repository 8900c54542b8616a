//! Fuzz target for certificates. The input is tried as a PEM file, and as a DER certificate from a handshake.
//!
//! Nothing panics, and a certificate passes verification only with the fields that the CA has signed.

use std::sync::LazyLock;

use super::certificate::Certificate;
use super::chain::{Usage, check_chain, parse_presented, verify};
use crate::tls::pem::Pem;
use crate::tls::{files, private_key};

static ROOTS: LazyLock<Vec<Certificate>> =
    LazyLock::new(|| certificates(include_str!("../../../../../fuzz/seeds/certificates/ca.pem")));
/// The only certificate that the CA has issued.
static ISSUED: LazyLock<Vec<Certificate>> =
    LazyLock::new(|| certificates(include_str!("../../../../../fuzz/seeds/certificates/issued.pem")));

fn certificates(text: &str) -> Vec<Certificate> {
    Pem::decode(text).blocks.iter().filter_map(|block| Certificate::parse(&block.der).ok()).collect()
}

/// Returns whether the input is a trusted certificate.
#[must_use]
pub fn present(input: &[u8]) -> bool {
    let _ = (private_key::find(&Pem::decode(&String::from_utf8_lossy(input))), files::parse_lenient(&input.into()));
    let Ok(presented) = parse_presented(input) else { return false };
    let _ = (presented.is_valid_for("etcd.example.com"), presented.signature.verify(&presented.key));
    // A fuzzer cannot sign, so this reaches the name constraints and policies without a signature.
    let _ = check_chain(&[&presented, &presented, &ROOTS[0]], Usage::Client);
    let is_trusted = verify(&presented, &[], &ROOTS, Usage::Client, *ISSUED[0].validity.start()).is_ok();
    let fields = |it: &Certificate| format!("{:?}", (&it.serial, &it.subject, &it.validity, &it.key, &it.extensions));
    assert!(!is_trusted || [&ROOTS[0], &ISSUED[0]].map(fields).contains(&fields(&presented)));
    is_trusted
}

#[cfg(test)]
mod tests {
    #[test]
    fn certificates_seeds_and_their_variants_pass() {
        detcd_tests::seeds::replay("certificates", super::present);
    }
}
