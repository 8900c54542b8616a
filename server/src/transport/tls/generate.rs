//! The certificate that a member makes for itself, where etcd keeps its own: `--auto-tls` and `--peer-auto-tls`.
//!
//! It keeps listeners from reading along, and proves nothing. One that etcd has made is used as well.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use detcd_server::config::tls::KeyFiles;
use detcd_server::tls::files::{self, Unusable};
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose};

/// Certificate and key in a directory, by etcd's names.
pub(super) fn files_in(directory: &Path) -> KeyFiles {
    KeyFiles { certificate: directory.join("cert.pem"), key: directory.join("key.pem") }
}

/// Makes a certificate, unless there is one that can be used.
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
        // A file that is there keeps its mode, which may be too open.
        let _ = fs::remove_file(path);
        let file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        written.map_err(|error| Unusable::system(path, &error))?;
    }
    tracing::warn!(path = %paths.certificate.display(), years, "automatically generated certificates");
    Ok(())
}
