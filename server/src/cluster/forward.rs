//! What a member asks of another member's services beside Raft: the leader's lessor, its view of learners, and everybody's version and data.
//!
//! The binary asks over HTTP (`docs/protocol/http.md`), the simulator in its own way; a member that is alone asks nobody.

use std::future::Future;
use std::pin::Pin;

use detcd_core::ids::LeaseId;
use detcd_core::membership;

use crate::cluster::promotions::NotPromotable;
use crate::lease::LeaseSeen;

/// An answer on its way.
pub type Asking<T> = Pin<Box<dyn Future<Output = Result<T, ForwardError>> + Send>>;

/// Why there is no answer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ForwardError {
    /// The member was not reached, or is not the one to ask: another attempt may find the right one.
    Again,
    /// The leader does not promote the learner.
    NotPromoted(NotPromotable),
    /// The member has no hash for what was asked, for this reason.
    NotHashed(&'static str),
}

/// What a member tells of its keys.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct HashTold {
    /// Their hash at the revision that was asked for.
    pub hash: u32,
    /// The last compaction that it takes into account; -1 if there was none.
    pub compacted: i64,
    /// The newest revision that the member has.
    pub current: i64,
}

/// The versions that a member tells of itself.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Versions {
    /// Its own.
    pub server: membership::Version,
}

/// The way to other members' services. `urls` are those of the member's peers' port, each to be tried in turn.
pub trait MemberClient: Send + Sync + 'static {
    /// Renews a lease at its leader; answers the seconds it has, or `None` if there is no such lease.
    fn renew_lease(&self, urls: Vec<String>, id: LeaseId) -> Asking<Option<i64>>;

    /// Looks at a lease at its leader; `None` if there is no such lease.
    fn look_at_lease(&self, urls: Vec<String>, id: LeaseId, wants_keys: bool) -> Asking<Option<LeaseSeen>>;

    /// Asks whether a member, as a leader, takes what a checkpoint stored of a lease away before it renews it. An etcd does so only with a gate that is off by default.
    fn clears_checkpoints(&self, urls: Vec<String>) -> Asking<bool>;

    /// Promotes a learner for whoever has this token; answers the members after it.
    fn promote(&self, urls: Vec<String>, id: u64, token: Option<String>) -> Asking<Vec<membership::Member>>;

    /// Asks for a member's version.
    fn versions(&self, urls: Vec<String>) -> Asking<Versions>;

    /// Asks a member of this cluster for the hash of its keys at a revision.
    fn hash_keys(&self, urls: Vec<String>, cluster: u64, revision: i64) -> Asking<HashTold>;
}

/// Nobody to ask.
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
