//! Requests to peers outside Raft: lease operations and learner promotion on the leader, versions and KV hashes.
//!
//! The binary sends them over HTTP (`docs/reference/http.md`), and the simulator has its own implementation. A
//! single-member cluster sends none.

use std::future::Future;
use std::pin::Pin;

use bytes::Bytes;
use detcd_core::backup::status::PeerReport;
use detcd_core::health;
use detcd_core::ids::{Index, LeaseId};
use detcd_core::membership;
use detcd_io::store::metadata_digest::MetadataDigest;
use detcd_io::wal::Metadata;

use crate::peers::promotions::NotPromotable;
use crate::peers::renewals::{Lane, Ttls};

/// The pending response to a peer request.
pub type ForwardFuture<T> = Pin<Box<dyn Future<Output = Result<T, ForwardError>> + Send>>;

/// The reason a peer request failed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ForwardError {
    /// The peer was unreachable or is not the leader. A retry may reach the right member.
    Retry,
    /// The leader refused to promote the learner.
    NotPromoted(NotPromotable),
    /// The peer could not compute the requested hash, for the given reason.
    HashUnavailable(&'static str),
}

/// A peer's response to a KV hash request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PeerHash {
    /// The KV hash at the requested revision.
    pub hash: u32,
    /// The compaction revision that the hash is based on; -1 if there was no compaction.
    pub compact_revision: i64,
    /// The peer's current revision.
    pub revision: i64,
}

/// A peer's response to a request for a digest of some revisions.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PeerDigest {
    Digest(u64),
    /// The peer is etcd, or an earlier detcd.
    Unsupported,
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
    fn renew_lease(&self, urls: Vec<String>, id: LeaseId) -> ForwardFuture<Option<i64>>;

    /// Makes one attempt to renew a batch on the leader. Returns `None` if the leader is etcd or an earlier detcd.
    fn renew_leases(&self, urls: Vec<String>, ids: Vec<LeaseId>, lane: Lane) -> ForwardFuture<Option<Ttls>>;

    /// Gets a lease's remaining TTL from the leader. Returns `None` if the lease does not exist.
    fn lease_time_to_live(&self, urls: Vec<String>, id: LeaseId, wants_keys: bool) -> ForwardFuture<Option<LeaseInfo>>;

    /// Whether a peer, as leader, clears a lease's checkpointed TTL before renewing it. etcd does so only with a
    /// feature gate that is off by default.
    fn clears_checkpoints(&self, urls: Vec<String>) -> ForwardFuture<bool>;

    /// Whether a peer has announced or is running a defragmentation. False for etcd and earlier detcd.
    fn is_defragmenting(&self, urls: Vec<String>) -> ForwardFuture<bool>;

    /// A peer's `--max-learners`. `None` from etcd and earlier detcd.
    fn learner_limit(&self, urls: Vec<String>) -> ForwardFuture<Option<usize>>;

    /// Polls a peer for the health monitor. The request has `padding` extra bytes.
    fn health(&self, urls: Vec<String>, padding: usize) -> ForwardFuture<health::Response>;

    /// A peer's backup status and clock. `None` from etcd.
    fn backup_status(&self, urls: Vec<String>) -> ForwardFuture<Option<PeerReport>>;

    /// Promotes a learner on behalf of the client with this token. Returns the resulting member list.
    fn promote(&self, urls: Vec<String>, id: u64, token: Option<String>) -> ForwardFuture<Vec<membership::Member>>;

    /// Gets a row of table `key`. `None` if the peer lacks it, or can send only whole stores.
    fn row(&self, urls: Vec<String>, requester: Metadata, key: Bytes) -> ForwardFuture<Option<Bytes>>;

    /// A peer's digest at `index`. `None` if it has not applied that entry yet, and an error if it will never have one.
    fn metadata_digest(&self, urls: Vec<String>, cluster: u64, index: Index) -> ForwardFuture<Option<MetadataDigest>>;

    /// Gets a peer's version.
    fn versions(&self, urls: Vec<String>) -> ForwardFuture<Versions>;

    /// Gets the KV hash at `revision` from a member of this cluster.
    fn hash_keys(&self, urls: Vec<String>, cluster: u64, revision: i64) -> ForwardFuture<PeerHash>;

    /// Gets the digest of the revisions after `after`, up to `last`, from a member of this cluster.
    fn history_digest(&self, urls: Vec<String>, cluster: u64, after: i64, last: i64) -> ForwardFuture<PeerDigest>;
}

/// A client without peers: every request fails.
#[derive(Clone, Copy, Debug)]
pub struct NoMembers;

fn unreachable_peer<T: Send + 'static>() -> ForwardFuture<T> {
    Box::pin(std::future::ready(Err(ForwardError::Retry)))
}

impl MemberClient for NoMembers {
    fn renew_lease(&self, _: Vec<String>, _: LeaseId) -> ForwardFuture<Option<i64>> {
        unreachable_peer()
    }

    fn renew_leases(&self, _: Vec<String>, _: Vec<LeaseId>, _: Lane) -> ForwardFuture<Option<Ttls>> {
        unreachable_peer()
    }

    fn lease_time_to_live(&self, _: Vec<String>, _: LeaseId, _: bool) -> ForwardFuture<Option<LeaseInfo>> {
        unreachable_peer()
    }

    fn clears_checkpoints(&self, _: Vec<String>) -> ForwardFuture<bool> {
        unreachable_peer()
    }

    fn learner_limit(&self, _: Vec<String>) -> ForwardFuture<Option<usize>> {
        unreachable_peer()
    }

    fn is_defragmenting(&self, _: Vec<String>) -> ForwardFuture<bool> {
        unreachable_peer()
    }

    fn health(&self, _: Vec<String>, _: usize) -> ForwardFuture<health::Response> {
        unreachable_peer()
    }

    fn backup_status(&self, _: Vec<String>) -> ForwardFuture<Option<PeerReport>> {
        unreachable_peer()
    }

    fn promote(&self, _: Vec<String>, _: u64, _: Option<String>) -> ForwardFuture<Vec<membership::Member>> {
        unreachable_peer()
    }

    fn row(&self, _: Vec<String>, _: Metadata, _: Bytes) -> ForwardFuture<Option<Bytes>> {
        unreachable_peer()
    }

    fn metadata_digest(&self, _: Vec<String>, _: u64, _: Index) -> ForwardFuture<Option<MetadataDigest>> {
        unreachable_peer()
    }

    fn versions(&self, _: Vec<String>) -> ForwardFuture<Versions> {
        unreachable_peer()
    }

    fn hash_keys(&self, _: Vec<String>, _: u64, _: i64) -> ForwardFuture<PeerHash> {
        unreachable_peer()
    }

    fn history_digest(&self, _: Vec<String>, _: u64, _: i64, _: i64) -> ForwardFuture<PeerDigest> {
        unreachable_peer()
    }
}

/// The leader's view of a lease.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LeaseInfo {
    /// Remaining TTL in whole seconds. Zero if the lease has expired but is not revoked yet.
    pub remaining_ttl: i64,
    /// Granted TTL in seconds.
    pub ttl: i64,
    /// The attached keys in key order, if requested.
    pub keys: Vec<Bytes>,
}
