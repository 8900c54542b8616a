//! `--bootstrap-defrag-threshold-megabytes`: defragments the store once after startup if it has enough free space.
//!
//! Unlike etcd, the member keeps serving meanwhile ([`detcd_io::workers::defragment`]).

use detcd_io::store::backend::Backend;

use crate::context::ServerContext;
use crate::request::caller::Administrator;

/// Defragments if that would reclaim at least `free_bytes_min` bytes.
pub async fn run<B: Backend>(member: ServerContext<B>, free_bytes_min: u64) {
    let size = member.store().size();
    let free_bytes = size.allocated.saturating_sub(size.in_use);
    if free_bytes < free_bytes_min {
        tracing::info!(free_bytes, free_bytes_min, "Skipping defragmentation");
        return;
    }
    tracing::info!(free_bytes, free_bytes_min, "defragmenting");
    match member.maintenance().defragment(&Administrator::MEMBER).await {
        Some(Ok(())) => tracing::info!(bytes = member.store().size().allocated, "finished defragmenting"),
        Some(Err(cause)) => tracing::warn!(%cause, "failed to defragment the store; it is unchanged"),
        None => {}
    }
}
