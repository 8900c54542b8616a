//! Clients that acquire a lock through the lock service, write while holding it, and release it. Some stall, die or
//! lose their lease first.
//!
//! Each write is a transaction guarded by the create revision of the lock key, so the history contains everything that
//! [`crate::check::locks`] checks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::v3lockpb::{LockRequest, UnlockRequest};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use tonic::Status;

use super::context::ClientContext;
use super::link::Link;
use super::{NO_ANSWER, PATIENCE};
use crate::check::locks::{GUARDED, LOCK};
use crate::options::{chance, pick};
use crate::record::{Answer, Ask, Outcome};
use crate::timeline::TraceEvent;

/// The ID of the first lock client.
pub const FIRST: u64 = 500;

/// A client that contends for the lock.
pub struct Locker {
    id: u64,
    link: Link,
    dice: Entropy,
    values: u64,
    context: Arc<ClientContext>,
}

impl Locker {
    #[must_use]
    pub fn new(id: u64, context: &Arc<ClientContext>) -> Self {
        let dice = Entropy::seeded(context.seed_of(id));
        Self { id, link: context.link(), dice, values: 0, context: Arc::clone(context) }
    }

    /// Acquires the lock repeatedly until shutdown.
    pub async fn run(mut self) {
        let mut count = 0;
        while !self.context.finish.is_near() {
            count += 1;
            self.take_turn((self.id * 1_000 + count).cast_signed()).await;
            tokio::time::sleep(Duration::from_millis(self.dice.draw(0, 300))).await;
        }
    }

    /// One lock attempt with a new lease: acquire, write, release.
    async fn take_turn(&mut self, lease: i64) {
        let grant = pb::LeaseGrantRequest { id: lease, ttl: pick(&mut self.dice, &[2, 3, 5, 8]) };
        if !matches!(tokio::time::timeout(PATIENCE, self.link.lease_grant(&grant)).await, Ok(Ok(_))) {
            return;
        }
        // Some clients time out early and leave the other waiters queued.
        let patience = if chance(&mut self.dice, 300) { self.dice.draw(1, 1_000) } else { 20_000 };
        let request = LockRequest { name: Bytes::from_static(LOCK), lease };
        let locked = tokio::time::timeout(Duration::from_millis(patience), self.link.lock(&request)).await;
        let client = self.id;
        self.context.trace.line(|| format!("locker {client}: lease {lease} {locked:?}"));
        let key = if let Ok(Ok(response)) = locked { response.key } else { Bytes::new() };
        if !key.is_empty() {
            self.hold(&key).await;
        }
        // A client that dies sends nothing, so its lock remains until the lease expires.
        match self.dice.draw(0, 9) {
            0 => {}
            1..=4 if !key.is_empty() => {
                let _ = tokio::time::timeout(PATIENCE, self.link.unlock(&UnlockRequest { key })).await;
            }
            _ => {
                let request = pb::LeaseRevokeRequest { id: lease };
                let _ = tokio::time::timeout(PATIENCE, self.link.lease_revoke(&request)).await;
            }
        }
    }

    /// Writes a few times while it holds the lock. Between writes it may sleep for longer than the lease's TTL.
    async fn hold(&mut self, key: &Bytes) {
        let range = pb::RangeRequest { key: key.clone(), ..pb::RangeRequest::default() };
        let found =
            self.record(Ask::Range(range.clone()), async |link: &Link| link.range(&range).await.map(Answer::Range));
        let Outcome::Answered(Answer::Range(found)) = found.await else { return };
        let Some(created) = found.kvs.first().map(|kv| kv.create_revision) else { return };
        for _ in 0..self.dice.draw(1, 8) {
            let pause = if chance(&mut self.dice, 50) { 6_000 } else { 150 };
            tokio::time::sleep(Duration::from_millis(self.dice.draw(0, pause))).await;
            let request = self.guarded(key, created);
            let wrote =
                self.record(Ask::Txn(request.clone()), async |link: &Link| link.txn(&request).await.map(Answer::Txn));
            if matches!(wrote.await, Outcome::Answered(Answer::Txn(response)) if !response.succeeded) {
                return;
            }
        }
    }

    /// A put that succeeds only while this client's lock key still has the given create revision.
    fn guarded(&mut self, key: &Bytes, created: i64) -> pb::TxnRequest {
        self.values += 1;
        let value = Bytes::from(format!("{}:{};", self.id, self.values));
        let put = pb::PutRequest { key: Bytes::from_static(GUARDED), value, ..pb::PutRequest::default() };
        let proof = pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Create.into(),
            key: key.clone(),
            range_end: Bytes::new(),
            target_union: Some(TargetUnion::CreateRevision(created)),
        };
        let success = vec![pb::RequestOp { request: Some(Request::RequestPut(put)) }];
        pb::TxnRequest { compare: vec![proof], success, failure: Vec::new() }
    }

    /// Executes an operation and records it in the KV history.
    async fn record(&self, ask: Ask, asking: impl AsyncFnOnce(&Link) -> Result<Answer, Status>) -> Outcome {
        let (invoked, client) = (self.context.recorder.begin(), self.id);
        self.context.trace.show(|| TraceEvent::Asked { client, invoked, text: ask.sketch() });
        let outcome = match tokio::time::timeout(PATIENCE, asking(&self.link)).await {
            Ok(Ok(answer)) => Outcome::Answered(answer),
            Ok(Err(status)) => self.context.failed(&status),
            Err(_) => Outcome::Uncertain(NO_ANSWER.to_owned()),
        };
        self.context
            .trace
            .note(&[client, invoked, outcome.digest()], || format!("locker {client}: {ask:?} {outcome:?}"));
        self.context.trace.show(|| TraceEvent::Answered { invoked, text: outcome.sketch() });
        self.context.recorder.end((client, self.link.place()), ask, invoked, outcome.clone());
        outcome
    }
}
