//! What members and tools alike need for TLS. Handshakes are made by whoever has the sockets.
//!
//! Reading order: [`files`] (certificates and keys as people have them), [`verify`] (whose certificates are taken), [`crypto`], [`client`].

pub mod client;
pub mod crypto;
pub mod files;
pub mod verify;
