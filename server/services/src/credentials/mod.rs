//! Issues and verifies tokens, and hashes passwords.

pub mod authenticator;
pub mod jwt;
pub mod passwords;
