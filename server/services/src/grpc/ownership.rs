//! Ownership of a name, shared by the Lock and Election services.
//!
//! The creator of the oldest key under `name/` owns the name. Other contenders wait until every older key is deleted. A
//! key ends with the ID of its lease. All operations take the normal client request paths with the caller's identity.
//! No state is kept here, so any member can determine the owner from its store.
//!
//! Invariants:
//! - A caller is reported as the owner only if no older key remains and its own key still existed after that check.
//! - A call that ends in any other way deletes its key.
//! - An owner proves that it still owns the name by comparing its key's create revision in the transaction that depends
//!   on it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_common::status::{self, Refused};
use detcd_core::mvcc::KeyValue;
use detcd_core::watch::{Create, Filter, WatchOptions};
use detcd_io::codec::request;
use detcd_io::handle::ProposeError;
use detcd_io::limits;
use detcd_io::mutants::mutated;
use detcd_io::store::backend::Backend;
use detcd_proto::{etcdserverpb as pb, mvccpb};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use tokio::sync::{Semaphore, oneshot};
use tonic::{Code, Response, Status};

use super::kv::KvService;
use super::lease::LeaseService;
use crate::auth::Authorizer;
use crate::context::ServerContext;
use crate::reply::Ranges;
use crate::request::caller::Caller;
use crate::task;
use crate::watch::local::watch;

/// TTL in seconds of the lease granted to a caller that supplies none, as in etcd.
const DEFAULT_TTL_SECONDS: i64 = 60;
/// Delay between attempts to delete an abandoned key.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Acquires and releases names on behalf of callers.
pub(super) struct Owners<B> {
    pub(super) member: ServerContext<B>,
    /// Limits the number of concurrent acquire calls.
    permits: Arc<Semaphore>,
}

/// A request to lock a name or to campaign for it.
pub(super) struct AcquireRequest {
    pub(super) name: Bytes,
    /// The lease to attach the key to. Zero grants a new lease.
    pub(super) lease: i64,
    /// The key's value. With `None`, a new key is empty and an existing key keeps its value.
    pub(super) value: Option<Bytes>,
}

/// One contender's key under a name.
#[derive(Clone, Debug)]
pub(super) struct ContenderKey {
    pub(super) key: Bytes,
    pub(super) lease: i64,
    pub(super) create_revision: i64,
}

/// The result of a successful acquisition.
#[derive(Debug)]
pub(super) struct Ownership {
    pub(super) contender: ContenderKey,
    pub(super) enqueue_header: Option<pb::ResponseHeader>,
    pub(super) acquire_header: Option<pb::ResponseHeader>,
}

/// `None` means that the key was deleted while its caller waited.
type AcquireResult = Result<Option<Ownership>, Status>;

/// A contender's state right after its key was created or found.
struct Enqueued {
    contender: ContenderKey,
    header: Option<pb::ResponseHeader>,
    /// The key existed before this call.
    already_existed: bool,
    is_oldest: bool,
    /// The existing key's value differs from the requested one.
    is_outdated: bool,
}

impl<B> Clone for Owners<B> {
    fn clone(&self) -> Self {
        Self { member: self.member.clone(), permits: Arc::clone(&self.permits) }
    }
}

impl<B: Backend> Owners<B> {
    pub(super) fn new(member: ServerContext<B>) -> Self {
        Self { member, permits: Arc::new(Semaphore::new(limits::OWNERSHIP_CALLS_MAX)) }
    }

    /// Waits until the caller owns the name.
    pub(super) async fn acquire(&self, caller: Caller, request: AcquireRequest) -> AcquireResult {
        let permit = Arc::clone(&self.permits).try_acquire_owned();
        let too_many = || status::status(status::propose_error(ProposeError::TooManyRequests));
        let permit = permit.map_err(|_| too_many())?;
        let (sender, receiver) = oneshot::channel();
        let owners = self.clone();
        // A separate task, so that the key is still deleted if the client disconnects.
        task::spawn(async move {
            owners.contend(&caller, request, sender).await;
            drop(permit);
        });
        receiver.await.unwrap_or_else(|_| Err(Refused::Stopped.into()))
    }

    async fn contend(&self, caller: &Caller, request: AcquireRequest, mut sender: oneshot::Sender<AcquireResult>) {
        let enqueued = match self.enqueue(caller, &request).await {
            Ok(enqueued) => enqueued,
            Err(status) => return drop(sender.send(Err(status))),
        };
        let caller = &Authorizer::new(&self.member).resolve_user(caller).await;
        let contender = enqueued.contender.clone();
        // If the caller already owned the name, the earlier call is responsible for the key.
        let was_owned = enqueued.already_existed && enqueued.is_oldest;
        let result = tokio::select! {
            biased;
            () = sender.closed() => Ok(None),
            () = self.member.driver().shutting_down() => Err(Refused::Stopped.into()),
            result = self.wait_for_ownership(caller, request, enqueued) => result,
        };
        let has_failed = result.is_err();
        if has_failed {
            // Delete the key before responding, because the client may retry with the same lease.
            self.delete_abandoned(caller, &contender).await;
        }
        if sender.send(result).is_err() && !has_failed && !was_owned {
            self.delete_abandoned(caller, &contender).await;
        }
    }

    /// Creates the caller's key, or finds the existing one.
    async fn enqueue(&self, caller: &Caller, request: &AcquireRequest) -> Result<Enqueued, Status> {
        let lease = self.lease_or_grant(caller, request.lease).await?;
        let key = contender_key(&request.name, lease);
        let value = request.value.clone().unwrap_or_default();
        let put = pb::PutRequest { key: key.clone(), value, lease, ..pb::PutRequest::default() };
        let own_range = pb::RangeRequest { key: key.clone(), ..pb::RangeRequest::default() };
        let oldest = oldest_key_request(&request.name);
        let txn = pb::TxnRequest {
            compare: vec![compare_create_revision(key.clone(), 0)],
            success: ops([Op::RequestPut(put), Op::RequestRange(oldest.clone())]),
            failure: ops([Op::RequestRange(own_range), Op::RequestRange(oldest)]),
        };
        let response = self.txn(caller, txn).await?;
        let existing = first_kv(&response, 0);
        let create_revision = match existing {
            Some(kv) => kv.create_revision,
            None => response.header.as_ref().map_or(0, |header| header.revision),
        };
        Ok(Enqueued {
            contender: ContenderKey { key, lease, create_revision },
            already_existed: existing.is_some(),
            is_oldest: first_kv(&response, 1).is_none_or(|kv| kv.create_revision == create_revision),
            is_outdated: existing.zip(request.value.as_ref()).is_some_and(|(kv, value)| kv.value != *value),
            header: response.header,
        })
    }

    async fn wait_for_ownership(&self, caller: &Caller, request: AcquireRequest, enqueued: Enqueued) -> AcquireResult {
        let Enqueued { contender, header: enqueue_header, is_oldest, is_outdated, .. } = enqueued;
        if let Some(value) = request.value.filter(|_| is_outdated)
            && self.proclaim(caller, contender.clone(), value).await?.is_none()
        {
            return Ok(None);
        }
        if is_oldest {
            return Ok(Some(Ownership { contender, acquire_header: enqueue_header, enqueue_header }));
        }
        loop {
            let sort_order = SortOrder::Descend.into();
            let max_create_revision = contender.create_revision - 1;
            let older = pb::RangeRequest { sort_order, max_create_revision, ..oldest_key_request(&request.name) };
            let (older, revision) = self.first_key(caller, older).await?;
            let Some(older) = older else { break };
            self.wait_for_delete(caller, older.key, revision).await?;
            if mutated!(TurnAfterOne) {
                break;
            }
        }
        let own_range = pb::RangeRequest { key: contender.key.clone(), ..pb::RangeRequest::default() };
        let (current, revision) = self.first_key(caller, own_range).await?;
        let still_exists = current.is_some_and(|kv| kv.created == contender.create_revision);
        Ok(still_exists.then(|| Ownership {
            contender,
            enqueue_header,
            acquire_header: Some(self.member.header(revision)),
        }))
    }

    /// Waits until a key that existed at `revision` is deleted, or until the watch can no longer tell whether it was.
    async fn wait_for_delete(&self, caller: &Caller, key: Bytes, revision: i64) -> Result<(), Status> {
        let filter = Filter { no_put: true, no_delete: false };
        let create = watch_request(key, Bytes::new(), revision + 1, filter);
        watch(&self.member, caller, create, false).await?.next().await.map(drop)
    }

    /// Deletes an abandoned key. If that does not succeed within the request timeout, the key expires with its lease.
    async fn delete_abandoned(&self, caller: &Caller, contender: &ContenderKey) {
        let delete = async {
            while let Err(status) = self.resign(caller, contender.key.clone(), contender.create_revision).await {
                let is_transient = matches!(status.code(), Code::Unavailable | Code::Unknown | Code::DeadlineExceeded);
                if !is_transient || self.member.driver().is_closed() {
                    return;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        // There is no client left to report a failure to.
        let _ = tokio::time::timeout(self.member.limits().timeout, delete).await;
    }

    /// Returns `id`, or grants a new lease if it is zero.
    pub(super) async fn lease_or_grant(&self, caller: &Caller, id: i64) -> Result<i64, Status> {
        if id != 0 {
            return Ok(id);
        }
        let request = pb::LeaseGrantRequest { id: 0, ttl: DEFAULT_TTL_SECONDS };
        Ok(LeaseService::new(self.member.clone()).grant(caller, request).await?.id)
    }

    /// Updates the key's value. Returns `None` if the key was deleted or recreated.
    pub(super) async fn proclaim(
        &self,
        caller: &Caller,
        contender: ContenderKey,
        value: Bytes,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        let ContenderKey { key, lease, create_revision } = contender;
        let put = pb::PutRequest { key: key.clone(), value, lease, ..pb::PutRequest::default() };
        let request = pb::TxnRequest {
            compare: vec![compare_create_revision(key, create_revision)],
            success: ops([Op::RequestPut(put)]),
            failure: Vec::new(),
        };
        let response = self.txn(caller, request).await?;
        Ok(response.header.filter(|_| response.succeeded))
    }

    /// Deletes the key if its create revision still matches.
    pub(super) async fn resign(
        &self,
        caller: &Caller,
        key: Bytes,
        create_revision: i64,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        let delete = pb::DeleteRangeRequest { key: key.clone(), ..pb::DeleteRangeRequest::default() };
        let request = pb::TxnRequest {
            compare: vec![compare_create_revision(key, create_revision)],
            success: ops([Op::RequestDeleteRange(delete)]),
            failure: Vec::new(),
        };
        Ok(self.txn(caller, request).await?.header)
    }

    /// Returns the first key of a range and the revision of the read.
    pub(super) async fn first_key(
        &self,
        caller: &Caller,
        request: pb::RangeRequest,
    ) -> Result<(Option<KeyValue>, i64), Status> {
        let (reply, _) = Ranges::new(&self.member).range(caller, &request::range(request), None).await?;
        Ok((reply.kvs.into_iter().next(), reply.revision))
    }

    async fn txn(&self, caller: &Caller, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        KvService::new(self.member.clone()).txn_as(caller, request, None).await.map(Response::into_inner)
    }
}

/// Converts the error of an internal request as etcd's Lock and Election services do: the message is kept and the code
/// becomes `Unknown`, except for `DeadlineExceeded`.
pub(super) fn to_service_error(status: Status) -> Status {
    if status.code() == Code::DeadlineExceeded { status } else { Status::unknown(status.message()) }
}

/// Builds the range request for the owner's key.
pub(super) fn oldest_key_request(name: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest {
        key: prefix(name),
        range_end: prefix_end(name),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..pb::RangeRequest::default()
    }
}

/// Builds a request to watch a range from revision `start`.
pub(super) fn watch_request(key: Bytes, range_end: Bytes, start: i64, filter: Filter) -> Create {
    let options = WatchOptions { filter, ..WatchOptions::default() };
    Create { id: 0, key, range_end, start, options, progress_notify: false }
}

/// The common prefix of a name's keys.
pub(super) fn prefix(name: &Bytes) -> Bytes {
    [name, &b"/"[..]].concat().into()
}

/// The exclusive range end for that prefix.
pub(super) fn prefix_end(name: &Bytes) -> Bytes {
    [name, &b"0"[..]].concat().into()
}

/// The key for a lease. The ID is formatted as Go formats it: in hexadecimal, with a sign.
fn contender_key(name: &Bytes, lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    [name, format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

fn compare_create_revision(key: Bytes, revision: i64) -> pb::Compare {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key,
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

fn ops<const N: usize>(ops: [Op; N]) -> Vec<pb::RequestOp> {
    ops.map(|op| pb::RequestOp { request: Some(op) }).into()
}

/// The first key of the range response at `index` in a transaction response.
fn first_kv(response: &pb::TxnResponse, index: usize) -> Option<&mvccpb::KeyValue> {
    match &response.responses.get(index)?.response {
        Some(OpResponse::ResponseRange(range)) => range.kvs.first(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_suffix_matches_go_hex_lease_id() {
        let name = Bytes::from_static(b"a\xff");
        let key = |lease| contender_key(&name, lease);
        assert_eq!(key(0x7fff_0a0b), &b"a\xff/7fff0a0b"[..]);
        assert_eq!(key(-0x2a), &b"a\xff/-2a"[..]);
        assert_eq!(key(i64::MIN), &b"a\xff/-8000000000000000"[..]);
        for lease in [1, -1, i64::MIN, i64::MAX] {
            assert!(prefix(&name) < key(lease) && key(lease) < prefix_end(&name));
        }
    }
}
