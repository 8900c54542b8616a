//! Types shared by the engine's modules. This module depends on none of them.
//!
//! Suggested reading order:
//! - [`ids`]: IDs and counters
//! - [`key_range`]: key ranges
//! - [`command`]: what the Raft log carries
//! - [`reply`]: the results of commands
//! - [`write`](mod@write): changes to the store
//! - [`rows`], [`membership`] and [`auth`]: stored data

pub mod auth;
pub mod command;
pub mod ids;
pub mod key_range;
pub mod membership;
pub mod reply;
pub mod rows;
pub mod tombstones;
pub mod write;

pub use tombstones::TombstoneRun;
pub use write::{Event, EventKind, Write};
