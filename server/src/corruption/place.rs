//! Where the data of two members begin to differ: the first revision, and what it changed.
//!
//! Halving the history between the last compaction and now takes one hash of both members per step, which every member can tell, also an etcd.

use bytes::Bytes;
use detcd_core::ids::MemberId;
use detcd_core::ids::Revision;
use detcd_io::store::backend::Backend;
use detcd_io::store::history::ChunkSize;
use detcd_io::turn;

use super::hashes;
use crate::context::ServerContext;

/// Rows that are read in one step.
const STEP: ChunkSize = ChunkSize { rows: 1_000, bytes: 1 << 20 };

/// Where the difference begins.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Place {
    /// At this revision, which changed keys from this one to that one.
    Revision(i64, [Bytes; 2]),
    /// Here or before: a compaction has taken what would tell.
    UpTo(i64),
}

/// Where this member and `other` begin to differ. `None`: they do not any more, or cannot be compared.
pub(super) async fn find<B: Backend>(member: &ServerContext<B>, other: MemberId) -> Option<Place> {
    let floor = member.store().compacted().max(1);
    let (mut same, mut differs) = (floor, member.store().current());
    if !differ_at(member, other, differs).await? {
        return None;
    }
    while same + 1 < differs {
        let middle = same + (differs - same) / 2;
        match differ_at(member, other, middle).await? {
            true => differs = middle,
            false => same = middle,
        }
    }
    // Nobody has looked at the floor yet. Without a compaction it is the empty store.
    if same == floor && 1 < floor {
        match differ_at(member, other, floor).await {
            Some(false) => {}
            Some(true) => return Some(Place::UpTo(floor)),
            None => return Some(Place::UpTo(differs)),
        }
    }
    keys_at(member, differs).await.map(|keys| Place::Revision(differs, keys))
}

/// Whether two members hold something else at a revision. `None`: that cannot be compared.
async fn differ_at<B: Backend>(member: &ServerContext<B>, other: MemberId, revision: i64) -> Option<bool> {
    let urls = member.store().membership().get(other)?.peer_urls.clone();
    let asking = member.forward().hash_keys(urls, member.identity().cluster, revision);
    let (own, told) = tokio::join!(hashes::own(member, revision), asking);
    let (own, told) = (own?, told.ok()?);
    (own.compacted == told.compacted).then_some(own.hash != told.hash)
}

/// The first and the last key that a revision changed here.
async fn keys_at<B: Backend>(member: &ServerContext<B>, revision: i64) -> Option<[Bytes; 2]> {
    let (mut next, mut keys) = (Some(Revision::new(revision, 0)), None::<[Bytes; 2]>);
    while let Some(first) = next {
        let read = member.store().changes(first, Revision::end_of(revision), STEP);
        let read = read.map_err(|fault| member.fail(fault)).ok()?;
        for key in read.rows.into_iter().map(|(_, change)| change.kv.key) {
            let [low, high] = keys.unwrap_or_else(|| [key.clone(), key.clone()]);
            keys = Some([low.min(key.clone()), high.max(key)]);
        }
        next = read.next;
        turn::end().await;
    }
    keys.filter(|_| member.store().compacted() <= revision)
}
