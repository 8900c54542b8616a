//! Computes the local KV hash and fetches those of peers.

use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::reply::Rejected;
use detcd_io::fault::Fault;
use detcd_io::limits;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use detcd_io::store::hash::{HashKeys, Hashed, KeysHash};
use detcd_io::turn;

use super::verdict::Seen;
use crate::cluster::forward::{ForwardError, HashTold};
use crate::context::ServerContext;

/// The reason a hash could not be computed.
#[derive(Debug)]
pub enum NotHashed {
    /// The revision is compacted or in the future.
    Rejected(Rejected),
    /// A fatal local error.
    Fault(Fault),
}

/// Computes the KV hash at a revision (zero for the current one), yielding between batches.
///
/// # Errors
/// See [`NotHashed`].
pub async fn hash_keys<B: Backend>(store: &Store<B>, asked: i64) -> Result<KeysHash, NotHashed> {
    hash(|| HashKeys::new(store, asked).map_err(NotHashed::Rejected)).await
}

async fn hash<B: Backend>(begin: impl Fn() -> Result<HashKeys<B>, NotHashed>) -> Result<KeysHash, NotHashed> {
    let mut hashing = begin()?;
    loop {
        match hashing.advance(limits::READ_KEYS_PER_TURN).map_err(NotHashed::Fault)? {
            Hashed::Done(hashed) => return Ok(hashed),
            Hashed::More => turn::end().await,
            Hashed::Overtaken => hashing = begin()?,
        }
    }
}

/// The local hash at a revision, taken from a compaction at that revision if there was one. Returns `None` if the
/// revision is compacted, or after a fatal local error, which stops the member.
pub(super) async fn own<B: Backend>(member: &ServerContext<B>, revision: i64) -> Option<KeysHash> {
    if let Some(taken) = member.store().compaction_hash(revision) {
        return Some(taken);
    }
    known(member, hash_keys(member.store(), revision).await)
}

/// The hash that a compaction at the revision of `of` would record. It differs from `of` in a store without live keys,
/// and peers may report it.
pub(super) async fn as_compaction<B: Backend>(member: &ServerContext<B>, of: &KeysHash) -> Option<KeysHash> {
    let begin = || HashKeys::of_compaction(member.store(), of.revision, of.compacted).map_err(NotHashed::Fault);
    known(member, hash(begin).await)
}

fn known<B: Backend>(member: &ServerContext<B>, hashed: Result<KeysHash, NotHashed>) -> Option<KeysHash> {
    match hashed {
        Ok(hash) => Some(hash),
        Err(NotHashed::Rejected(_)) => None,
        Err(NotHashed::Fault(fault)) => {
            drop(member.fail(fault));
            None
        }
    }
}

/// Fetches every peer's hash at a revision. A peer that does not respond in time is logged and omitted.
pub(super) async fn others<B: Backend>(
    member: &ServerContext<B>,
    revision: i64,
    patience: Duration,
) -> Vec<(MemberId, HashTold)> {
    let mut asked = Vec::new();
    let own = member.identity().member;
    for other in member.store().membership().iter().filter(|other| other.id != own) {
        let asking = member.forward().hash_keys(other.peer_urls.clone(), member.identity().cluster, revision);
        // One task per peer, so that the requests run concurrently.
        asked.push((other.id, tokio::spawn(tokio::time::timeout(patience, asking))));
    }
    let mut told = Vec::new();
    for (id, answer) in asked {
        let cause = match answer.await.expect("a panic ends the process") {
            Ok(Ok(hash)) => {
                told.push((id, hash));
                continue;
            }
            Ok(Err(ForwardError::NotHashed(cause))) => cause,
            Ok(Err(ForwardError::Again | ForwardError::NotPromoted(_))) | Err(_) => "it does not answer",
        };
        tracing::warn!(member = %id, revision, cause, "a member's data cannot be compared");
    }
    told
}

/// Converts the local hash into an input for the verdict.
pub(super) const fn seen_here(member: MemberId, hash: &KeysHash) -> Seen {
    Seen { member, hash: hash.hash, compacted: hash.compacted, is_ahead: false }
}

/// Converts a peer's hash into an input for the verdict.
pub(super) const fn seen_there(member: MemberId, told: &HashTold, is_ahead: bool) -> Seen {
    Seen { member, hash: told.hash, compacted: told.compacted, is_ahead }
}
