//! Generates the self-signed certificate for `--auto-tls` and `--peer-auto-tls`, at the same path as etcd.
//!
//! It protects against eavesdropping, but authenticates nothing. A certificate that etcd generated is reused.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use detcd_server::config::tls::KeyFiles;
use detcd_server::tls::files::{self, Unusable};
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose};

/// The certificate and key paths in a directory, with etcd's file names.
pub(super) fn files_in(directory: &Path) -> KeyFiles {
    KeyFiles { certificate: directory.join("cert.pem"), key: directory.join("key.pem") }
}

/// Generates a certificate, unless a usable one exists.
pub(super) fn keep_certificate(directory: &Path, hosts: &[String], years: u32) -> Result<(), Unusable> {
    let paths = files_in(directory);
    if paths.certificate.exists() && paths.key.exists() {
        match files::check_expiry(&paths) {
            Ok(()) => return Ok(()),
            Err(error) => tracing::warn!(%error, "the generated certificate is replaced"),
        }
    }
    let failed = |error: rcgen::Error| Unusable::new(directory, error.to_string(), "give certificates of an authority");
    let mut params = CertificateParams::new(hosts).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let began = std::time::SystemTime::now();
    params.not_before = began.into();
    params.not_after = (began + Duration::from_hours(u64::from(years) * 365 * 24)).into();
    let key = KeyPair::generate().map_err(failed)?;
    let certificate = params.self_signed(&key).map_err(failed)?;
    let written = fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
    written.map_err(|error| Unusable::system(directory, &error))?;
    for (path, text, mode) in [(&paths.key, key.serialize_pem(), 0o600), (&paths.certificate, certificate.pem(), 0o644)]
    {
        // An existing file would keep its mode, which may be too permissive.
        let _ = fs::remove_file(path);
        let file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        written.map_err(|error| Unusable::system(path, &error))?;
    }
    tracing::warn!(path = %paths.certificate.display(), years, "automatically generated certificates");
    Ok(())
}
