//! Workers that run alongside the driver: apply, commit, compaction, defragmentation, leases and snapshot transfer.

pub mod apply;
pub mod commit;
pub mod compact;
pub mod defragment;
pub mod install_snapshot;
pub mod leases;
pub mod prefetch;
pub mod read_entries;
pub mod replay;
pub mod scrub;
pub mod send_snapshot;
mod wal_scrub;
