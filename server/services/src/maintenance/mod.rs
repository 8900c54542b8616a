//! Automatic background maintenance.

pub mod auto_compact;
pub mod migrate;
pub mod reclaim;
pub mod startup_defragment;
