//! Provides this member's store to a peer that is repairing its own. See [`detcd_io::repair`].

use detcd_io::copier::StoreCopy;
use detcd_io::repair::{FetchError, FetchRequest};
use detcd_io::store::backend::Backend;

use crate::context::ServerContext;

/// The registered peer URLs of the requester.
///
/// # Errors
/// It is not a member of this cluster.
pub fn requester_urls<B: Backend>(member: &ServerContext<B>, request: FetchRequest) -> Result<Vec<String>, FetchError> {
    let membership = member.store().membership();
    let id = request.requester.member;
    if request.requester.cluster != member.identity().cluster {
        return Err(unavailable("cluster ID mismatch"));
    }
    if membership.is_removed(id) {
        return Err(FetchError::Removed);
    }
    let requester = membership.get(id).ok_or_else(|| unavailable("it does not know this member yet"))?;
    Ok(requester.peer_urls.clone())
}

/// Starts a row stream that verifies the store as it is read.
///
/// # Errors
/// This member cannot show that its store is good, or the store is too old for the requester.
pub async fn open<B: Backend>(member: &ServerContext<B>, request: FetchRequest) -> Result<StoreCopy, FetchError> {
    if member.driver().state().store_health().is_corrupt() {
        return Err(unavailable("its store is corrupt too"));
    }
    if member.store().backend().needs_migration() {
        return Err(unavailable("its store has no checksums yet"));
    }
    if member.store().applied().index < request.applied_min {
        return Err(unavailable("its store is too far behind"));
    }
    match tokio::time::timeout(member.limits().timeout, member.driver().flush()).await {
        Ok(Ok(())) => {}
        Ok(Err(_)) | Err(_) => return Err(unavailable("it cannot commit its store")),
    }
    let copy = member.maintenance().copier.stream_rows().await.map_err(|error| unavailable(&error.to_string()))?;
    tracing::info!(to = %request.requester.member, bytes = copy.size_bytes(), "sending the store for a repair");
    Ok(copy)
}

fn unavailable(cause: &str) -> FetchError {
    FetchError::Unavailable(cause.to_owned())
}
