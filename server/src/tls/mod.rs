//! The TLS building blocks that members and tools share. Handshakes run in the code that owns the sockets.
//!
//! Reading order: [`files`] (loading certificates and keys), [`verify`] (which certificates are accepted), [`x509`]
//! (chain verification), [`crypto`] and `key_exchange` (algorithms), [`client`], [`error`].

pub mod client;
pub mod crypto;
pub mod error;
pub mod files;
mod key_exchange;
pub mod verify;
pub mod x509;
