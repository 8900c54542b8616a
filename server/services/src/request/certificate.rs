//! The identity of a client according to its TLS certificate.
//!
//! Invariant: a request has this extension only if a trusted CA signed the certificate and `--client-cert-auth` is set.
//! As in etcd, only then does the common name identify a user.

use std::sync::Arc;

/// A verified client certificate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClientCertificate {
    /// The subject's common name; empty if it has none.
    pub common_name: Arc<str>,
}

/// The certificate of a client of the JSON gateway. A type of its own, so that it can never authenticate.
#[derive(Clone, Debug)]
pub struct GatewayCertificate(pub ClientCertificate);
