//! X.509 verification with the verdicts of Go's `crypto/x509`, which decides whom etcd accepts.
//!
//! webpki implements the stricter profile of the public web and does not check trust anchors; OpenSSL and its forks
//! differ from Go in other ways. So the rules are here, and libraries do the cryptography. `conformance certificates`
//! compares the verdicts with etcd's.
//!
//! Reading order: [`certificate`] and `extensions` (parsing, on `reader`), [`chain`] (path building), `signature`,
//! `names` (host names), `constraints` (name constraints), `policies`.

pub mod certificate;
pub mod chain;
mod constraints;
mod extensions;
mod names;
mod policies;
mod reader;
pub(super) mod signature;
