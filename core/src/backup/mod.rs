//! The decisions of continuous backup: what to upload and when, what a restore reads, and what expires.
//!
//! An archive holds *timelines*, one per history. A timeline is a set of immutable *segments*: full snapshots, and the
//! changes between two revisions. Each segment is read from committed state and has a unique name. Segments may
//! overlap, so a late or repeated upload from a deposed leader is redundant but never wrong.
//!
//! - [`segment`]: segments and their object names
//! - [`catalog`]: restore points, gaps and retention
//! - [`ownership`]: whether a cluster may continue a timeline
//! - [`schedule`]: the uploader's state machine
//! - [`status`]: what a member reports

pub mod catalog;
pub mod ownership;
pub mod schedule;
pub mod segment;
pub mod status;

#[cfg(test)]
mod tests;
