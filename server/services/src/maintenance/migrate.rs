//! Migrates a store without checksums to the current format, while the member serves.
//!
//! A defragmentation does the work, because it writes its copy in the current format and replaces the store atomically.

use std::time::Duration;

use detcd_io::store::backend::Backend;

use crate::context::ServerContext;
use crate::request::caller::Administrator;

const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the store is migrated or the member stops.
pub async fn run<B: Backend>(member: ServerContext<B>) {
    let backend = member.store().backend();
    while backend.needs_migration() {
        let result = if backend.has_space_for_copy() {
            tracing::info!("migrating the store to format 3");
            member.maintenance().defragment(&Administrator::MEMBER).await
        } else {
            Some(Err("not enough free disk space for a copy".to_owned()))
        };
        match result {
            Some(Ok(())) => return tracing::info!("migrated the store to format 3"),
            Some(Err(cause)) => {
                let hint = "free 1.5 times the store's size in use, plus 64 MiB; the member retries every minute";
                tracing::warn!(cause, hint, "failed to migrate the store; it has no checksums yet");
            }
            None => return,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
