//! What the modules of the engine share: numbers, commands, replies, rows and writes. It uses none of them.
//!
//! Reading order: [`ids`], [`key_range`] (which keys a request means), [`command`] (what the log carries), [`reply`] (what comes back), [`write`](mod@write) (what changes), [`rows`],
//! [`membership`] and [`auth`] (what is stored).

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
