//! Automatic background maintenance.

pub mod auto_compact;
pub mod startup_defragment;
