//! Computes the local KV hash and fetches those of peers.

use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::integrity::Observation;
use detcd_core::reply::Rejected;
use detcd_io::coop;
use detcd_io::fault::Fault;
use detcd_io::limits;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use detcd_io::store::hash::{HashKeys, HashProgress, KeysHash};

use crate::context::ServerContext;
use crate::peers::forward::{ForwardError, PeerHash};
use crate::task;

/// The reason a hash could not be computed.
#[derive(Debug)]
pub enum HashError {
    /// The revision is compacted or in the future.
    Rejected(Rejected),
    /// A fatal local error.
    Fault(Fault),
}

/// Computes the KV hash at a revision (zero for the current one), yielding between batches.
///
/// # Errors
/// See [`HashError`].
pub async fn hash_keys<B: Backend>(store: &Store<B>, revision: i64) -> Result<KeysHash, HashError> {
    run_hasher(|| HashKeys::new(store, revision).map_err(HashError::Rejected)).await
}

async fn run_hasher<B: Backend>(
    new_hasher: impl Fn() -> Result<HashKeys<B>, HashError>,
) -> Result<KeysHash, HashError> {
    let mut hasher = new_hasher()?;
    loop {
        match hasher.advance(limits::READ_KEYS_PER_STEP).map_err(HashError::Fault)? {
            HashProgress::Done(hash) => return Ok(hash),
            HashProgress::More => coop::yield_now().await,
            HashProgress::Compacted => hasher = new_hasher()?,
        }
    }
}

/// The local hash at a revision, taken from a compaction at that revision if there was one. Returns `None` if the
/// revision is compacted, or after a fatal local error, which stops the member.
pub(super) async fn local_hash<B: Backend>(member: &ServerContext<B>, revision: i64) -> Option<KeysHash> {
    if let Some(hash) = member.store().compaction_hash(revision) {
        return Some(hash);
    }
    hash_or_fail(member, hash_keys(member.store(), revision).await)
}

/// The hash that a compaction at the revision of `kv_hash` would record. It differs from `kv_hash` in a store without
/// live keys, and peers may report it.
pub(super) async fn compaction_style_hash<B: Backend>(
    member: &ServerContext<B>,
    kv_hash: &KeysHash,
) -> Option<KeysHash> {
    let new_hasher =
        || HashKeys::of_compaction(member.store(), kv_hash.revision, kv_hash.compacted).map_err(HashError::Fault);
    hash_or_fail(member, run_hasher(new_hasher).await)
}

fn hash_or_fail<B: Backend>(member: &ServerContext<B>, result: Result<KeysHash, HashError>) -> Option<KeysHash> {
    match result {
        Ok(hash) => Some(hash),
        Err(HashError::Rejected(_)) => None,
        Err(HashError::Fault(fault)) => {
            drop(member.fail(fault));
            None
        }
    }
}

/// Fetches every peer's hash at a revision. A peer that does not respond in time is logged and omitted.
pub(super) async fn peer_hashes<B: Backend>(
    member: &ServerContext<B>,
    revision: i64,
    timeout: Duration,
) -> Vec<(MemberId, PeerHash)> {
    let mut tasks = Vec::new();
    let local_id = member.identity().member;
    for peer in member.store().membership().iter().filter(|peer| peer.id != local_id) {
        let request = member.forward().hash_keys(peer.peer_urls.clone(), member.identity().cluster, revision);
        // One task per peer, so that the requests run concurrently.
        tasks.push((peer.id, task::spawn(tokio::time::timeout(timeout, request))));
    }
    let mut hashes = Vec::new();
    for (id, task) in tasks {
        let cause = match task::join(task).await {
            Ok(Ok(hash)) => {
                hashes.push((id, hash));
                continue;
            }
            Ok(Err(ForwardError::HashUnavailable(cause))) => cause,
            Ok(Err(ForwardError::Retry | ForwardError::NotPromoted(_))) | Err(_) => "no response",
        };
        tracing::warn!(member = %id, revision, cause, "failed to fetch peer's KV hash");
    }
    hashes
}

/// Converts the local hash into an input for the verdict.
pub(super) const fn local_observation(member: MemberId, hash: &KeysHash) -> Observation {
    Observation { member, hash: hash.hash, compact_revision: hash.compacted, is_ahead: false }
}

/// Converts a peer's hash into an input for the verdict.
pub(super) const fn peer_observation(member: MemberId, peer_hash: &PeerHash, is_ahead: bool) -> Observation {
    Observation { member, hash: peer_hash.hash, compact_revision: peer_hash.compact_revision, is_ahead }
}
