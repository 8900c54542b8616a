//! Parses private keys as Go's `crypto/x509` does, and encodes them again for the stricter crypto libraries.
//!
//! The encoding (PKCS #1, PKCS #8 or SEC 1) is detected from the contents, not from the PEM label. Attributes and
//! embedded public keys are ignored.

use p256::pkcs8::EncodePrivateKey as _;
use rsa::BoxedUint;
use rustls::pki_types::PrivateKeyDer;

use super::pem::Pem;
use super::x509::reader::{INTEGER, OCTET_STRING, Reader, SEQUENCE, constructed};
use super::x509::signature::{Curve, ED25519, PKCS1, X962};

/// A PKCS #8 document, up to the seed.
const ED25519_PREFIX: &[u8] = &[0x30, 46, 2, 1, 0, 0x30, 5, 6, 3, 0x2B, 101, 112, 4, 34, 4, 32];

/// The first private key of a file: as PKCS #1 for RSA, and otherwise as PKCS #8.
#[must_use]
pub fn find(pem: &Pem) -> Option<PrivateKeyDer<'static>> {
    pem.blocks
        .iter()
        .find_map(|block| pkcs8(&block.der).or_else(|| sec1(&block.der, None)).or_else(|| pkcs1(&block.der)))
}

fn pkcs8(der: &[u8]) -> Option<PrivateKeyDer<'static>> {
    let mut fields = Reader(der).read(SEQUENCE)?;
    let (_version, (oid, parameters), mut key) = (fields.integer()?, fields.algorithm()?, fields.read(OCTET_STRING)?);
    if oid.strip_prefix(PKCS1) == Some(&[1]) {
        pkcs1(key.0)
    } else if oid.strip_prefix(X962) == Some(&[2, 1]) {
        sec1(key.0, Reader(parameters).oid())
    } else {
        let seed = key.read(OCTET_STRING).filter(|seed| oid == ED25519 && seed.0.len() == 32)?;
        Some(PrivateKeyDer::Pkcs8([ED25519_PREFIX, seed.0].concat().into()))
    }
}

fn pkcs1(der: &[u8]) -> Option<PrivateKeyDer<'static>> {
    rsa_integers(der)?;
    Some(PrivateKeyDer::Pkcs1(Reader(der).encoded()?.to_vec().into()))
}

/// `outer_curve` comes from a PKCS #8 wrapper, and takes precedence.
fn sec1(der: &[u8], outer_curve: Option<&[u8]>) -> Option<PrivateKeyDer<'static>> {
    let mut fields = Reader(der).read(SEQUENCE)?;
    fields.integer().filter(|version| *version == 1)?;
    let scalar = fields.read(OCTET_STRING)?.0;
    // A wrong guess gives a key that does not match its certificate.
    let curve = match (outer_curve.or_else(|| fields.read(constructed(0))?.oid()), scalar.len()) {
        (Some(oid), _) => Curve::from_oid(oid)?,
        (None, ..=33) => Curve::P256,
        (None, 34..=49) => Curve::P384,
        (None, _) => Curve::P521,
    };
    let document = match curve {
        Curve::P224 => return None,
        Curve::P256 => p256::SecretKey::from_slice(&resize(scalar, 32)?).ok()?.to_pkcs8_der(),
        Curve::P384 => p384::SecretKey::from_slice(&resize(scalar, 48)?).ok()?.to_pkcs8_der(),
        Curve::P521 => p521::SecretKey::from_slice(&resize(scalar, 66)?).ok()?.to_pkcs8_der(),
    };
    Some(PrivateKeyDer::Pkcs8(document.ok()?.as_bytes().to_vec().into()))
}

/// Adds or strips leading zeros, for encoders that treat the scalar as an integer of variable length.
fn resize(scalar: &[u8], length: usize) -> Option<Vec<u8>> {
    let (excess, digits) = scalar.split_at(scalar.len().saturating_sub(length));
    excess.iter().all(|byte| *byte == 0).then(|| [&vec![0; length - digits.len()], digits].concat())
}

/// The modulus, both exponents and all primes of a PKCS #1 key.
fn rsa_integers(der: &[u8]) -> Option<Vec<&[u8]>> {
    let mut fields = Reader(der).read(SEQUENCE)?;
    fields.integer().filter(|version| *version <= 1)?;
    let mut integers =
        (0..5).map(|_| fields.unsigned().filter(|bytes| !bytes.is_empty())).collect::<Option<Vec<_>>>()?;
    // The CRT values.
    while fields.is_at(INTEGER) {
        fields.encoded()?;
    }
    if let Some(others) = fields.read(SEQUENCE) {
        integers.extend(others.all(|others| others.read(SEQUENCE)?.unsigned())?);
    }
    Some(integers)
}

/// Loads a PKCS #1 key with more than two primes, primes of unequal length, or no CRT values. It signs slowly.
pub(super) fn irregular_rsa(der: &[u8]) -> Option<rsa::PrivateKey> {
    let integers = rsa_integers(der)?;
    let [n, e, d, primes @ ..] = &integers[..] else { return None };
    let bits = u32::try_from(n.len() * 8).ok()?;
    let wide = |bytes: &&[u8]| BoxedUint::from_be_slice(bytes, bits).ok();
    let primes = primes.iter().map(wide).collect::<Option<_>>()?;
    rsa::PrivateKey::from_components_with_wide_primes(wide(n)?, BoxedUint::from_be_slice_vartime(e), wide(d)?, primes)
        .ok()
}
