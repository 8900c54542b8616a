//! The leader's comparison of the members' leases, users and roles. A mismatch is reported, but stops no write.

use std::sync::atomic::Ordering;
use std::time::Duration;

use detcd_core::ids::{Index, MemberId};
use detcd_io::codec::entry::Field;
use detcd_io::store::backend::Backend;
use detcd_io::store::metadata_digest::{MetadataDigest, RECORDING_MEMBER};
use detcd_proto::etcdserverpb as pb;
use futures_util::future::join_all;

use super::continuous::DIGEST_INTERVAL_MAX;
use crate::context::ServerContext;
use crate::proposals::Proposer;
use crate::request::caller::Caller;

/// Time for the followers to apply the entry.
const APPLY_DELAY: Duration = Duration::from_secs(1);

/// Runs until the member stops.
pub async fn run<B: Backend>(member: ServerContext<B>, interval: Duration) {
    let compare_forever = async {
        loop {
            tokio::time::sleep(interval.min(DIGEST_INTERVAL_MAX)).await;
            if let Some(count) = compare(&member).await {
                member.counters().metadata_mismatches.store(count as u64, Ordering::Relaxed);
            }
        }
    };
    tokio::select! {
        biased;
        () = member.driver().stopped() => {}
        () = compare_forever => {}
    }
}

/// Returns how many peers differ, unless that could not be determined.
async fn compare<B: Backend>(member: &ServerContext<B>) -> Option<usize> {
    let store = member.store();
    let is_comparing = member.driver().state().is_leader() && 1 < store.membership().iter().len();
    // Equal digests need no common index, so an idle cluster writes nothing.
    if !is_comparing || differing_peers(member, Index::ZERO, store.metadata_digest()).await.is_empty() {
        return Some(0);
    }
    let request = pb::AlarmRequest { member_id: RECORDING_MEMBER.0, ..Default::default() };
    let index = Proposer::new(member).propose(&Caller::MEMBER, Field::Alarm, &request).await.ok()?.index;
    let local = store.metadata_digest_at(index)?;
    tokio::time::sleep(APPLY_DELAY).await;
    let peers = differing_peers(member, index, local).await;
    for (peer, digest) in &peers {
        let leases_differ = digest.leases != local.leases;
        let auth_differs = digest.auth != local.auth;
        let hint = "either member may be wrong; see the data corruption guide";
        tracing::error!(%peer, leases_differ, auth_differs, hint, "a member's leases, users or roles differ from the leader's");
    }
    Some(peers.len())
}

async fn differing_peers<B: Backend>(
    member: &ServerContext<B>,
    index: Index,
    local: MetadataDigest,
) -> Vec<(MemberId, MetadataDigest)> {
    let membership = member.store().membership();
    let peers: Vec<_> = membership.iter().filter(|peer| peer.id != member.identity().member).collect();
    let cluster = member.identity().cluster;
    let requests: Vec<_> =
        peers.iter().map(|peer| member.forward().metadata_digest(peer.peer_urls.clone(), cluster, index)).collect();
    let responses = join_all(requests).await.into_iter().zip(peers);
    responses
        .filter_map(|(response, peer)| Some((peer.id, response.ok()?.filter(|digest| *digest != local)?)))
        .collect()
}
