//! Loads certificates, keys and certificate revocation lists (CRLs) from files.
//!
//! It accepts chains in any order, text around the PEM blocks, three key formats, and the encodings and line endings of
//! Windows editors.
//!
//! Invariant: an unusable file is rejected with its path, the cause and a hint. As in etcd, a corrupt PEM block
//! beside usable ones is skipped, but never in a CRL, where that would accept revoked certificates.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::sign::{CertifiedKey, SigningKey};
use x509_parser::prelude::{ASN1Time, CertificateRevocationList, FromDer as _, X509Certificate};

use super::pem::Pem;
use super::x509::certificate::Certificate;
use super::{crypto, private_key};
use crate::tls::settings::KeyFiles;

/// A TLS file that cannot be used.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{}: {cause}", path.display())]
pub struct TlsFileError {
    path: PathBuf,
    cause: String,
    /// The suggested remedy.
    pub hint: String,
}

impl TlsFileError {
    pub fn new(path: &Path, cause: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { path: path.to_owned(), cause: cause.into(), hint: hint.into() }
    }

    pub fn from_io(path: &Path, error: &io::Error) -> Self {
        let hint = match error.kind() {
            io::ErrorKind::NotFound => "check the path; a relative path is resolved against the working directory",
            io::ErrorKind::PermissionDenied => "make it readable by the user running this process (chown, chmod)",
            _ => "check the path and its disk",
        };
        let text = error.to_string();
        let cause = text.split(" (os error").next().unwrap_or(&text).to_lowercase();
        Self::new(path, cause, hint)
    }
}

/// The expiry time of a certificate.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct CertificateExpiry {
    pub file: String,
    pub subject: String,
    pub serial: String,
    /// Unix time in seconds.
    pub expires_at: i64,
}

/// A certificate chain with its key and expiry times.
#[derive(Debug)]
pub struct Identity {
    pub certified: Arc<CertifiedKey>,
    pub expiries: Vec<CertificateExpiry>,
}

/// Reads a file as text, handling byte order marks, UTF-16 and line endings. Comments may be in any encoding.
fn read_text(path: &Path) -> Result<String, TlsFileError> {
    let bytes = fs::read(path).map_err(|error| TlsFileError::from_io(path, &error))?;
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units = rest.as_chunks::<2>().0.iter().copied().map(unit);
        char::decode_utf16(units).map(|character| character.unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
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

fn corrupt_file_error(path: &Path, cause: &str) -> TlsFileError {
    TlsFileError::new(path, cause, "copy the file again from its source")
}

/// The error for a file that lacks the expected PEM block.
fn missing_block_error(path: &Path, text: &str, expected: &str) -> TlsFileError {
    let cause = format!("the file contains no {expected}");
    let display_path = path.display();
    let hint = if text.contains("-----BEGIN ") {
        let labels = text.lines().filter_map(|line| line.trim().strip_prefix("-----BEGIN ")?.strip_suffix("-----"));
        // Only labels may reach the log: the file may contain a key.
        let is_label = |name: &&str| {
            name.len() < 40 && name.chars().all(|character| character.is_ascii_uppercase() || character == ' ')
        };
        let found: BTreeSet<&str> = labels.filter(is_label).collect();
        let found = found.into_iter().collect::<Vec<_>>().join(", ");
        format!("found {found} instead: are two files swapped?")
    } else if text.starts_with('0') {
        format!(
            "convert it to PEM: openssl x509 -inform der -in {display_path}, or openssl pkcs12 -nodes -in {display_path}"
        )
    } else {
        "provide a PEM file, with -----BEGIN lines".to_owned()
    };
    TlsFileError::new(path, cause, hint)
}

/// Loads our own chain. Fails if there is no certificate.
fn load_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsFileError> {
    let text = read_text(path)?;
    let pem = Pem::decode(&text);
    let mut chain = Vec::new();
    let mut defect = pem.defect.map(|cause| corrupt_file_error(path, cause));
    for block in pem.blocks.into_iter().filter(|block| block.label == "CERTIFICATE") {
        let certificate = CertificateDer::from(block.der);
        match Certificate::parse(&certificate) {
            Err(error) if parse_lenient(&certificate).is_none() => {
                defect = Some(corrupt_file_error(path, &format!("a certificate is corrupt: {error}")));
            }
            _ => chain.push(certificate),
        }
    }
    if chain.is_empty() {
        return Err(defect.unwrap_or_else(|| missing_block_error(path, &text, "certificate")));
    }
    if let Some(error) = defect {
        tracing::warn!(%error, hint = error.hint.as_str(), "skipped part of a certificate file");
    }
    Ok(chain)
}

/// Loads the certificates of a CA bundle, whatever their labels. etcd starts with a bundle that is empty or has corrupt
/// blocks, so such a defect is returned beside the certificates.
pub(super) fn load_bundle(path: &Path) -> Result<(Vec<CertificateDer<'static>>, Option<TlsFileError>), TlsFileError> {
    let text = read_text(path)?;
    let Pem { mut blocks, defect } = Pem::decode(&text);
    let has_blocks = !blocks.is_empty();
    blocks.retain(|block| block.label == "CERTIFICATE" || Certificate::parse(&block.der).is_ok());
    match blocks.is_empty().then(|| missing_block_error(path, &text, "certificate")) {
        Some(missing) if has_blocks => Err(missing),
        missing => {
            let defect = defect.map(|cause| corrupt_file_error(path, cause)).or(missing);
            Ok((blocks.into_iter().map(|block| block.der.into()).collect(), defect))
        }
    }
}

/// Parses a trusted certificate, or our own, from the file at `path`. etcd also refuses to start if this fails.
pub(super) fn parse(path: &Path, certificate: &CertificateDer<'_>) -> Result<Certificate, TlsFileError> {
    Certificate::parse(certificate).map_err(|error| {
        let subject = parse_lenient(certificate).map(|parsed| parsed.subject().to_string()).unwrap_or_default();
        TlsFileError::new(path, format!("cannot parse the certificate {subject:?}: {error}"), "reissue or remove it")
    })
}

/// A lenient parse for display and for ordering our own chain. Verification never depends on it.
pub fn parse_lenient<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(certificate).ok().map(|(_, parsed)| parsed)
}

/// The expiry time of each certificate in a file.
pub(super) fn expiries(path: &Path, certificates: &[CertificateDer<'_>]) -> Vec<CertificateExpiry> {
    let expiry = |certificate| {
        let parsed = parse_lenient(certificate)?;
        Some(CertificateExpiry {
            file: path.display().to_string(),
            subject: parsed.subject().to_string(),
            serial: parsed.raw_serial_as_string(),
            expires_at: parsed.validity().not_after.timestamp(),
        })
    };
    certificates.iter().filter_map(expiry).collect()
}

/// Loads the first private key in a file.
fn load_key(path: &Path) -> Result<Arc<dyn SigningKey>, TlsFileError> {
    let text = read_text(path)?;
    let mut pem = Pem::decode(&text);
    pem.blocks.retain(|block| block.label.ends_with("PRIVATE KEY"));
    if let Some(key) = private_key::find(&pem).and_then(|key| crypto::signing_key(&key).ok()) {
        return Ok(key);
    }
    if text.lines().any(|line| line.contains("ENCRYPTED") && (line.contains("BEGIN") || line.contains("Proc-Type"))) {
        let display_path = path.display();
        let hint = format!("decrypt it (openssl pkey -in {display_path} -out NEW) and restrict access to NEW");
        return Err(TlsFileError::new(path, "the key is encrypted, and passphrases are not supported", hint));
    }
    if pem.blocks.is_empty() {
        let defect = pem.defect.map(|cause| corrupt_file_error(path, cause));
        return Err(defect.unwrap_or_else(|| missing_block_error(path, &text, "private key")));
    }
    let hint = "supported keys are RSA of 2048 to 8192 bits, ECDSA on P-256, P-384 or P-521, or Ed25519";
    Err(TlsFileError::new(path, "failed to parse private key", hint))
}

/// Loads a certificate chain and its key, which may be in the same file.
pub fn load_identity(files: &KeyFiles) -> Result<Identity, TlsFileError> {
    let chain = load_chain(&files.certificate)?;
    let key = load_key(&files.key)?;
    let public_key = key.public_key();
    let matches_key = |certificate: &CertificateDer<'_>| {
        let lenient = || parse_lenient(certificate).map(|parsed| parsed.public_key().raw.to_vec());
        let key_info = Certificate::parse(certificate).map(|parsed| parsed.key_info).ok().or_else(lenient);
        key_info.is_some_and(|key_info| public_key.as_deref() == Some(&key_info))
    };
    let Some(leaf_index) = chain.iter().position(matches_key) else {
        let cause = format!("the key does not match any certificate in {}", files.certificate.display());
        return Err(TlsFileError::new(&files.key, cause, "use the key that the certificate was issued for"));
    };
    let chain = order_chain(chain, leaf_index);
    parse(&files.certificate, &chain[0])?;
    let expiries = expiries(&files.certificate, &chain);
    Ok(Identity { certified: Arc::new(CertifiedKey::new(chain, key)), expiries })
}

/// Fails if the certificate that belongs to the key has expired, or if the files are unusable.
pub fn check_expiry(files: &KeyFiles) -> Result<(), TlsFileError> {
    let identity = load_identity(files)?;
    let not_after = identity.certified.cert.first().and_then(parse_lenient).map(|leaf| leaf.validity().not_after);
    let Some(not_after) = not_after.filter(|not_after| *not_after < now()) else { return Ok(()) };
    Err(TlsFileError::new(
        &files.certificate,
        format!("the certificate expired on {not_after}"),
        "have its CA renew it",
    ))
}

fn now() -> ASN1Time {
    let seconds = i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX);
    ASN1Time::from_timestamp(seconds).unwrap_or_else(|_| ASN1Time::now())
}

/// Orders a chain as TLS peers expect: the leaf at `leaf_index` first, and each certificate followed by its issuer.
fn order_chain(mut rest: Vec<CertificateDer<'static>>, leaf_index: usize) -> Vec<CertificateDer<'static>> {
    let mut chain = vec![rest.remove(leaf_index)];
    loop {
        let last = chain.last().and_then(parse_lenient);
        let issuer = last.map(|last| last.issuer().as_raw().to_vec());
        let is_issuer =
            |certificate| parse_lenient(certificate).map(|parsed| parsed.subject().as_raw().to_vec()) == issuer;
        let Some(next) = rest.iter().position(is_issuer) else { break };
        chain.push(rest.remove(next));
    }
    // Certificates that lead to another CA go last.
    chain.extend(rest);
    chain
}

/// Strips the leading zeros of a serial number, which only encode its sign.
fn normalize_serial(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().copied().skip_while(|byte| *byte == 0).collect()
}

/// Loads the serial numbers of a CRL file: DER, the only format that etcd accepts, or any number of PEM blocks.
pub(super) fn load_revoked_serials(path: &Path) -> Result<BTreeSet<Vec<u8>>, TlsFileError> {
    let bytes = fs::read(path).map_err(|error| TlsFileError::from_io(path, &error))?;
    let mut lists = vec![bytes];
    if CertificateRevocationList::from_der(&lists[0]).is_err() {
        let text = read_text(path)?;
        let pem = Pem::decode(&text);
        if let Some(cause) = pem.defect {
            return Err(corrupt_file_error(path, cause));
        }
        lists = pem.blocks.into_iter().filter(|block| block.label == "X509 CRL").map(|block| block.der).collect();
        if lists.is_empty() {
            return Err(missing_block_error(path, &text, "revocation list"));
        }
    }
    let mut serials = BTreeSet::new();
    for list in &lists {
        let (_, list) = CertificateRevocationList::from_der(list).map_err(|error| {
            TlsFileError::new(path, format!("the revocation list is corrupt: {error}"), "have its CA reissue it")
        })?;
        serials.extend(list.iter_revoked_certificates().map(|revoked| normalize_serial(revoked.raw_serial())));
    }
    Ok(serials)
}
