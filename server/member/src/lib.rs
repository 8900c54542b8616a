//! A member from boot to exit. It has two hosts: `detcd-node` on a real machine, and the simulator.
//!
//! Invariant: a host supplies threads, disk, backend, connections and signals. This crate decides what happens when.
//!
//! Reading order:
//! - [`host`]: what a host supplies
//! - [`start`]: admission, boot and repair, then the wiring; `initial_peers` and [`backup`] are steps of it
//! - [`compose`]: the components and their channels
//! - [`lifecycle`]: from the first worker to the graceful shutdown
//! - [`services`]: what clients are served
//! - [`restart`]: whether a member that has stopped starts again

pub mod backup;
pub mod compose;
pub mod host;
mod initial_peers;
pub mod lifecycle;
pub mod restart;
pub mod services;
pub mod start;
