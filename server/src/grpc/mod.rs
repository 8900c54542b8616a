//! The gRPC services: decode, ask, encode. They know no Raft and no file.

pub mod auth;
pub mod cluster;
pub mod diagnostics;
pub mod election;
pub mod health;
pub mod kv;
pub mod lease;
pub mod lock;
pub mod maintenance;
mod ownership;
mod snapshot;
mod stream_chunk;
pub mod watch;
