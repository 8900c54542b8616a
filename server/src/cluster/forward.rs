//! Requests to peers outside Raft: lease operations and learner promotion on the leader, versions and KV hashes.
//!
//! The binary sends them over HTTP (`docs/protocol/http.md`), and the simulator has its own implementation. A
//! single-member cluster sends none.

use std::future::Future;
use std::pin::Pin;

use detcd_core::ids::LeaseId;
use detcd_core::membership;

use crate::cluster::promotions::NotPromotable;
use crate::lease::LeaseSeen;

/// The pending response to a peer request.
pub type Asking<T> = Pin<Box<dyn Future<Output = Result<T, ForwardError>> + Send>>;

/// The reason a peer request failed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ForwardError {
    /// The peer was unreachable or is not the leader. A retry may reach the right member.
    Again,
    /// The leader refused to promote the learner.
    NotPromoted(NotPromotable),
    /// The peer could not compute the requested hash, for the given reason.
    NotHashed(&'static str),
}

/// A peer's response to a KV hash request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct HashTold {
    /// The KV hash at the requested revision.
    pub hash: u32,
    /// The compaction revision that the hash is based on; -1 if there was no compaction.
    pub compacted: i64,
    /// The peer's current revision.
    pub current: i64,
}

/// The versions that a peer reports.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Versions {
    /// The peer's server version.
    pub server: membership::Version,
}

/// A client for the peer API of other members. `urls` are the target's peer URLs, which are tried in order.
pub trait MemberClient: Send + Sync + 'static {
    /// Renews a lease on the leader. Returns its TTL in seconds, or `None` if the lease does not exist.
    fn renew_lease(&self, urls: Vec<String>, id: LeaseId) -> Asking<Option<i64>>;

    /// Gets a lease's remaining TTL from the leader. Returns `None` if the lease does not exist.
    fn look_at_lease(&self, urls: Vec<String>, id: LeaseId, wants_keys: bool) -> Asking<Option<LeaseSeen>>;

    /// Whether a peer, as leader, clears a lease's checkpointed TTL before renewing it. etcd does so only with a
    /// feature gate that is off by default.
    fn clears_checkpoints(&self, urls: Vec<String>) -> Asking<bool>;

    /// Promotes a learner on behalf of the client with this token. Returns the resulting member list.
    fn promote(&self, urls: Vec<String>, id: u64, token: Option<String>) -> Asking<Vec<membership::Member>>;

    /// Gets a peer's version.
    fn versions(&self, urls: Vec<String>) -> Asking<Versions>;

    /// Gets the KV hash at `revision` from a member of this cluster.
    fn hash_keys(&self, urls: Vec<String>, cluster: u64, revision: i64) -> Asking<HashTold>;
}

/// A client without peers: every request fails.
#[derive(Clone, Copy, Debug)]
pub struct NoMembers;

fn unheard<T: Send + 'static>() -> Asking<T> {
    Box::pin(std::future::ready(Err(ForwardError::Again)))
}

impl MemberClient for NoMembers {
    fn renew_lease(&self, _: Vec<String>, _: LeaseId) -> Asking<Option<i64>> {
        unheard()
    }

    fn look_at_lease(&self, _: Vec<String>, _: LeaseId, _: bool) -> Asking<Option<LeaseSeen>> {
        unheard()
    }

    fn clears_checkpoints(&self, _: Vec<String>) -> Asking<bool> {
        unheard()
    }

    fn promote(&self, _: Vec<String>, _: u64, _: Option<String>) -> Asking<Vec<membership::Member>> {
        unheard()
    }

    fn versions(&self, _: Vec<String>) -> Asking<Versions> {
        unheard()
    }

    fn hash_keys(&self, _: Vec<String>, _: u64, _: i64) -> Asking<HashTold> {
        unheard()
    }
}
