//! The gRPC services. They decode a request, call the server context and encode the response, without using Raft or
//! files directly.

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
mod ownership_requests;
mod snapshot;
mod stream_chunk;
pub mod watch;
