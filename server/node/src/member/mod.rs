//! Starts a member, binds its listeners, and runs it until it stops.

pub mod failure;
pub mod handle;
mod host;
mod listeners;
mod repairing;
mod revision_times;
mod rollback;
pub mod run;
mod snap_note;
mod start;
mod start_lines;
