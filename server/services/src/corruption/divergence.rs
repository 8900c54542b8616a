//! Finds the first revision at which two members' data diverges, and the keys that it changed.
//!
//! It bisects the history between the last compaction and the current revision. Each step needs one KV hash from both
//! members, which etcd members can provide too.

use bytes::Bytes;
use detcd_core::ids::{MemberId, Revision};
use detcd_io::coop;
use detcd_io::store::backend::Backend;
use detcd_io::store::history::ChunkSize;

use super::hashes;
use crate::context::ServerContext;
use crate::stats::findings::Divergence;

/// How much history is read before yielding.
const READ_CHUNK: ChunkSize = ChunkSize { rows: 1_000, bytes: 1 << 20 };

/// Finds where this member and `other` diverge. Returns `None` if they no longer differ or cannot be compared.
pub(super) async fn find<B: Backend>(member: &ServerContext<B>, other: MemberId) -> Option<Divergence> {
    let floor = member.store().compacted().max(1);
    let mut good = floor;
    let mut bad = member.store().current();
    if !differ_at(member, other, bad).await? {
        return None;
    }
    while good + 1 < bad {
        let middle = good + (bad - good) / 2;
        match differ_at(member, other, middle).await? {
            true => bad = middle,
            false => good = middle,
        }
    }
    // The bisection never checked the floor. Without a compaction it is the empty store, which needs no check.
    if good == floor && 1 < floor {
        match differ_at(member, other, floor).await {
            Some(false) => {}
            Some(true) => return Some(Divergence::AtOrBefore(floor)),
            None => return Some(Divergence::AtOrBefore(bad)),
        }
    }
    keys_at(member, bad).await.map(|keys| Divergence::Revision(bad, keys))
}

/// Whether the two members' hashes differ at a revision. Returns `None` if they cannot be compared.
async fn differ_at<B: Backend>(member: &ServerContext<B>, other: MemberId, revision: i64) -> Option<bool> {
    let urls = member.store().membership().get(other)?.peer_urls.clone();
    let request = member.forward().hash_keys(urls, member.identity().cluster, revision);
    let (local, peer) = tokio::join!(hashes::local_hash(member, revision), request);
    let local = local?;
    let peer = peer.ok()?;
    (local.compacted == peer.compact_revision).then_some(local.hash != peer.hash)
}

/// The lowest and highest key that a revision changed on this member.
async fn keys_at<B: Backend>(member: &ServerContext<B>, revision: i64) -> Option<[Bytes; 2]> {
    let mut next = Some(Revision::new(revision, 0));
    let mut keys = None::<[Bytes; 2]>;
    while let Some(first) = next {
        let chunk = member.store().changes(first, Revision::end_of(revision), READ_CHUNK);
        let chunk = chunk.map_err(|fault| member.fail(fault)).ok()?;
        for key in chunk.rows.into_iter().map(|(_, change)| change.kv.key) {
            let [low, high] = keys.unwrap_or_else(|| [key.clone(), key.clone()]);
            keys = Some([low.min(key.clone()), high.max(key)]);
        }
        next = chunk.next;
        coop::yield_now().await;
    }
    keys.filter(|_| member.store().compacted() <= revision)
}
