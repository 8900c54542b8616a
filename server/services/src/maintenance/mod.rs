//! Automatic background maintenance.

pub mod auto_compact;
pub(crate) mod flush_backup;
pub mod migrate;
pub mod reclaim;
pub mod startup_defragment;
