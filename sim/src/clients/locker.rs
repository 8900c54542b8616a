//! Clients that acquire a lock through the lock service, write while holding it, and release it. Some stall, die or
//! lose their lease first. Some call with short deadlines, and retry with the same lease through the next member.
//!
//! Each write is a transaction guarded by the create revision of the lock key, so the history contains everything that
//! [`crate::check::locks`] checks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::v3electionpb::CampaignRequest;
use detcd_proto::v3lockpb::{LockRequest, UnlockRequest};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use tonic::Status;

use super::context::ClientContext;
use super::link::Link;
use super::{NO_RESPONSE, REQUEST_TIMEOUT};
use crate::check::locks::{GUARDED, LOCK};
use crate::random::{chance, pick};
use crate::record::leases::now;
use crate::record::timeline::TraceEvent;
use crate::record::{KvRequest, KvResponse, LockHold, Outcome};

const ACQUIRE_TIMEOUT_MAX: Duration = Duration::from_secs(20);

/// A client that contends for the lock.
pub struct Locker {
    id: u64,
    link: Link,
    rng: Entropy,
    value_count: u64,
    context: Arc<ClientContext>,
}

impl Locker {
    #[must_use]
    pub fn new(id: u64, context: &Arc<ClientContext>) -> Self {
        let rng = Entropy::seeded(context.client_seed(id));
        Self { id, link: context.link(), rng, value_count: 0, context: Arc::clone(context) }
    }

    /// Acquires the lock repeatedly until shutdown.
    pub async fn run(mut self) {
        let mut count = 0;
        while !self.context.shutdown.is_requested() {
            count += 1;
            self.lock_once((self.id * 1_000 + count).cast_signed()).await;
            tokio::time::sleep(Duration::from_millis(self.rng.draw(0, 300))).await;
        }
    }

    /// One lock attempt with a new lease: acquire, write, release.
    async fn lock_once(&mut self, lease: i64) {
        let grant = pb::LeaseGrantRequest { id: lease, ttl: pick(&mut self.rng, &[2, 3, 5, 8]) };
        if !matches!(tokio::time::timeout(REQUEST_TIMEOUT, self.link.lease_grant(&grant)).await, Ok(Ok(_))) {
            return;
        }
        let key = self.acquire_with_retries(lease).await.unwrap_or_default();
        if !key.is_empty() {
            let granted = now();
            self.hold(&key).await;
            let hold = LockHold { client: self.id, lease, granted, released: now() };
            self.context.recorder.lock().lock_holds.push(hold);
        }
        // A client that dies sends nothing, so its lock remains until the lease expires.
        match self.rng.draw(0, 9) {
            0 => {}
            1..=4 if !key.is_empty() => {
                let _ = tokio::time::timeout(REQUEST_TIMEOUT, self.link.unlock(&UnlockRequest { key })).await;
            }
            _ => {
                let request = pb::LeaseRevokeRequest { id: lease };
                let _ = tokio::time::timeout(REQUEST_TIMEOUT, self.link.lease_revoke(&request)).await;
            }
        }
    }

    /// Returns the key that holds the lock, or `None` if the client gives up and leaves the other waiters queued.
    async fn acquire_with_retries(&mut self, lease: i64) -> Option<Bytes> {
        let (calls, deadline_millis_max) =
            pick(&mut self.rng, &[(1, 1_000), (1, 40_000), (1, 40_000), (30, 100), (60, 10)]);
        for _ in 0..calls {
            let deadline = Duration::from_millis(self.rng.draw(1, deadline_millis_max)).min(ACQUIRE_TIMEOUT_MAX);
            let result = tokio::time::timeout(deadline, acquire(&self.link, self.id, lease)).await;
            let client = self.id;
            self.context.trace.log(|| format!("locker {client}: lease {lease} {result:?}"));
            if let Ok(Ok(key)) = result {
                return Some(key);
            }
        }
        None
    }

    /// Writes a few times while it holds the lock. Between writes it may sleep for longer than the lease's TTL.
    async fn hold(&mut self, key: &Bytes) {
        let range = pb::RangeRequest { key: key.clone(), ..pb::RangeRequest::default() };
        let read = self.record(KvRequest::Range(range.clone()), async |link: &Link| {
            link.range(&range).await.map(KvResponse::Range)
        });
        let Outcome::Success(KvResponse::Range(range_response)) = read.await else { return };
        let Some(create_revision) = range_response.kvs.first().map(|kv| kv.create_revision) else { return };
        for _ in 0..self.rng.draw(1, 8) {
            let pause = if chance(&mut self.rng, 50) { 6_000 } else { 150 };
            tokio::time::sleep(Duration::from_millis(self.rng.draw(0, pause))).await;
            let request = self.guarded_put(key, create_revision);
            let write = self.record(KvRequest::Txn(request.clone()), async |link: &Link| {
                link.txn(&request).await.map(KvResponse::Txn)
            });
            if matches!(write.await, Outcome::Success(KvResponse::Txn(response)) if !response.succeeded) {
                return;
            }
        }
    }

    /// A put that succeeds only while this client's lock key still has the given create revision.
    fn guarded_put(&mut self, key: &Bytes, create_revision: i64) -> pb::TxnRequest {
        self.value_count += 1;
        let value = Bytes::from(format!("{}:{};", self.id, self.value_count));
        let put = pb::PutRequest { key: Bytes::from_static(GUARDED), value, ..pb::PutRequest::default() };
        let guard = pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Create.into(),
            key: key.clone(),
            range_end: Bytes::new(),
            target_union: Some(TargetUnion::CreateRevision(create_revision)),
        };
        let success = vec![pb::RequestOp { request: Some(Request::RequestPut(put)) }];
        pb::TxnRequest { compare: vec![guard], success, failure: Vec::new() }
    }

    /// Executes an operation and records it in the KV history.
    async fn record(&self, op: KvRequest, call: impl AsyncFnOnce(&Link) -> Result<KvResponse, Status>) -> Outcome {
        let invoked = self.context.recorder.begin();
        let client = self.id;
        self.context.trace.record_event(|| TraceEvent::Invoked { client, invoked, text: op.summary() });
        let outcome = match tokio::time::timeout(REQUEST_TIMEOUT, call(&self.link)).await {
            Ok(Ok(response)) => Outcome::Success(response),
            Ok(Err(status)) => self.context.error_outcome(&status),
            Err(_) => Outcome::Uncertain(NO_RESPONSE.to_owned()),
        };
        self.context
            .trace
            .log_values(&[client, invoked, outcome.digest()], || format!("locker {client}: {op:?} {outcome:?}"));
        self.context.trace.record_event(|| TraceEvent::Completed { invoked, text: outcome.summary() });
        self.context.recorder.end(client, self.link.member(), op, invoked, outcome.clone());
        outcome
    }
}

/// Makes one call, and returns the key that holds the lock. Half of the clients campaign instead, because an election
/// of the same name shares the lock's queue.
pub(crate) async fn acquire(link: &Link, client: u64, lease: i64) -> Result<Bytes, Status> {
    let name = Bytes::from_static(LOCK);
    if client.is_multiple_of(2) {
        return Ok(link.lock(&LockRequest { name, lease }).await?.key);
    }
    let response = link.campaign(&CampaignRequest { name, lease, value: Bytes::new() }).await?;
    Ok(response.leader.expect("a won campaign has a leader key").key)
}
