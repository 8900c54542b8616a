//! The services.

pub mod auth;
pub mod certificate;
pub mod cluster;
pub mod compose;
pub mod config;
pub mod context;
pub mod corruption;
pub mod flags;
pub mod grpc;
pub mod header;
pub mod json;
pub mod lease;
pub mod lifecycle;
pub mod maintenance;
pub mod overload;
pub mod quota;
pub mod respond;
mod shutdown;
pub mod tenants;
pub mod timeline;
pub mod watch;
mod writers;
