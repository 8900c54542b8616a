//! The sans-I/O core of detcd: consensus, storage rules and the state machine.
//!
//! Nothing here reads a clock, generates a random number, opens a file or starts a thread. Inputs go in, effects come
//! out, and the same inputs always produce the same effects. This lets the same types serve production, simulation and
//! model checking.
//!
//! Suggested reading order:
//! - [`types`]: types shared by all modules
//! - [`raft`]: Raft consensus
//! - `mvcc`: the multi-version key-value store
//! - `lease`: key expiry
//! - `auth`: users, roles and permissions
//! - `tenant`, `demand`: prefix quotas
//! - `membership`, `reconfig`: members, and which changes to them are safe
//! - `reclaim`: automatic defragmentation and quota recovery
//! - `integrity`: which members are corrupt
//! - `apply`: the state machine
//! - `watch`: event delivery
#![no_std]

extern crate alloc;

#[cfg(any(mutants, test))]
extern crate std;

pub mod alarm;
pub mod apply;
pub mod auth;
pub mod demand;
pub mod integrity;
pub mod lease;
pub mod membership;
pub mod memory;
pub mod mutants;
pub mod mvcc;
pub mod quota;
pub mod raft;
pub mod reclaim;
pub mod reconfig;
pub mod tenant;
pub mod types;
pub mod watch;

pub use types::{command, ids, reply};
