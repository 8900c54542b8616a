//! The TLS crypto provider: ring's algorithms, plus signing keys that etcd uses and ring does not load.
//!
//! These are P-521, which etcd generates for `--peer-auto-tls`, and RSA keys of unusual sizes or exponents.

use std::fmt;
use std::sync::Arc;

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::{Signature, VerifyingKey};
use rsa::pkcs1::DecodeRsaPrivateKey as _;
use rsa::pkcs8::EncodePublicKey as _;
use rsa::traits::PublicKeyParts as _;
use rustls::crypto::ring::{cipher_suite, kx_group, sign};
use rustls::crypto::{CryptoProvider, GetRandomFailed, KeyProvider, SecureRandom, WebPkiSupportedAlgorithms};
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme, SupportedCipherSuite, SupportedProtocolVersion, version};

use super::key_exchange::X25519MlKem768;
use super::private_key::irregular_rsa;
use super::x509::reader::{Reader, SEQUENCE};
use super::x509::signature::{Algorithm, Hash, RSA_BYTES_MIN, sign_rsa};
use crate::tls::settings::Protocol;

/// Cipher suites in order of preference. AES comes first because CPUs accelerate it.
const CIPHER_SUITES: &[SupportedCipherSuite] = &[
    cipher_suite::TLS13_AES_128_GCM_SHA256,
    cipher_suite::TLS13_AES_256_GCM_SHA384,
    cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    cipher_suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    cipher_suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
];

/// Handshake signature schemes, in order of preference.
pub(super) const SCHEMES: [(SignatureScheme, Algorithm); 10] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, Algorithm::Ecdsa(Hash::Sha256)),
    (SignatureScheme::ECDSA_NISTP384_SHA384, Algorithm::Ecdsa(Hash::Sha384)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, Algorithm::Ecdsa(Hash::Sha512)),
    (SignatureScheme::ED25519, Algorithm::Ed25519),
    (SignatureScheme::RSA_PSS_SHA256, Algorithm::RsaPss(Hash::Sha256)),
    (SignatureScheme::RSA_PSS_SHA384, Algorithm::RsaPss(Hash::Sha384)),
    (SignatureScheme::RSA_PSS_SHA512, Algorithm::RsaPss(Hash::Sha512)),
    (SignatureScheme::RSA_PKCS1_SHA256, Algorithm::RsaPkcs1(Hash::Sha256)),
    (SignatureScheme::RSA_PKCS1_SHA384, Algorithm::RsaPkcs1(Hash::Sha384)),
    (SignatureScheme::RSA_PKCS1_SHA512, Algorithm::RsaPkcs1(Hash::Sha512)),
];

/// Builds the crypto provider with the configured cipher suites.
pub fn provider(protocol: &Protocol) -> Arc<CryptoProvider> {
    let is_enabled = |suite: &&SupportedCipherSuite| match (&protocol.cipher_suites, suite.tls13()) {
        (Some(configured), None) => configured.iter().any(|name| Some(*name) == suite.suite().as_str()),
        (None, _) | (_, Some(_)) => true,
    };
    Arc::new(CryptoProvider {
        cipher_suites: CIPHER_SUITES.iter().filter(is_enabled).copied().collect(),
        kx_groups: vec![&X25519MlKem768, kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1],
        // Unused: `Verifier` checks all signatures.
        signature_verification_algorithms: WebPkiSupportedAlgorithms { all: &[], mapping: &[] },
        secure_random: &SystemProvider,
        key_provider: &SystemProvider,
    })
}

/// The enabled TLS versions.
pub fn versions(protocol: &Protocol) -> Vec<&'static SupportedProtocolVersion> {
    // An empty cipher suite list disables TLS 1.2.
    let has_suites = protocol.cipher_suites.as_ref().is_none_or(|configured| !configured.is_empty());
    let tls12 = (protocol.has_tls12 && has_suites).then_some(&version::TLS12);
    protocol.has_tls13.then_some(&version::TLS13).into_iter().chain(tls12).collect()
}

/// Provides OS randomness and loads every supported key type.
#[derive(Debug)]
struct SystemProvider;

impl SecureRandom for SystemProvider {
    fn fill(&self, buffer: &mut [u8]) -> Result<(), GetRandomFailed> {
        getrandom::fill(buffer).map_err(|_| GetRandomFailed)
    }
}

impl KeyProvider for SystemProvider {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        signing_key(&key)
    }
}

/// Loads a signing key of any supported type.
pub fn signing_key(key: &PrivateKeyDer<'_>) -> Result<Arc<dyn SigningKey>, Error> {
    sign::any_supported_type(key).or_else(|error| P521Key::load(key).or_else(|| RsaKey::load(key)).ok_or(error))
}

/// Whether `der` is an RSA public key in PKCS #1.
#[must_use]
pub fn is_rsa_public_key(der: &[u8]) -> bool {
    Reader(der).read(SEQUENCE).and_then(|fields| fields.all(Reader::unsigned)).is_some_and(|all| all.len() == 2)
}

/// An ECDSA key on P-521.
#[derive(Clone)]
struct P521Key(Arc<p521::ecdsa::SigningKey>);

impl P521Key {
    fn load(key: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
        use p521::pkcs8::DecodePrivateKey as _;
        let secret = match key {
            PrivateKeyDer::Pkcs8(der) => p521::SecretKey::from_pkcs8_der(der.secret_pkcs8_der()).ok(),
            PrivateKeyDer::Sec1(der) => p521::SecretKey::from_sec1_der(der.secret_sec1_der()).ok(),
            _ => None,
        };
        let key = p521::ecdsa::SigningKey::from_bytes(&secret?.to_bytes()).ok()?;
        Some(Arc::new(Self(Arc::new(key))))
    }
}

impl fmt::Debug for P521Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("P521Key")
    }
}

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&SignatureScheme::ECDSA_NISTP521_SHA512).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let point = VerifyingKey::from(&*self.0).to_sec1_point(false);
        Some(public_key_to_spki(&alg_id::ECDSA_P521, point.as_bytes()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: Signature = self.0.try_sign(message).map_err(|_| Error::General("signing failed".to_owned()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}

/// An RSA key that ring does not load, with its signature scheme.
#[derive(Clone)]
struct RsaKey {
    key: Arc<rsa::PrivateKey>,
    scheme: (SignatureScheme, Algorithm),
}

impl RsaKey {
    fn load(key: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
        use rsa::pkcs8::DecodePrivateKey as _;
        let key = match key {
            PrivateKeyDer::Pkcs8(der) => rsa::PrivateKey::from_pkcs8_der(der.secret_pkcs8_der()).ok(),
            PrivateKeyDer::Pkcs1(der) => {
                let der = der.secret_pkcs1_der();
                rsa::PrivateKey::from_pkcs1_der(der).ok().or_else(|| irregular_rsa(der))
            }
            _ => None,
        };
        let key = Arc::new(key.filter(|key| key.size() >= RSA_BYTES_MIN)?);
        Some(Arc::new(Self { key, scheme: (SignatureScheme::RSA_PSS_SHA256, Algorithm::RsaPss(Hash::Sha256)) }))
    }
}

impl fmt::Debug for RsaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RsaKey")
    }
}

impl SigningKey for RsaKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let scheme = SCHEMES.into_iter().find(|(scheme, algorithm)| {
            matches!(algorithm, Algorithm::RsaPss(_) | Algorithm::RsaPkcs1(_)) && offered.contains(scheme)
        })?;
        Some(Box::new(Self { scheme, ..self.clone() }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.key.as_public_key().to_public_key_der().ok()?.into_vec().into())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::RSA
    }
}

impl Signer for RsaKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        sign_rsa(&self.key, self.scheme.1, message).ok_or_else(|| Error::General("signing failed".to_owned()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme.0
    }
}
