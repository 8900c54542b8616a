//! What runs beside the driver, one task each: apply, commits, compaction, defragmentation, leases, and stores on their way between members.

pub mod apply;
pub mod commit;
pub mod compact;
pub mod defragment;
pub mod install_snapshot;
pub mod leases;
pub mod read_entries;
pub mod replay;
pub mod send_snapshot;
