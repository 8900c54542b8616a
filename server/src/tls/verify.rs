//! Whose certificates are taken: those that a trusted authority has signed, that are not revoked, and that carry an allowed name.
//!
//! As in Go's library, a certificate that is itself among the trusted ones needs no other signature. People make those with one command, marked as authorities, which webpki alone would refuse.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath, anchor_from_trusted_cert};

use super::crypto::SIGNATURES;
use super::files::{CertificateEnd, Unusable, certificates, ends, parsed, revoked, serial};
use crate::config::tls::{Allowed, PortTls};

/// Verifies certificates of those who connect, and of those to whom this member connects.
#[derive(Debug)]
pub struct Verifier {
    /// Nobody's certificate can be verified, since members make their own.
    takes_any: bool,
    authorities: Vec<Authority>,
    /// Their names, by which clients choose a certificate.
    names: Vec<DistinguishedName>,
    allowed: Allowed,
    revoked: BTreeSet<Vec<u8>>,
}

#[derive(Debug)]
struct Authority {
    certificate: CertificateDer<'static>,
    anchor: TrustAnchor<'static>,
    /// Seconds since 1970.
    end: u64,
}

/// A certificate without an allowed name.
#[derive(Debug, thiserror::Error)]
#[error("it has none of the names that are allowed")]
pub struct NotAllowed;

/// What a certificate is shown for.
#[derive(Clone, Copy)]
enum Usage {
    Client,
    Server,
}

impl Verifier {
    /// Takes any certificate.
    pub fn of_anybody() -> Self {
        Self {
            takes_any: true,
            authorities: Vec::new(),
            names: Vec::new(),
            allowed: Allowed::Everybody,
            revoked: BTreeSet::new(),
        }
    }

    /// Takes what the port's flags say, and tells when the authorities' certificates end.
    pub fn new(asked: &PortTls) -> Result<(Self, Vec<CertificateEnd>), Unusable> {
        let (trusted, ends) = match &asked.trusted {
            Some(path) => {
                let trusted = certificates(path)?;
                let ends = ends(path, &trusted);
                (trusted, ends)
            }
            None => (rustls_native_certs::load_native_certs().certs, Vec::new()),
        };
        let authorities: Vec<Authority> = trusted.into_iter().filter_map(Authority::new).collect();
        // A system without authorities is no mistake of this file's: nobody can be verified, which shows in the handshake.
        if authorities.is_empty()
            && let Some(path) = &asked.trusted
        {
            let hint = "name a file with the certificates of authorities (--trusted-ca-file, --peer-trusted-ca-file)";
            return Err(Unusable::new(path, "there is no authority in it that can be trusted", hint));
        }
        let names = authorities.iter().map(|authority| DistinguishedName::in_sequence(&authority.anchor.subject));
        let verifier = Self {
            takes_any: false,
            names: names.collect(),
            authorities,
            allowed: asked.allowed.clone(),
            revoked: asked.revoked.as_deref().map(revoked).transpose()?.unwrap_or_default(),
        };
        Ok((verifier, ends))
    }

    fn verify(
        &self,
        shown: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
        usage: Usage,
    ) -> Result<(), Error> {
        if self.takes_any {
            return Ok(());
        }
        match self.authorities.iter().find(|authority| authority.certificate == *shown) {
            Some(itself) => itself.vouches_for_itself(now, usage)?,
            None => self.verify_chain(shown, others, now, usage)?,
        }
        let is_revoked =
            |certificate| parsed(certificate).is_none_or(|parsed| self.revoked.contains(&serial(parsed.raw_serial())));
        if std::iter::once(shown).chain(others).any(is_revoked) {
            return Err(CertificateError::Revoked.into());
        }
        if self.allows(shown) { Ok(()) } else { Err(CertificateError::Other(OtherError(Arc::new(NotAllowed))).into()) }
    }

    fn verify_chain(
        &self,
        shown: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
        usage: Usage,
    ) -> Result<(), Error> {
        let anchors: Vec<TrustAnchor<'_>> = self.authorities.iter().map(|authority| authority.anchor.clone()).collect();
        // webpki does not ask whether an authority's own certificate has ended.
        let is_alive = |path: &VerifiedPath<'_>| {
            let (time, anchor) = (now, path.anchor());
            let of_anchor = self.authorities.iter().filter(|authority| authority.anchor == *anchor);
            match of_anchor.map(|authority| authority.end).max() {
                Some(end) if end < now.as_secs() => {
                    let not_after = UnixTime::since_unix_epoch(std::time::Duration::from_secs(end));
                    Err(webpki::Error::CertExpired { time, not_after })
                }
                _ => Ok(()),
            }
        };
        let wanted = match usage {
            Usage::Client => KeyUsage::client_auth(),
            Usage::Server => KeyUsage::server_auth(),
        };
        let certificate = EndEntityCert::try_from(shown).map_err(refusal)?;
        let path = certificate.verify_for_usage(SIGNATURES.all, &anchors, others, now, wanted, None, Some(&is_alive));
        path.map(drop).map_err(refusal)
    }

    fn allows(&self, shown: &CertificateDer<'_>) -> bool {
        match &self.allowed {
            Allowed::Everybody => true,
            Allowed::Names(names) => common_name(shown).is_some_and(|name| names.contains(&name)),
            Allowed::Hosts(hosts) => hosts.iter().any(|host| is_for(shown, host)),
        }
    }
}

impl Authority {
    fn new(certificate: CertificateDer<'static>) -> Option<Self> {
        let anchor = anchor_from_trusted_cert(&certificate).ok()?.to_owned();
        let end = parsed(&certificate)?.validity().not_after.timestamp();
        Some(Self { anchor, end: u64::try_from(end).unwrap_or(0), certificate })
    }

    /// Whether the certificate, being trusted as it is, may be used for this now.
    fn vouches_for_itself(&self, now: UnixTime, usage: Usage) -> Result<(), Error> {
        if self.end < now.as_secs() {
            return Err(CertificateError::Expired.into());
        }
        let usages = parsed(&self.certificate).and_then(|parsed| {
            let usages = parsed.extended_key_usage().ok()??.value;
            Some((usages.any, usages.client_auth, usages.server_auth))
        });
        match (usages, usage) {
            (None | Some((true, _, _)), _)
            | (Some((_, true, _)), Usage::Client)
            | (Some((_, _, true)), Usage::Server) => Ok(()),
            _ => Err(CertificateError::InvalidPurpose.into()),
        }
    }
}

/// The common name of a certificate's subject: the last, as in Go, if there are several.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = parsed(certificate)?;
    parsed.subject().iter_common_name().last()?.as_str().ok().map(str::to_owned)
}

/// Whether a certificate is one for this host: a name or an address.
pub fn is_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let (Ok(certificate), Ok(name)) = (EndEntityCert::try_from(certificate), ServerName::try_from(host)) else {
        return false;
    };
    certificate.verify_is_valid_for_subject_name(&name).is_ok()
}

/// The refusal in the words of TLS, from which the other side learns the cause.
fn refusal(error: webpki::Error) -> Error {
    let certificate = match error {
        webpki::Error::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        webpki::Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    };
    certificate.into()
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.names
    }

    fn verify_client_cert(
        &self,
        shown: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(shown, others, now, Usage::Client).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &SIGNATURES)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &SIGNATURES)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SIGNATURES.supported_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(shown, others, now, Usage::Server)?;
        if !self.takes_any && !is_for(shown, &name.to_str()) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &SIGNATURES)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &SIGNATURES)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SIGNATURES.supported_schemes()
    }
}
