//! Provides this member's store and Raft state to a peer that is repairing itself. See [`detcd_io::repair`].

use bytes::Bytes;
use detcd_core::raft::LogPosition;
use detcd_io::codec::entry::Field;
use detcd_io::copier::StoreCopy;
use detcd_io::repair::{FetchError, FetchRequest, MemberIds, PeerState, StateRequest};
use detcd_io::store::backend::Backend;
use detcd_io::store::buckets::{Bucket, RevisionKey};
use detcd_io::wal::Metadata;
use detcd_proto::etcdserverpb as pb;

use crate::context::ServerContext;
use crate::proposals::Proposer;
use crate::request::caller::Caller;

/// The registered peer URLs of the requester.
///
/// # Errors
/// It is not a member of this cluster.
pub fn requester_urls<B: Backend>(member: &ServerContext<B>, requester: Metadata) -> Result<Vec<String>, FetchError> {
    let membership = member.store().membership();
    let id = requester.member;
    if requester.cluster != member.identity().cluster {
        return Err(unavailable("cluster ID mismatch"));
    }
    if membership.is_removed(id) {
        return Err(FetchError::Removed(Some(MemberIds::of(&membership))));
    }
    let requester = membership.get(id).ok_or_else(|| unavailable("it does not know this member yet"))?;
    Ok(requester.peer_urls.clone())
}

/// # Errors
/// The barrier was not committed in time.
pub async fn state<B: Backend>(member: &ServerContext<B>, request: StateRequest) -> Result<PeerState, FetchError> {
    if request == StateRequest::AfterBarrier {
        // Listing the alarms goes through the Raft log, changes nothing, and works with any leader and any alarm.
        let result = Proposer::new(member).propose(&Caller::MEMBER, Field::Alarm, &pb::AlarmRequest::default()).await;
        result.map_err(|status| unavailable(&format!("it cannot commit an entry: {}", status.message())))?;
    }
    let applied = member.store().applied().index.0;
    let revision = Some(member.store().current());
    let membership = member.store().membership();
    let voters = membership.iter().filter(|peer| !peer.is_learner).map(|peer| (peer.id.0, peer.peer_urls.clone()));
    let term = member.driver().state().term().0;
    let member_ids = Some(MemberIds::of(&membership));
    Ok(PeerState { id: member.identity().member.0, term, applied, revision, voters: voters.collect(), member_ids })
}

/// A verified row of table `key`, whatever the state of the other rows. `None` if it is compacted or not yet committed.
///
/// # Errors
/// This member has not applied the row yet, or its copy is corrupt too.
pub fn row<B: Backend>(member: &ServerContext<B>, key: &[u8]) -> Result<Option<Bytes>, FetchError> {
    if RevisionKey::parse(key).is_none_or(|(revision, _)| member.store().current() < revision.main) {
        return Err(unavailable("it has not applied this revision"));
    }
    member.store().backend().get(Bucket::Key, key).map_err(|fault| unavailable(member.fail(fault).message()))
}

/// Starts a row stream that verifies the store as it is read.
///
/// # Errors
/// This member cannot show that its store is good, or the store is too old for the requester.
pub async fn open<B: Backend>(member: &ServerContext<B>, request: FetchRequest) -> Result<StoreCopy, FetchError> {
    if member.driver().state().store_health().is_corrupt() {
        return Err(unavailable("its store is corrupt too"));
    }
    if member.store().backend().needs_migration() {
        return Err(unavailable("its store has no checksums yet"));
    }
    if member.store().applied().index < request.applied_min {
        // The quorum may depend on the requester, and then no leader can report the commit. The requester retries.
        if let Some(term) = request.applied_term {
            member.driver().learn_commit(LogPosition::new(request.applied_min, term));
        }
        return Err(unavailable("its store is too far behind"));
    }
    match tokio::time::timeout(member.limits().timeout, member.driver().flush()).await {
        Ok(Ok(())) => {}
        Ok(Err(_)) | Err(_) => return Err(unavailable("it cannot commit its store")),
    }
    let copy = member.maintenance().copier.stream_rows().await.map_err(|error| unavailable(&error.to_string()))?;
    tracing::info!(to = %request.requester.member, bytes = copy.size_bytes(), "sending the store for a repair");
    Ok(copy)
}

fn unavailable(cause: &str) -> FetchError {
    FetchError::Unavailable(cause.to_owned())
}
