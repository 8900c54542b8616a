//! Generates the self-signed certificate for `--auto-tls` and `--peer-auto-tls`, at the same path as etcd.
//!
//! It protects against eavesdropping, but authenticates nothing. A certificate that etcd generated is reused.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use detcd_common::tls::files::{self, TlsFileError};
use detcd_common::tls::settings::KeyFiles;
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose};

/// The certificate and key paths in a directory, with etcd's file names.
pub(super) fn files_in(directory: &Path) -> KeyFiles {
    KeyFiles { certificate: directory.join("cert.pem"), key: directory.join("key.pem") }
}

/// Generates a certificate, unless a usable one exists.
pub(super) fn ensure_certificate(directory: &Path, hosts: &[String], years: u32) -> Result<(), TlsFileError> {
    let paths = files_in(directory);
    if paths.certificate.exists() && paths.key.exists() {
        match files::check_expiry(&paths) {
            Ok(()) => return Ok(()),
            Err(error) => tracing::warn!(%error, "replacing unusable auto-generated certificate"),
        }
    }
    let to_file_error =
        |error: rcgen::Error| TlsFileError::new(directory, error.to_string(), "use certificates issued by a CA");
    let mut params = CertificateParams::new(hosts).map_err(to_file_error)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let now = std::time::SystemTime::now();
    params.not_before = now.into();
    params.not_after = (now + Duration::from_hours(u64::from(years) * 365 * 24)).into();
    let key = KeyPair::generate().map_err(to_file_error)?;
    let certificate = params.self_signed(&key).map_err(to_file_error)?;
    let result = fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
    result.map_err(|error| TlsFileError::from_io(directory, &error))?;
    for (path, text, mode) in [(&paths.key, key.serialize_pem(), 0o600), (&paths.certificate, certificate.pem(), 0o644)]
    {
        // An existing file would keep its mode, which may be too permissive.
        let _ = fs::remove_file(path);
        let file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
        let result = file.and_then(|mut file| file.write_all(text.as_bytes()));
        result.map_err(|error| TlsFileError::from_io(path, &error))?;
    }
    tracing::warn!(path = %paths.certificate.display(), years, "automatically generated certificates");
    Ok(())
}
