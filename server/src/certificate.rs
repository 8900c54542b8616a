//! Who a client is by the certificate with which it connected.
//!
//! Invariant: it is among a request's extensions only if an authority that the operator named has signed the certificate, and `--client-cert-auth` asks for it: as in etcd, only then the name stands for a user.

use std::sync::Arc;

/// The certificate of a client that was verified.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClientCertificate {
    /// The common name of its subject; empty if it has none.
    pub common_name: Arc<str>,
}
