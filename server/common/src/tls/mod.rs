//! TLS building blocks shared by the server and the tools. Handshakes run in the code that owns the sockets.
//!
//! - [`files`]: loading certificates and keys, built on [`pem`] and [`private_key`]
//! - [`verify`]: which certificates are accepted
//! - [`x509`]: chain verification
//! - [`crypto`], `key_exchange`: algorithms
//! - [`client`]: client configuration
//! - [`error`]: error messages

pub mod client;
pub mod crypto;
pub mod error;
pub mod files;
mod key_exchange;
pub mod pem;
pub mod private_key;
pub mod settings;
pub mod verify;
pub mod x509;
