//! TLS configuration for clients of a cluster.

use std::path::Path;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::sign::SingleCertAndKey;

use super::crypto;
use super::files::{self, Unusable};
use super::verify::Verifier;
use crate::config::tls::{KeyFiles, PortTls, Protocol};

/// Builds a config that presents `identity`, and verifies servers against `trusted` or else the system CAs.
///
/// # Errors
/// A certificate or key file cannot be loaded.
pub fn config(
    identity: Option<&KeyFiles>,
    trusted: Option<&Path>,
    skips_verification: bool,
) -> Result<ClientConfig, Unusable> {
    let verifier = match skips_verification {
        true => Verifier::of_anybody(),
        false => Verifier::new(&PortTls { trusted: trusted.map(Path::to_owned), ..PortTls::default() })?.0,
    };
    let builder = ClientConfig::builder_with_provider(crypto::provider(&Protocol::default()));
    let builder = builder.with_safe_default_protocol_versions().expect("each version has ciphers");
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    Ok(match identity.map(files::identity).transpose()? {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.certified))),
        None => builder.with_no_client_auth(),
    })
}
