//! Loads certificates, keys and certificate revocation lists (CRLs) from files.
//!
//! It accepts chains in any order, text around the PEM blocks, three key formats, and the encodings and line endings of
//! Windows editors.
//!
//! Invariant: an unusable file is rejected with its path, the cause and a hint. Nothing is skipped: a corrupt block is
//! an error.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::pem::{self, PemObject as _, SectionKind};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::{CertifiedKey, SigningKey};
use x509_parser::prelude::{ASN1Time, CertificateRevocationList, FromDer as _, X509Certificate};

use super::crypto;
use super::x509::certificate::Certificate;
use crate::config::tls::KeyFiles;

/// A TLS file that cannot be used.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{}: {cause}", path.display())]
pub struct Unusable {
    path: PathBuf,
    cause: String,
    /// The suggested remedy.
    pub hint: String,
}

impl Unusable {
    pub fn new(path: &Path, cause: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { path: path.to_owned(), cause: cause.into(), hint: hint.into() }
    }

    pub fn system(path: &Path, error: &io::Error) -> Self {
        let hint = match error.kind() {
            io::ErrorKind::NotFound => "check the path; a relative one begins where the process was started",
            io::ErrorKind::PermissionDenied => "let the user of this process read it (chown, chmod)",
            _ => "check the path and its disk",
        };
        let text = error.to_string();
        let cause = text.split(" (os error").next().unwrap_or(&text).to_lowercase();
        Self::new(path, cause, hint)
    }
}

/// The expiry time of a certificate.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct CertificateEnd {
    pub file: String,
    pub subject: String,
    pub serial: String,
    /// Unix time in seconds.
    pub at: i64,
}

/// A certificate chain with its key and expiry times.
#[derive(Debug)]
pub struct Identity {
    pub certified: Arc<CertifiedKey>,
    pub ends: Vec<CertificateEnd>,
}

/// Reads a file as text, handling byte order marks, UTF-16 and line endings. Comments may be in any encoding.
fn text(path: &Path) -> Result<String, Unusable> {
    let bytes = fs::read(path).map_err(|error| Unusable::system(path, &error))?;
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units = rest.as_chunks::<2>().0.iter().copied().map(unit);
        char::decode_utf16(units).map(|letter| letter.unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
    };
    let text: String = match bytes.as_slice() {
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xEF, 0xBB, 0xBF, rest @ ..] => String::from_utf8_lossy(rest).into_owned(),
        all => String::from_utf8_lossy(all).into_owned(),
    };
    // Some programs end lines with a bare CR.
    Ok(text.replace('\r', "\n"))
}

/// Extracts the PEM blocks with one of the given labels, without any surrounding text.
fn only(text: &str, names: &[&str]) -> String {
    let (mut kept, mut is_inside) = (String::new(), false);
    for line in text.lines().map(str::trim) {
        if let Some(name) = line.strip_prefix("-----BEGIN ") {
            is_inside = names.iter().any(|wanted| name.strip_suffix("-----") == Some(wanted));
        }
        if is_inside {
            kept.push_str(line);
            kept.push('\n');
        }
        is_inside &= !line.starts_with("-----END ");
    }
    kept
}

/// Decodes the PEM blocks with one of the given labels.
fn blocks(path: &Path, text: &str, names: &[&str]) -> Result<Vec<(SectionKind, Vec<u8>)>, Unusable> {
    let kept = only(text, names);
    let read: Result<Vec<_>, pem::Error> = <(SectionKind, Vec<u8>)>::pem_slice_iter(kept.as_bytes()).collect();
    read.map_err(|error| {
        let cause = match error {
            pem::Error::MissingSectionEnd { .. } => "its last block has no end".to_owned(),
            pem::Error::Base64Decode(_) => "one of its blocks is damaged".to_owned(),
            error => format!("it cannot be read: {error}"),
        };
        Unusable::new(path, cause, "copy the file anew from where it was made")
    })
}

/// The error for a file that lacks the expected PEM block.
fn missing(path: &Path, text: &str, wanted: &str) -> Unusable {
    let cause = format!("there is no {wanted} in it");
    let shown = path.display();
    let hint = if text.contains("-----BEGIN ") {
        let names = text.lines().filter_map(|line| line.trim().strip_prefix("-----BEGIN ")?.strip_suffix("-----"));
        // Only labels may reach the log: the file may contain a key.
        let is_name =
            |name: &&str| name.len() < 40 && name.chars().all(|letter| letter.is_ascii_uppercase() || letter == ' ');
        let found: BTreeSet<&str> = names.filter(is_name).collect();
        let found = found.into_iter().collect::<Vec<_>>().join(", ");
        format!("it holds {found}: are two files mixed up?")
    } else if text.starts_with('0') {
        format!(
            "it is not a PEM file; openssl x509 -inform der -in {shown}, or openssl pkcs12 -nodes -in {shown}, makes one"
        )
    } else {
        "give a PEM file, with -----BEGIN lines".to_owned()
    };
    Unusable::new(path, cause, hint)
}

/// Loads all certificates in a file. Fails if there are none.
pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Unusable> {
    let text = text(path)?;
    let blocks = blocks(path, &text, &["CERTIFICATE"])?;
    let certificates: Vec<_> = blocks.into_iter().map(|(_, der)| CertificateDer::from(der)).collect();
    if certificates.is_empty() {
        return Err(missing(path, &text, "certificate"));
    }
    for certificate in &certificates {
        if let Err(error) = Certificate::parse(certificate)
            && parsed(certificate).is_none()
        {
            let hint = "copy the file anew from where it was made";
            return Err(Unusable::new(path, format!("one of its certificates is damaged: {error}"), hint));
        }
    }
    Ok(certificates)
}

/// Parses a trusted certificate, or our own, from the file at `path`. etcd also refuses to start if this fails.
pub(super) fn parse(path: &Path, certificate: &CertificateDer<'_>) -> Result<Certificate, Unusable> {
    Certificate::parse(certificate).map_err(|error| {
        let subject = parsed(certificate).map(|parsed| parsed.subject().to_string()).unwrap_or_default();
        Unusable::new(path, format!("cannot parse the certificate {subject:?}: {error}"), "reissue or remove it")
    })
}

/// A lenient parse for display and for ordering our own chain. Verification never depends on it.
pub fn parsed<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(certificate).ok().map(|(_, parsed)| parsed)
}

/// The expiry time of each certificate in a file.
pub(super) fn ends(path: &Path, certificates: &[CertificateDer<'_>]) -> Vec<CertificateEnd> {
    let end = |certificate| {
        let parsed = parsed(certificate)?;
        Some(CertificateEnd {
            file: path.display().to_string(),
            subject: parsed.subject().to_string(),
            serial: parsed.raw_serial_as_string(),
            at: parsed.validity().not_after.timestamp(),
        })
    };
    certificates.iter().filter_map(end).collect()
}

/// Loads the first private key in a file.
fn key(path: &Path) -> Result<Arc<dyn SigningKey>, Unusable> {
    let text = text(path)?;
    if text.lines().any(|line| line.contains("ENCRYPTED") && (line.contains("BEGIN") || line.contains("Proc-Type"))) {
        let shown = path.display();
        let hint = format!("take its password off: openssl pkey -in {shown} -out NEW, readable by this process alone");
        return Err(Unusable::new(path, "the key is encrypted, and there is nobody to ask for its password", hint));
    }
    let blocks = blocks(path, &text, &["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"])?;
    let (kind, der) = blocks.into_iter().next().ok_or_else(|| missing(path, &text, "private key"))?;
    let key = PrivateKeyDer::from_pem(kind, der).expect("only keys were kept");
    crypto::signing_key(&key).map_err(|error| {
        let hint = "keys are RSA of 2048 to 8192 bits, ECDSA on P-256, P-384 or P-521, or Ed25519";
        Unusable::new(path, format!("its key cannot be used: {error}"), hint)
    })
}

/// Loads a certificate chain and its key, which may be in the same file.
pub fn identity(files: &KeyFiles) -> Result<Identity, Unusable> {
    let chain = certificates(&files.certificate)?;
    let key = key(&files.key)?;
    let public = key.public_key();
    let is_own = |certificate: &CertificateDer<'_>| {
        let lenient = || parsed(certificate).map(|parsed| parsed.public_key().raw.to_vec());
        let key_info = Certificate::parse(certificate).map(|parsed| parsed.key_info).ok().or_else(lenient);
        key_info.is_some_and(|key_info| public.as_deref() == Some(&key_info))
    };
    let Some(own) = chain.iter().position(is_own) else {
        let cause = format!("this key belongs to another certificate than what is in {}", files.certificate.display());
        return Err(Unusable::new(&files.key, cause, "give the key with which the certificate was requested"));
    };
    let chain = in_order(chain, own);
    parse(&files.certificate, &chain[0])?;
    let ends = ends(&files.certificate, &chain);
    Ok(Identity { certified: Arc::new(CertifiedKey::new(chain, key)), ends })
}

/// Fails if the certificate that belongs to the key has expired, or if the files are unusable.
pub fn check_expiry(files: &KeyFiles) -> Result<(), Unusable> {
    let identity = identity(files)?;
    let end = identity.certified.cert.first().and_then(parsed).map(|own| own.validity().not_after);
    let Some(end) = end.filter(|end| *end < now()) else { return Ok(()) };
    Err(Unusable::new(&files.certificate, format!("the certificate expired on {end}"), "have its CA renew it"))
}

fn now() -> ASN1Time {
    let seconds = i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX);
    ASN1Time::from_timestamp(seconds).unwrap_or_else(|_| ASN1Time::now())
}

/// Orders a chain as TLS peers expect: the leaf at `leaf_index` first, and each certificate followed by its issuer.
fn in_order(mut rest: Vec<CertificateDer<'static>>, own: usize) -> Vec<CertificateDer<'static>> {
    let mut chain = vec![rest.remove(own)];
    loop {
        let last = chain.last().and_then(parsed);
        let issuer = last.map(|last| last.issuer().as_raw().to_vec());
        let is_issuer = |certificate| parsed(certificate).map(|parsed| parsed.subject().as_raw().to_vec()) == issuer;
        let Some(next) = rest.iter().position(is_issuer) else { break };
        chain.push(rest.remove(next));
    }
    // Certificates that lead to another CA go last.
    chain.extend(rest);
    chain
}

/// Strips the leading zeros of a serial number, which only encode its sign.
fn serial(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().copied().skip_while(|byte| *byte == 0).collect()
}

/// Loads the serial numbers of a CRL file: DER, the only format that etcd accepts, or any number of PEM blocks.
pub(super) fn revoked(path: &Path) -> Result<BTreeSet<Vec<u8>>, Unusable> {
    let bytes = fs::read(path).map_err(|error| Unusable::system(path, &error))?;
    let mut lists = vec![bytes];
    if CertificateRevocationList::from_der(&lists[0]).is_err() {
        let text = text(path)?;
        lists = blocks(path, &text, &["X509 CRL"])?.into_iter().map(|(_, der)| der).collect();
        if lists.is_empty() {
            return Err(missing(path, &text, "revocation list"));
        }
    }
    let mut serials = BTreeSet::new();
    for list in &lists {
        let (_, list) = CertificateRevocationList::from_der(list).map_err(|error| {
            Unusable::new(path, format!("the revocation list is damaged: {error}"), "have its authority make it anew")
        })?;
        serials.extend(list.iter_revoked_certificates().map(|revoked| serial(revoked.raw_serial())));
    }
    Ok(serials)
}
