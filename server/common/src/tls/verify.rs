//! Decides whether a certificate is accepted: it chains to a trusted one, is not revoked, and has an allowed name.
//!
//! This connects [`x509`](super::x509) to rustls. rustls never parses a certificate itself, because its parser refuses
//! some that etcd accepts, such as those of version 1.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, PeerMisbehaved, ProtocolVersion,
    SignatureScheme,
};

use super::crypto::SCHEMES;
use super::files::{CertificateExpiry, TlsFileError, expiries, load_bundle, load_revoked_serials, parse};
use super::x509::certificate::Certificate;
use super::x509::chain::{self, ChainError, SignatureError, Usage};
use super::x509::signature::{Algorithm, Curve, Hash, PublicKey};
use crate::tls::settings::{Allowed, PortTls};

/// Verifies the certificates of clients and of servers.
#[derive(Debug)]
pub struct Verifier {
    /// Skips verification, which auto-generated certificates require.
    skip_verification: bool,
    roots: Vec<Certificate>,
    /// The subjects of `roots`, sent as hints for the client's choice of certificate.
    root_subjects: Vec<DistinguishedName>,
    bundle_defect: Option<TlsFileError>,
    allowed: Allowed,
    revoked: BTreeSet<Vec<u8>>,
}

/// A valid certificate without an allowed name.
#[derive(Debug, thiserror::Error)]
enum NotAllowed {
    #[error("client certificate authentication failed: the common name {0:?} is not allowed")]
    CommonName(String),
    #[error("client certificate authentication failed: none of the certificate's hosts [{0}] is allowed")]
    Hosts(String),
}

/// Go sends the alert `bad_certificate` here, and scripts wait for its text. Of the errors for which rustls sends that
/// alert, only this one can carry a message. The verifier uses it for nothing else.
impl From<NotAllowed> for Error {
    fn from(error: NotAllowed) -> Self {
        let expected = ServerName::from(std::net::Ipv4Addr::UNSPECIFIED);
        CertificateError::NotValidForNameContext { expected, presented: vec![error.to_string()] }.into()
    }
}

/// A valid server certificate for other hosts.
#[derive(Debug, thiserror::Error)]
struct WrongHost {
    expected: String,
    hosts: String,
}

impl fmt::Display for WrongHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts = if self.hosts.is_empty() { "no host (it has no subject alternative names)" } else { &self.hosts };
        write!(f, "certificate is valid for {hosts}, not {}", self.expected)
    }
}

/// The peer did not prove that it holds the key of its certificate.
#[derive(Debug, thiserror::Error)]
#[error("cannot verify the handshake signature: {0}")]
struct HandshakeSignature(SignatureError);

impl Verifier {
    /// Accepts any well-formed certificate.
    pub fn accept_any() -> Self {
        Self {
            skip_verification: true,
            roots: Vec::new(),
            root_subjects: Vec::new(),
            bundle_defect: None,
            allowed: Allowed::Any,
            revoked: BTreeSet::new(),
        }
    }

    /// Builds the verifier for a port's TLS config. Also returns the expiry times of the trusted certificates.
    pub fn new(config: &PortTls) -> Result<(Self, Vec<CertificateExpiry>), TlsFileError> {
        let mut bundle_defect = None;
        let (roots, expiries): (Vec<_>, _) = match &config.trusted_ca {
            Some(path) => {
                let (trusted, defect) = load_bundle(path)?;
                bundle_defect = defect;
                (trusted.iter().map(|der| parse(path, der)).collect::<Result<_, _>>()?, expiries(path, &trusted))
            }
            None => {
                let system = rustls_native_certs::load_native_certs().certs;
                (system.iter().filter_map(|der| Certificate::parse(der).ok()).collect(), Vec::new())
            }
        };
        let verifier = Self {
            skip_verification: false,
            root_subjects: roots.iter().map(|root| root.subject.der.clone().into()).collect(),
            roots,
            bundle_defect,
            allowed: config.allowed.clone(),
            revoked: config.crl_file.as_deref().map(load_revoked_serials).transpose()?.unwrap_or_default(),
        };
        Ok((verifier, expiries))
    }

    /// Set if the CA bundle is empty, or if a block of it was skipped.
    pub const fn bundle_defect(&self) -> Option<&TlsFileError> {
        self.bundle_defect.as_ref()
    }

    pub(super) const fn has_roots(&self) -> bool {
        !self.roots.is_empty()
    }

    /// Returns the parsed leaf.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        usage: Usage,
    ) -> Result<Certificate, Error> {
        let parse = |der: &CertificateDer<'_>| chain::parse_presented(der).map_err(other_error);
        let (leaf, intermediates) = (parse(leaf)?, intermediates.iter().map(parse).collect::<Result<Vec<_>, _>>()?);
        if self.skip_verification {
            return Ok(leaf);
        }
        let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        chain::verify(&leaf, &intermediates, &self.roots, usage, seconds)
            .map_err(|error| to_rustls_error(error, now))?;
        if std::iter::once(&leaf).chain(&intermediates).any(|certificate| self.revoked.contains(&certificate.serial)) {
            return Err(CertificateError::Revoked.into());
        }
        match &self.allowed {
            Allowed::CommonNames(names) if !names.contains(&leaf.subject.common_name) => {
                Err(NotAllowed::CommonName(leaf.subject.common_name).into())
            }
            Allowed::Hosts(hosts) if !hosts.iter().any(|host| leaf.is_valid_for(host)) => {
                Err(NotAllowed::Hosts(leaf.hosts()).into())
            }
            Allowed::Any | Allowed::CommonNames(_) | Allowed::Hosts(_) => Ok(leaf),
        }
    }
}

/// Converts a chain error, using rustls's own variant where that sends the peer a more specific alert.
fn to_rustls_error(error: ChainError, time: UnixTime) -> Error {
    let unix = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)));
    match error {
        ChainError::UnknownAuthority => CertificateError::UnknownIssuer.into(),
        ChainError::Expired(end) => CertificateError::ExpiredContext { time, not_after: unix(end) }.into(),
        ChainError::NotYetValid(start) => CertificateError::NotValidYetContext { time, not_before: unix(start) }.into(),
        error => other_error(error),
    }
}

fn other_error(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    CertificateError::Other(OtherError(Arc::new(error))).into()
}

/// Verifies the peer's handshake signature.
fn verify_handshake(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    version: ProtocolVersion,
) -> Result<HandshakeSignatureValid, Error> {
    let key = chain::parse_presented(certificate).map_err(other_error)?.key;
    // TLS 1.3 forbids PKCS #1 v1.5, and ties each ECDSA hash to one curve.
    let fits_tls13 = |algorithm: Algorithm| match (algorithm, &key) {
        (Algorithm::RsaPkcs1(_), _) => false,
        (Algorithm::Ecdsa(hash), PublicKey::Ecdsa(curve, _)) => matches!(
            (hash, curve),
            (Hash::Sha256, Curve::P256) | (Hash::Sha384, Curve::P384) | (Hash::Sha512, Curve::P521)
        ),
        _ => true,
    };
    let algorithm = SCHEMES.iter().find(|(scheme, _)| *scheme == signed.scheme).map(|(_, algorithm)| *algorithm);
    let algorithm = algorithm.filter(|algorithm| version == ProtocolVersion::TLSv1_2 || fits_tls13(*algorithm));
    let algorithm = algorithm.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    key.verify(algorithm, message, signed.signature()).map_err(|error| other_error(HandshakeSignature(error)))?;
    Ok(HandshakeSignatureValid::assertion())
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.root_subjects
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(end_entity, intermediates, now, Usage::Client).map(|_| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, certificate, signed, ProtocolVersion::TLSv1_2)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, certificate, signed, ProtocolVersion::TLSv1_3)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SCHEMES.iter().map(|(scheme, _)| *scheme).collect()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let leaf = self.verify(end_entity, intermediates, now, Usage::Server)?;
        if !self.skip_verification && !leaf.is_valid_for(&name.to_str()) {
            return Err(other_error(WrongHost { expected: name.to_str().into_owned(), hosts: leaf.hosts() }));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, certificate, signed, ProtocolVersion::TLSv1_2)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, certificate, signed, ProtocolVersion::TLSv1_3)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SCHEMES.iter().map(|(scheme, _)| *scheme).collect()
    }
}
