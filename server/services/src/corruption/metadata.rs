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
/// How many such delays a slow follower gets.
const POLLS_MAX: usize = 30;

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
    let peers = poll_until_applied(|| differing_peers(member, index, local)).await?;
    for (peer, digest) in &peers {
        let leases_differ = digest.leases != local.leases;
        let auth_differs = digest.auth != local.auth;
        let hint = "either member may be wrong; see the data corruption guide";
        tracing::error!(%peer, leases_differ, auth_differs, hint, "a member's leases, users or roles differ from the leader's");
    }
    Some(peers.len())
}

/// `None` if no peer is known to differ, but one has not recorded its digest in time.
async fn poll_until_applied<F: Future<Output = Vec<(MemberId, Option<MetadataDigest>)>>>(
    mut poll: impl FnMut() -> F,
) -> Option<Vec<(MemberId, MetadataDigest)>> {
    for _ in 0..POLLS_MAX {
        tokio::time::sleep(APPLY_DELAY).await;
        let peers = poll().await;
        let differing: Vec<_> = peers.iter().filter_map(|(id, digest)| Some((*id, (*digest)?))).collect();
        if peers.is_empty() || !differing.is_empty() {
            return Some(differing);
        }
    }
    None
}

/// Includes the peers that have no digest for `index` yet.
async fn differing_peers<B: Backend>(
    member: &ServerContext<B>,
    index: Index,
    local: MetadataDigest,
) -> Vec<(MemberId, Option<MetadataDigest>)> {
    let membership = member.store().membership();
    let peers: Vec<_> = membership.iter().filter(|peer| peer.id != member.identity().member).collect();
    let cluster = member.identity().cluster;
    let requests: Vec<_> =
        peers.iter().map(|peer| member.forward().metadata_digest(peer.peer_urls.clone(), cluster, index)).collect();
    let responses = join_all(requests).await.into_iter().zip(peers);
    responses
        .filter_map(|(response, peer)| Some((peer.id, response.ok().filter(|digest| *digest != Some(local))?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_follower_does_not_count_as_equal() {
        let (id, digest) = (MemberId(1), MetadataDigest { leases: 1, auth: 2 });
        let mut responses = [None, None, Some(digest)].into_iter();
        assert_eq!(poll_until_applied(|| ready(vec![(id, responses.next().unwrap())])).await, Some(vec![(id, digest)]));
        assert_eq!(poll_until_applied(|| ready(vec![(id, None)])).await, None);
    }
}
