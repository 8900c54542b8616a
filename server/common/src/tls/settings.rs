//! The TLS settings of a port or client: files, protocol versions and whom to accept.

use std::path::PathBuf;

/// The TLS settings of one port.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct PortTls {
    /// The server certificate.
    pub certificate: Certificate,
    /// The client certificate for outgoing connections, if it differs from the server certificate.
    pub client_certificate: Option<KeyFiles>,
    /// The CA file for verifying the other side. With `None`, the system roots are used.
    pub trusted_ca: Option<PathBuf>,
    /// Whether every incoming connection must present a certificate.
    pub requires_client_cert: bool,
    /// Whether a client certificate's common name authenticates a user.
    pub cert_auth: bool,
    /// The certificate revocation list.
    pub crl_file: Option<PathBuf>,
    pub allowed: Allowed,
    /// Whether a certificate's SANs must match the connection's source address.
    pub verifies_client_san: bool,
    /// Whether an expired certificate of this member is an error instead of a warning.
    pub rejects_expired: bool,
}

/// The paths of a certificate and its private key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct KeyFiles {
    /// The certificate, followed by any intermediates.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// The source of a port's certificate.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum Certificate {
    /// No certificate, so no TLS.
    #[default]
    None,
    Files(KeyFiles),
    /// A self-signed certificate that this member generates (auto TLS). It cannot be verified.
    Generated {
        /// Where the certificate and key are stored.
        directory: PathBuf,
        /// The subject alternative names.
        hosts: Vec<String>,
        /// The validity period.
        years: u32,
    },
}

/// Restricts which of the CA-signed certificates are accepted.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum Allowed {
    /// No restriction.
    #[default]
    Any,
    /// Only certificates with one of these common names.
    CommonNames(Vec<String>),
    /// Only certificates that are valid for one of these hosts.
    Hosts(Vec<String>),
}

/// TLS versions and cipher suites.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Protocol {
    pub has_tls12: bool,
    pub has_tls13: bool,
    /// The TLS 1.2 cipher suites by IANA name; `None` enables all supported ones. TLS 1.3 suites are not configurable.
    pub cipher_suites: Option<Vec<&'static str>>,
}

impl Default for Protocol {
    fn default() -> Self {
        Self { has_tls12: true, has_tls13: true, cipher_suites: None }
    }
}
