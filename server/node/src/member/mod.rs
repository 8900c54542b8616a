//! Starts a member, binds its listeners, and runs it until it stops.

mod backup;
pub mod failure;
pub mod handle;
mod initial_peers;
mod listeners;
mod repairing;
mod revision_times;
mod rollback;
pub mod run;
mod snap_note;
mod start;
mod start_lines;
