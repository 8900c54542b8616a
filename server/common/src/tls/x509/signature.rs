//! Public keys and signature verification, for certificates and for the TLS handshake.
//!
//! ring verifies the common combinations; the slower RustCrypto crates verify the rest.

use p256::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::{digest, signature as fast};
use rsa::sha2::{Sha256, Sha384, Sha512};
use rsa::{BoxedUint, Pkcs1v15Sign, Pss};

use super::reader::{NULL, Reader, SEQUENCE, constructed};

/// The smallest RSA modulus, in bytes. Go also accepts 1024 to 2040 bits, which are within reach of factoring.
pub(in crate::tls) const RSA_BYTES_MIN: usize = 256;
/// The largest RSA modulus that ring verifies, and that Go accepts in a handshake. A trusted CA's may be larger.
pub(super) const RSA_BYTES_MAX: usize = 1024;

pub(in crate::tls) const ED25519: &[u8] = &[0x2B, 101, 112];
const X25519: &[u8] = &[0x2B, 101, 110];
/// Prefixes of object identifiers.
pub(in crate::tls) const PKCS1: &[u8] = &[0x2A, 0x86, 0x48, 0x86, 0xF7, 0x0D, 1, 1];
pub(in crate::tls) const X962: &[u8] = &[0x2A, 0x86, 0x48, 0xCE, 0x3D];
const NIST_HASH: &[u8] = &[0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::tls) enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::tls) enum Curve {
    P224,
    P256,
    P384,
    P521,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::tls) enum Algorithm {
    RsaPkcs1(Hash),
    RsaPss(Hash),
    Ecdsa(Hash),
    Ed25519,
}

#[derive(Debug)]
pub(in crate::tls) enum PublicKey {
    Rsa {
        modulus: Vec<u8>,
        exponent: i64,
    },
    /// Holds an uncompressed point.
    Ecdsa(Curve, Vec<u8>),
    Ed25519(Vec<u8>),
    /// Every verification with this key fails.
    Unsupported,
}

/// Why a signature is not accepted.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum SignatureError {
    #[error("the signature does not match the key")]
    Mismatch,
    #[error("the signature algorithm is insecure (MD5, SHA-1) or unsupported")]
    Algorithm,
    #[error("the signing key is RSA with fewer than 2048 bits")]
    ShortKey,
    #[error("the signing key is of an unsupported type")]
    KeyType,
}

/// The signature on a certificate.
#[derive(Debug)]
pub(super) struct Signature {
    algorithm: Option<Algorithm>,
    message: Vec<u8>,
    value: Vec<u8>,
}

impl Signature {
    /// An unsupported algorithm is not an error here, because the signature on a trusted certificate is never checked.
    pub(super) fn parse(identifier: &[u8], message: &[u8], value: Vec<u8>) -> Option<Self> {
        let (oid, parameters) = Reader(identifier).algorithm()?;
        let algorithm = match (oid.strip_prefix(PKCS1), oid.strip_prefix(X962)) {
            (Some([10]), _) => pss_hash(Reader(parameters)).map(Algorithm::RsaPss),
            (Some([last @ 11..=13]), _) => Some(Algorithm::RsaPkcs1(Hash::ALL[usize::from(last - 11)])),
            (_, Some([4, 3, last @ 2..=4])) => Some(Algorithm::Ecdsa(Hash::ALL[usize::from(last - 2)])),
            _ => (oid == ED25519 && parameters.is_empty()).then_some(Algorithm::Ed25519),
        };
        Some(Self { algorithm, message: message.to_vec(), value })
    }

    pub(super) fn verify(&self, key: &PublicKey) -> Result<(), SignatureError> {
        key.verify(self.algorithm.ok_or(SignatureError::Algorithm)?, &self.message, &self.value)
    }
}

/// The hash of RSASSA-PSS parameters, if MGF1 uses it too and the salt is as long as its output.
fn pss_hash(mut parameters: Reader<'_>) -> Option<Hash> {
    let hash = |mut reader: Reader<'_>| {
        let (oid, NULL | []) = reader.algorithm()? else { return None };
        let [last @ 1..=3] = oid.strip_prefix(NIST_HASH)? else { return None };
        Some(Hash::ALL[usize::from(last - 1)])
    };
    let mut fields = parameters.read(SEQUENCE)?;
    let message_hash = hash(fields.read(constructed(0))?)?;
    let (mask, mask_parameters) = fields.read(constructed(1))?.algorithm()?;
    let salt_length = fields.read(constructed(2))?.integer()?;
    let trailer = fields.optional(constructed(3), |mut trailer| trailer.integer())?.unwrap_or(1);
    let is_supported = mask.strip_prefix(PKCS1)? == [8]
        && hash(Reader(mask_parameters))? == message_hash
        && usize::try_from(salt_length) == Ok(message_hash.algorithm().output_len())
        && trailer == 1;
    is_supported.then_some(message_hash)
}

impl Curve {
    pub(in crate::tls) const fn from_oid(oid: &[u8]) -> Option<Self> {
        match oid {
            [0x2B, 0x81, 4, 0, 33] => Some(Self::P224),
            [0x2A, 0x86, 0x48, 0xCE, 0x3D, 3, 1, 7] => Some(Self::P256),
            [0x2B, 0x81, 4, 0, 34] => Some(Self::P384),
            [0x2B, 0x81, 4, 0, 35] => Some(Self::P521),
            _ => None,
        }
    }
}

impl Hash {
    /// In the order of their object identifiers.
    const ALL: [Self; 3] = [Self::Sha256, Self::Sha384, Self::Sha512];

    const fn algorithm(self) -> &'static digest::Algorithm {
        match self {
            Self::Sha256 => &digest::SHA256,
            Self::Sha384 => &digest::SHA384,
            Self::Sha512 => &digest::SHA512,
        }
    }

    pub(in crate::tls) fn digest(self, message: &[u8]) -> Vec<u8> {
        digest::digest(self.algorithm(), message).as_ref().to_vec()
    }
}

/// Evaluates `$body` with `$padding` bound to the `rsa` crate's padding for an algorithm, each of which is its own
/// type.
macro_rules! with_rsa_padding {
    ($algorithm:expr, |$padding:ident, $hash:ident| $body:expr) => {
        match $algorithm {
            Algorithm::RsaPkcs1($hash) => {
                let $padding = match $hash {
                    Hash::Sha256 => Pkcs1v15Sign::new::<Sha256>(),
                    Hash::Sha384 => Pkcs1v15Sign::new::<Sha384>(),
                    Hash::Sha512 => Pkcs1v15Sign::new::<Sha512>(),
                };
                $body
            }
            Algorithm::RsaPss($hash @ Hash::Sha256) => {
                let $padding = Pss::<Sha256>::new();
                $body
            }
            Algorithm::RsaPss($hash @ Hash::Sha384) => {
                let $padding = Pss::<Sha384>::new();
                $body
            }
            Algorithm::RsaPss($hash @ Hash::Sha512) => {
                let $padding = Pss::<Sha512>::new();
                $body
            }
            Algorithm::Ecdsa(_) | Algorithm::Ed25519 => None,
        }
    };
}

/// Signs with an RSA key that ring does not load.
pub(in crate::tls) fn sign_rsa(key: &rsa::PrivateKey, algorithm: Algorithm, message: &[u8]) -> Option<Vec<u8>> {
    with_rsa_padding!(algorithm, |padding, hash| key.sign(padding, &hash.digest(message)).ok())
}

impl PublicKey {
    pub(super) fn parse((oid, parameters): (&[u8], &[u8]), key: Vec<u8>) -> Option<Self> {
        if oid.strip_prefix(PKCS1) == Some(&[1]) {
            let mut fields = Reader(&key).read(SEQUENCE).filter(|_| parameters == NULL)?;
            let modulus = fields.unsigned()?.to_vec();
            let exponent = fields.integer()?;
            (!modulus.is_empty() && exponent > 0).then_some(Self::Rsa { modulus, exponent })
        } else if oid.strip_prefix(X962) == Some(&[2, 1]) {
            const UNCOMPRESSED: u8 = 4;
            key.first().filter(|form| **form == UNCOMPRESSED)?;
            let curve = Curve::from_oid(Reader(parameters).oid()?)?;
            let is_on_curve = match curve {
                Curve::P224 => p224::PublicKey::from_sec1_bytes(&key).is_ok(),
                Curve::P256 => p256::PublicKey::from_sec1_bytes(&key).is_ok(),
                Curve::P384 => p384::PublicKey::from_sec1_bytes(&key).is_ok(),
                Curve::P521 => p521::PublicKey::from_sec1_bytes(&key).is_ok(),
            };
            is_on_curve.then_some(Self::Ecdsa(curve, key))
        } else if oid == ED25519 || oid == X25519 {
            let is_valid = parameters.is_empty() && key.len() == 32;
            is_valid.then(|| if oid == ED25519 { Self::Ed25519(key) } else { Self::Unsupported })
        } else {
            Some(Self::Unsupported)
        }
    }

    pub(in crate::tls) fn verify(
        &self,
        algorithm: Algorithm,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), SignatureError> {
        let verified = match (self, algorithm) {
            (Self::Unsupported, _) => return Err(SignatureError::KeyType),
            (Self::Rsa { modulus, .. }, _) if modulus.len() < RSA_BYTES_MIN => return Err(SignatureError::ShortKey),
            (Self::Rsa { modulus, exponent }, _) => verify_rsa(modulus, *exponent, algorithm, message, signature),
            (Self::Ecdsa(curve, point), Algorithm::Ecdsa(hash)) => {
                verify_ecdsa(*curve, point, hash, message, signature)
            }
            (Self::Ed25519(key), Algorithm::Ed25519) => {
                fast::UnparsedPublicKey::new(&fast::ED25519, key).verify(message, signature).ok()
            }
            _ => None,
        };
        verified.ok_or(SignatureError::Mismatch)
    }
}

fn verify_rsa(modulus: &[u8], exponent: i64, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> Option<()> {
    let exponent = i32::try_from(exponent).ok()?.to_be_bytes();
    let exponent = &exponent[exponent.iter().position(|byte| *byte != 0)?..];
    if modulus.len() > RSA_BYTES_MAX {
        let [n, e] = [modulus, exponent].map(BoxedUint::from_be_slice_vartime);
        let key = rsa::PublicKey::new_with_size_limits(n, e, RSA_BYTES_MAX * 8..=modulus.len() * 8).ok()?;
        return with_rsa_padding!(algorithm, |padding, hash| key
            .verify(padding, &hash.digest(message), signature)
            .ok());
    }
    let parameters = match algorithm {
        Algorithm::RsaPkcs1(Hash::Sha256) => &fast::RSA_PKCS1_2048_8192_SHA256,
        Algorithm::RsaPkcs1(Hash::Sha384) => &fast::RSA_PKCS1_2048_8192_SHA384,
        Algorithm::RsaPkcs1(Hash::Sha512) => &fast::RSA_PKCS1_2048_8192_SHA512,
        Algorithm::RsaPss(Hash::Sha256) => &fast::RSA_PSS_2048_8192_SHA256,
        Algorithm::RsaPss(Hash::Sha384) => &fast::RSA_PSS_2048_8192_SHA384,
        Algorithm::RsaPss(Hash::Sha512) => &fast::RSA_PSS_2048_8192_SHA512,
        Algorithm::Ecdsa(_) | Algorithm::Ed25519 => return None,
    };
    fast::RsaPublicKeyComponents { n: modulus, e: exponent }.verify(parameters, message, signature).ok()
}

fn verify_ecdsa(curve: Curve, point: &[u8], hash: Hash, message: &[u8], signature: &[u8]) -> Option<()> {
    let with_ring = |algorithm: &'static fast::EcdsaVerificationAlgorithm| {
        fast::UnparsedPublicKey::new(algorithm, point).verify(message, signature).ok()
    };
    macro_rules! with_crate {
        ($curve:ident) => {{
            let key = $curve::ecdsa::VerifyingKey::from_sec1_bytes(point).ok()?;
            key.verify_prehash(&hash.digest(message), &$curve::ecdsa::Signature::from_der(signature).ok()?).ok()
        }};
    }
    match (curve, hash) {
        (Curve::P256, Hash::Sha256) => with_ring(&fast::ECDSA_P256_SHA256_ASN1),
        (Curve::P256, Hash::Sha384) => with_ring(&fast::ECDSA_P256_SHA384_ASN1),
        (Curve::P384, Hash::Sha256) => with_ring(&fast::ECDSA_P384_SHA256_ASN1),
        (Curve::P384, Hash::Sha384) => with_ring(&fast::ECDSA_P384_SHA384_ASN1),
        (Curve::P224, _) => with_crate!(p224),
        (Curve::P256, Hash::Sha512) => with_crate!(p256),
        (Curve::P384, Hash::Sha512) => with_crate!(p384),
        (Curve::P521, _) => with_crate!(p521),
    }
}
