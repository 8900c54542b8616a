//! Starts servers.

pub mod node_config;
pub mod server;
