//! TLS configuration for clients of a cluster.

use std::path::Path;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::sign::SingleCertAndKey;

use super::crypto;
use super::files::{self, TlsFileError};
use super::verify::Verifier;
use crate::tls::settings::{KeyFiles, PortTls, Protocol};

/// Builds a config that presents `identity`, and verifies servers against `trusted_ca` or else the system CAs.
///
/// # Errors
/// A certificate or key file cannot be loaded.
pub fn config(
    identity: Option<&KeyFiles>,
    trusted_ca: Option<&Path>,
    skip_verification: bool,
) -> Result<ClientConfig, TlsFileError> {
    let verifier = match skip_verification {
        true => Verifier::accept_any(),
        false => Verifier::new(&PortTls { trusted_ca: trusted_ca.map(Path::to_owned), ..PortTls::default() })?.0,
    };
    // Every handshake would fail, with a less useful error.
    if let Some(defect) = verifier.bundle_defect().filter(|_| !verifier.has_roots()) {
        return Err(defect.clone());
    }
    let builder = ClientConfig::builder_with_provider(crypto::provider(&Protocol::default()));
    let builder = builder.with_safe_default_protocol_versions().expect("each TLS version has cipher suites");
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    Ok(match identity.map(files::load_identity).transpose()? {
        Some(loaded) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(loaded.certified))),
        None => builder.with_no_client_auth(),
    })
}
