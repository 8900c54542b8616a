//! The engine of detcd: consensus, storage and apply as plain values.
//!
//! Nothing here reads a clock, draws a random number, opens a file or starts a thread. Input goes in, effects come
//! out, and the same inputs always give the same effects: that is what lets one type serve production, simulation
//! and model checking.
//!
//! Reading order: [`types`] (what all modules share), [`raft`] (agreement on a log), `mvcc` (the store's rules), `lease` (keys that go), `auth` (who may what), `tenant` (how much), `apply` (one command against one view), `watch` (who learns of it).
#![no_std]

extern crate alloc;

#[cfg(any(mutants, test))]
extern crate std;

pub mod alarm;
pub mod apply;
pub mod auth;
pub mod lease;
pub mod membership;
pub mod memory;
pub mod mutants;
pub mod mvcc;
pub mod quota;
pub mod raft;
pub mod tenant;
pub mod types;
pub mod watch;

pub use types::{command, ids, reply};
