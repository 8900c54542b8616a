//! `detcd grpc-proxy` and `detcd gateway`. See `docs/proxy.md`.
//!
//! Each module uses only those above it:
//! - [`state`]: pure state machines for coalescing and caching
//! - [`service`]: the tasks that drive them, generic over the cluster, so that the simulator runs them
//! - `net`: flags, sockets, gRPC and HTTP, and the TCP gateway

#[cfg(not(madsim))]
pub mod net;
pub mod service;
pub mod state;
