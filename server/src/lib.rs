//! The server layer around the engine: flags, logging and the client-facing services.
//!
//! Invariant: nothing here decides replicated state. This library decodes requests, submits them and encodes responses.
//! Listeners, signals and process exit belong to the binary.
//!
//! Suggested reading order:
//! - [`flags`], [`config`]: command line and configuration
//! - [`context`]: state shared by all services
//! - [`auth`], [`certificate`]: caller identity, from tokens or TLS certificates
//! - [`tls`]: certificates and keys
//! - [`status`]: the single table of gRPC errors
//! - [`respond::reply`], [`respond::chunked_reply`]: response encoding
//! - [`quota`], [`tenants`]: the backend quota and per-prefix quotas
//! - [`overload`]: load shedding
//! - [`timeline`]: latency breakdown of slow requests
//! - [`watch`]: watchers and event fan-out
//! - [`grpc`]: the services
//! - [`json`]: their messages as JSON, for browsers and scripts
//! - [`lifecycle`]: a member from startup to graceful shutdown
//! - [`corruption`]: detection of inconsistent members
//! - [`cluster::election`], [`cluster::publish`]: the first election and attribute publication after startup
//! - [`maintenance::auto_compact`], [`maintenance::startup_defragment`]: automatic maintenance
#![cfg_attr(fuzzing, allow(dead_code, reason = "only `main` uses parts of the binary's modules"))]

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
pub mod log;
pub mod maintenance;
pub mod overload;
pub mod quota;
#[cfg(not(madsim))]
pub mod resolv_conf;
pub mod respond;
mod shutdown;
pub mod size;
pub mod status;
pub mod tenants;
pub mod timeline;
pub mod tls;
pub mod watch;
mod writers;

// A fuzz target can only link a library, so a fuzzing build compiles the modules of the binary into this one.
#[cfg(fuzzing)]
extern crate self as detcd_server;
#[cfg(fuzzing)]
mod discovery;
#[cfg(fuzzing)]
pub mod fuzz_requests;
#[cfg(fuzzing)]
mod gateway;
#[cfg(fuzzing)]
mod http;
#[cfg(fuzzing)]
mod metrics;
#[cfg(fuzzing)]
mod peer;
#[cfg(fuzzing)]
mod process;
#[cfg(fuzzing)]
mod traces;
#[cfg(fuzzing)]
mod transport;
