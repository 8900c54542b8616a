//! The shell around the engine: flags, log lines, and the services that clients see.
//!
//! Invariant: nothing here decides what the cluster agrees on. This library decodes, asks and encodes; listeners, signals and exits belong
//! to the binary.
//!
//! Reading order: [`flags`] and [`config`] (what was asked), [`context`] (what all services share), [`auth`] (who asks), [`certificate`] (who that is by TLS), [`tls`] (certificates and keys), [`status`] (the one table of errors), [`respond::reply`]
//! (and [`respond::chunked_reply`]), [`quota`], [`tenants`] (quotas by prefix), [`overload`] (who is refused in a flood), [`timeline`] (why a request is slow), [`watch`] (who watches what), [`grpc`] (the services), [`json`] (their messages for browsers and scripts), [`life`] (a member from its start to its end in order), [`corruption`] (members that hold different data), [`cluster::election`] and [`cluster::publish`] (what it does and tells after a start), [`maintenance::auto_compact`] and
//! [`maintenance::first_defragment`] (maintenance that nobody asks for).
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
pub mod life;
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
