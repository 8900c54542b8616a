//! Ownership of a name, shared by the Lock and Election services.
//!
//! The creator of the oldest key under `name/` owns the name. Other contenders wait until every older key is deleted. A
//! key ends with the ID of its lease. All operations take the normal client request paths with the caller's identity.
//! No state is kept here, so any member can determine the owner from its store.
//!
//! # Calls that share a key
//!
//! A client whose call times out calls again with the same lease, perhaps through another member. Both calls then use
//! the same key. The first call must delete that key, or it would block everyone if the client gives up. But it must
//! not delete the key once the second call has been granted, and its delete can be delayed for any length of time.
//!
//! So each delete carries a condition that a grant makes false for good:
//!
//! - Any call may delete the key while an older key exists, because no call can have been granted yet.
//! - The call that created the key may also delete it while the key's version is still 1. Any other call *claims* the
//!   key before it is granted, by writing it again.
//!
//! Invariants:
//! - A caller is reported as the owner only if no older key remains and its own key still existed after that check.
//! - Once a call is reported as the owner, no other call deletes its key.
//! - A call that ends in any other way deletes its key, unless another call may have been granted it.
//! - An owner proves that it still owns the name by comparing its key's create revision in the transaction that depends
//!   on it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_common::status::{self, Refused};
use detcd_core::admission::Refusal;
use detcd_core::auth::ROOT;
use detcd_core::ids::LeaseId;
use detcd_core::mvcc::KeyValue;
use detcd_core::reply::{Rejected, Reply};
use detcd_core::watch::Filter;
use detcd_io::codec::entry::encode_noop;
use detcd_io::codec::request;
use detcd_io::limits;
use detcd_io::mutants::mutated;
use detcd_io::store::backend::Backend;
use detcd_proto::{etcdserverpb as pb, mvccpb};
use pb::range_request::SortOrder;
use pb::request_op::Request as Op;
use tokio::sync::{Semaphore, oneshot};
use tonic::{Code, Response, Status};

use super::kv::KvService;
use super::lease::LeaseService;
use super::ownership_requests::{
    compare_create_revision, contender_key, delete, first_kv, oldest_key_request, ops, watch_request, when,
    withdrawal_by_creator, withdrawal_while_waiting,
};
use crate::auth::Authorizer;
use crate::context::ServerContext;
use crate::reply::Ranges;
use crate::request::caller::{Caller, Principal};
use crate::request::receipt::Receipt;
use crate::task;
use crate::watch::local::watch;

/// TTL in seconds of the lease granted to a caller that supplies none, as in etcd.
const DEFAULT_TTL_SECONDS: i64 = 60;
/// Delay between attempts to delete an abandoned key.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How often one internal request is repeated because users or roles changed while it ran.
const AUTH_RETRIES_MAX: usize = 8;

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
    /// The key as an earlier call left it. `None` if this call created the key.
    existing: Option<mvccpb::KeyValue>,
    is_oldest: bool,
}

/// What a call has to clean up if it ends without being granted.
enum Stake {
    None,
    /// The write that creates or finds the key is in flight.
    Proposed {
        key: Bytes,
        receipt: Receipt,
    },
    /// This call created the key.
    Created {
        key: Bytes,
        create_revision: i64,
    },
    /// Another call with the same lease created the key.
    Shared {
        key: Bytes,
        create_revision: i64,
    },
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
        let permit = permit.map_err(|_| self.member.refuse(Refusal::LockCalls))?;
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
        let user = Authorizer::new(&self.member).resolve_user(caller).await;
        let mut stake = Stake::None;
        let result = tokio::select! {
            biased;
            () = sender.closed() => Ok(None),
            result = self.queue_until_granted(caller, &user, &request, &mut stake) => result,
        };
        let cleanup = self.withdraw(&user, &request.name, stake);
        if self.member.driver().is_shutting_down() && result.is_err() {
            // The member keeps running only until its requests have ended.
            let _ = tokio::time::timeout(self.member.limits().timeout, cleanup).await;
            return drop(sender.send(result));
        }
        let is_granted = matches!(result, Ok(Some(_)));
        let is_delivered = sender.send(result).is_ok();
        if !(is_granted && is_delivered) {
            cleanup.await;
        }
    }

    /// Joins the queue and waits for the name. Only the first write is made with the `caller`'s token. All later
    /// requests are made as its `user`, because the wait can outlast the token.
    async fn queue_until_granted(
        &self,
        caller: &Caller,
        user: &Caller,
        request: &AcquireRequest,
        stake: &mut Stake,
    ) -> AcquireResult {
        let lease = self.lease_or_grant(caller, request.lease).await?;
        let mut enqueued = self.enqueue(caller, request, lease, stake).await?;
        loop {
            let is_shared = enqueued.existing.is_some();
            let ownership = self.member.until_shutdown(self.wait_for_ownership(user, request, enqueued)).await?;
            if ownership.is_some() {
                return Ok(ownership);
            }
            *stake = Stake::None;
            if !is_shared || self.member.store().lease(LeaseId(lease)).is_none() {
                return Ok(None);
            }
            // The call that created the key has ended and deleted it, but this one still wants the name.
            enqueued = self.enqueue(user, request, lease, stake).await?;
        }
    }

    /// Creates the caller's key, or finds the existing one.
    async fn enqueue(
        &self,
        caller: &Caller,
        request: &AcquireRequest,
        lease: i64,
        stake: &mut Stake,
    ) -> Result<Enqueued, Status> {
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
        let receipt = Receipt::default();
        *stake = Stake::Proposed { key: key.clone(), receipt: receipt.clone() };
        let response = self.txn(&Caller { receipt: Some(receipt), ..caller.clone() }, txn).await?;
        let existing = first_kv(&response, 0).cloned();
        let create_revision = match &existing {
            Some(kv) => kv.create_revision,
            None => response.header.as_ref().map_or(0, |header| header.revision),
        };
        *stake = match existing {
            Some(_) => Stake::Shared { key: key.clone(), create_revision },
            None => Stake::Created { key: key.clone(), create_revision },
        };
        Ok(Enqueued {
            contender: ContenderKey { key, lease, create_revision },
            existing,
            is_oldest: first_kv(&response, 1).is_none_or(|kv| kv.create_revision == create_revision),
            header: response.header,
        })
    }

    async fn wait_for_ownership(&self, caller: &Caller, request: &AcquireRequest, enqueued: Enqueued) -> AcquireResult {
        let Enqueued { contender, header: enqueue_header, existing, is_oldest } = enqueued;
        let mut needs_claim = existing.as_ref().is_some_and(|kv| kv.version == 1);
        if let Some((kv, value)) = existing.zip(request.value.clone())
            && kv.value != value
        {
            if self.proclaim(caller, contender.clone(), value).await?.is_none() {
                return Ok(None);
            }
            needs_claim = false;
        }
        let mut acquire_header = enqueue_header;
        if !is_oldest {
            self.wait_for_older_keys(caller, &request.name, contender.create_revision).await?;
            let own_range = pb::RangeRequest { key: contender.key.clone(), ..pb::RangeRequest::default() };
            let (current, revision) = self.first_key(caller, own_range).await?;
            if current.is_none_or(|kv| kv.created != contender.create_revision) {
                return Ok(None);
            }
            acquire_header = Some(self.member.header(revision));
        }
        if mutated!(SharedKeyNotClaimed) {
            needs_claim = false;
        }
        if needs_claim && !self.claim(caller, &contender).await? {
            return Ok(None);
        }
        Ok(Some(Ownership { contender, enqueue_header, acquire_header }))
    }

    async fn wait_for_older_keys(&self, caller: &Caller, name: &Bytes, create_revision: i64) -> Result<(), Status> {
        loop {
            let sort_order = SortOrder::Descend.into();
            let max_create_revision = create_revision - 1;
            let older = pb::RangeRequest { sort_order, max_create_revision, ..oldest_key_request(name) };
            let (older, revision) = self.first_key(caller, older).await?;
            let Some(older) = older else { return Ok(()) };
            self.wait_for_delete(caller, older.key, revision).await?;
            if mutated!(TurnAfterOne) {
                return Ok(());
            }
        }
    }

    /// Raises the key's version, so that the call that created it can no longer delete it. Returns false if the key was
    /// deleted first.
    async fn claim(&self, caller: &Caller, contender: &ContenderKey) -> Result<bool, Status> {
        let ContenderKey { key, lease, create_revision } = contender.clone();
        let put = pb::PutRequest { key: key.clone(), lease, ignore_value: true, ..pb::PutRequest::default() };
        let request = when(compare_create_revision(key, create_revision), Op::RequestPut(put));
        Ok(self.txn(caller, request).await?.succeeded)
    }

    /// Waits until a key that existed at `revision` is deleted, or until the watch can no longer tell whether it was.
    async fn wait_for_delete(&self, caller: &Caller, key: Bytes, revision: i64) -> Result<(), Status> {
        let filter = Filter { no_put: true, no_delete: false };
        let create = watch_request(key, Bytes::new(), revision + 1, filter);
        watch(&self.member, caller, create, false).await?.next().await.map(drop)
    }

    /// Deletes the key of a call that was not granted, unless another call may have been. There is no client left to
    /// report a failure to, so it retries for as long as a retry can help.
    async fn withdraw(&self, caller: &Caller, name: &Bytes, stake: Stake) {
        let request = match stake {
            Stake::None => return,
            Stake::Proposed { key, receipt } => match self.late_create_revision(&receipt).await {
                Some(create_revision) => withdrawal_by_creator(name, key, create_revision),
                None => return,
            },
            Stake::Created { key, create_revision } => withdrawal_by_creator(name, key, create_revision),
            Stake::Shared { key, create_revision } => withdrawal_while_waiting(name, key, create_revision),
        };
        let is_refused = !self.repeat_until_applied(caller, &request).await;
        // The user was permitted to write this key, but may have lost that right since. The key would block everyone.
        if is_refused && self.member.store().is_auth_enabled() {
            let root = Principal::User { name: ROOT.to_owned(), credential: None };
            self.repeat_until_applied(&Caller { principal: root, ..caller.clone() }, &request).await;
        }
    }

    /// Returns false after an error that a retry cannot fix.
    async fn repeat_until_applied(&self, caller: &Caller, request: &pb::TxnRequest) -> bool {
        while let Err(status) = self.txn(caller, request.clone()).await {
            let is_transient = matches!(status.code(), Code::Unavailable | Code::Unknown | Code::DeadlineExceeded)
                || is_auth_revision_old(&status);
            if !is_transient || self.member.driver().is_closed() {
                return false;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        true
    }

    /// Waits for a first write that has outlasted its call. Returns the key's revision if that write created the key.
    async fn late_create_revision(&self, receipt: &Receipt) -> Option<i64> {
        if mutated!(LateKeyKept) {
            return None;
        }
        let applied = tokio::select! {
            biased;
            applied = receipt.applied() => applied?,
            () = self.earlier_proposals_lost() => return None,
        };
        match applied.reply {
            Ok(Reply::Txn(reply)) if reply.succeeded => Some(reply.revision),
            Ok(_) | Err(_) => None,
        }
    }

    /// Returns once a proposal that this member has made by now, and has not applied, is taken to be lost. Time alone
    /// cannot tell, because a disk or a partition can delay a proposal for any time. So after the request timeout, the
    /// member proposes no-ops until one of them has overtaken it.
    async fn earlier_proposals_lost(&self) {
        let (driver, timeout) = (self.member.driver(), self.member.limits().timeout);
        tokio::time::sleep(timeout).await;
        while !driver.is_closed() {
            let ticket = driver.ticket();
            if let Ok(Ok(_)) = tokio::time::timeout(timeout, driver.propose(ticket, encode_noop(ticket))).await {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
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
        let response =
            self.txn(caller, when(compare_create_revision(key, create_revision), Op::RequestPut(put))).await?;
        Ok(response.header.filter(|_| response.succeeded))
    }

    /// Deletes the key if its create revision still matches.
    pub(super) async fn resign(
        &self,
        caller: &Caller,
        key: Bytes,
        create_revision: i64,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        let request = when(compare_create_revision(key.clone(), create_revision), delete(key));
        Ok(self.txn(caller, request).await?.header)
    }

    /// Returns the first key of a range and the revision of the read.
    pub(super) async fn first_key(
        &self,
        caller: &Caller,
        request: pb::RangeRequest,
    ) -> Result<(Option<KeyValue>, i64), Status> {
        let (ranges, request) = (Ranges::new(&self.member), request::range(request));
        let (reply, _) = self.repeat_after_auth_changes(|| ranges.range(caller, &request, None)).await?;
        Ok((reply.kvs.into_iter().next(), reply.revision))
    }

    async fn txn(&self, caller: &Caller, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        let kv = KvService::new(self.member.clone());
        self.repeat_after_auth_changes(|| kv.txn_as(caller, request.clone(), None)).await.map(Response::into_inner)
    }

    /// Any change to users or roles rejects the requests in flight, which then have no effect. A lock call makes
    /// several, and would lose its place in the queue. So it repeats the request, with a new check of its permissions.
    async fn repeat_after_auth_changes<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        for _ in 0..AUTH_RETRIES_MAX {
            let auth_revision = self.member.store().auth().revision();
            let result = attempt().await;
            // If nothing has changed, the client's JWT is too old. The error makes the client log in again.
            let has_changed = auth_revision != self.member.store().auth().revision();
            if !(has_changed && result.as_ref().is_err_and(is_auth_revision_old)) {
                return result;
            }
        }
        attempt().await
    }
}

fn is_auth_revision_old(status: &Status) -> bool {
    status.message() == status::rejected(Rejected::AuthOldRevision).1
}

/// Converts the error of an internal request as etcd's Lock and Election services do: the message is kept and the code
/// becomes `Unknown`, except for `DeadlineExceeded`.
pub(super) fn to_service_error(status: Status) -> Status {
    if status.code() == Code::DeadlineExceeded { status } else { Status::unknown(status.message()) }
}
