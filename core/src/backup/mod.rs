//! The decisions of continuous backup: what to upload and when, what a restore reads, and what expires.
//!
//! An archive holds *timelines*, one per history. A timeline is a set of immutable *segments*: full snapshots, and the
//! changes between two revisions. Each segment is read from committed state and has a unique name. Segments may
//! overlap, so a late or repeated upload from a deposed leader is redundant but never wrong.
//!
//! - [`segment`]: segments and their object names
//! - [`catalog`]: restore points, gaps and damage
//! - [`retention`]: what expires
//! - [`clock`]: the time that most clocks agree on
//! - [`times`]: the restore point for a time
//! - [`ownership`]: whether a cluster may continue a timeline
//! - [`standing`]: whether the archive is ahead of a survivor
//! - [`record`]: claims and the results of verifications
//! - [`status`]: what a member reports
//! - [`schedule`]: the uploader's state machine

pub mod catalog;
pub mod clock;
pub mod ownership;
pub mod record;
pub mod retention;
pub mod schedule;
pub mod segment;
pub mod standing;
pub mod status;
pub mod times;

#[cfg(test)]
mod tests;
