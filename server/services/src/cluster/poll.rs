//! Requests a peer's health report.

use detcd_core::health::Response;
use detcd_core::ids::MemberId;
use detcd_io::store::backend::Backend;

use crate::context::ServerContext;

/// `padding` is the number of bytes by which to enlarge the request.
pub(super) async fn poll<B: Backend>(member: &ServerContext<B>, id: MemberId, padding: usize) -> (MemberId, Response) {
    let urls = member.store().membership().get(id).map(|peer| peer.peer_urls.clone()).unwrap_or_default();
    (id, member.forward().health(urls, padding).await.unwrap_or(Response::Silent))
}
