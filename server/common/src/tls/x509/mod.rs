//! X.509 verification that matches Go's `crypto/x509`, which determines the certificates that etcd accepts.
//!
//! webpki implements the stricter profile of the public web and does not check trust anchors; OpenSSL and its forks
//! differ from Go in other ways. So the rules are implemented here, and libraries do the cryptography. `conformance
//! certificates` compares the results with etcd's.
//!
//! - [`certificate`], `extensions`: parsing, built on `reader`
//! - [`chain`]: path building
//! - `signature`: signature verification
//! - `names`: host names
//! - `constraints`: name constraints
//! - `policies`: certificate policies

pub mod certificate;
pub mod chain;
mod constraints;
mod extensions;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod names;
mod policies;
pub(super) mod reader;
pub(super) mod signature;
