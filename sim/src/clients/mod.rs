//! Simulated clients, each with its own requests and state.
//!
//! Full-server runs use the generated gRPC clients; engine runs call the same services directly ([`link`]). A client
//! has one operation in flight at a time, and records every result in the history.

pub mod administrator;
pub(crate) mod balanced;
pub mod context;
mod flood;
pub mod identity;
mod invalid_requests;
pub(crate) mod keep_alive;
pub mod keys;
pub mod lease;
pub mod link;
pub mod lister;
pub mod local_client;
pub mod locker;
mod prefix_quota;
mod proxy;
pub mod quota;
pub mod read_gate;
pub mod restricted;
pub mod snapshots;
pub(crate) mod start;
pub mod users;
pub mod watcher;
pub mod workload;

use std::sync::Arc;
use std::time::Duration;

use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use madsim::time::Instant;
use tonic::{Code, Status};

use self::balanced::{BACKOFF, DIVERTED, GO_ATTEMPTS};
use self::context::ClientContext;
use self::link::{Link, should_fail_over};
use self::workload::Workload;
use crate::check::permissions::is_auth_error;
use crate::random::chance;
use crate::record::timeline::TraceEvent;
use crate::record::{CANCELLED, KvRequest, KvResponse, Outcome};
use crate::scenario::options::CLIENT_TIMEOUT_MILLIS;

/// The request timeout of clients other than the workload clients.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(CLIENT_TIMEOUT_MILLIS);
/// The timeout of a physical compaction. Sweeping everything that a run can write takes less, even at three rows per
/// batch with 10 ms pauses.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Recorded for an operation that timed out.
pub const NO_RESPONSE: &str = "no answer";
/// Maximum wait before a client cancels an operation early, in milliseconds.
const EARLY_CANCEL_MILLIS_MAX: u64 = 20;

/// A KV workload client.
pub struct Client {
    id: u64,
    link: Link,
    workload: Workload,
    rng: Entropy,
    context: Arc<ClientContext>,
}

impl Client {
    #[must_use]
    pub fn new(id: u64, context: &Arc<ClientContext>) -> Self {
        let mut rng = Entropy::seeded(context.client_seed(id));
        let workload = Workload::new(id, rng.draw(0, u64::MAX), &context.options.load);
        let link = context.with_habits(context.link_for_client(id), 1, id);
        Self { id, link, workload, rng, context: Arc::clone(context) }
    }

    #[must_use]
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// Runs until shutdown.
    pub async fn run(mut self) {
        // Operations start 0 to `gap_max` microseconds apart, half of that on average.
        let load = &self.context.options.load;
        let gap_max = 2 * load.clients * 1_000_000 / load.rate;
        let mut next = Instant::now();
        while !self.context.shutdown.is_requested() {
            next = (next + Duration::from_micros(self.rng.draw(0, gap_max))).max(Instant::now());
            tokio::time::sleep_until(next).await;
            self.run_operation().await;
        }
    }

    /// Runs `count` operations sequentially.
    pub async fn run_operations(mut self, count: u64) {
        for _ in 0..count {
            tokio::time::sleep(Duration::from_millis(2)).await;
            self.run_operation().await;
        }
    }

    /// Generates, sends and records one operation.
    pub async fn run_operation(&mut self) {
        let op = self.workload.draw();
        let cancels_early = chance(&mut self.rng, self.context.options.load.cancel_per_mille);
        let timeout = if cancels_early {
            Duration::from_millis(self.rng.draw(1, EARLY_CANCEL_MILLIS_MAX))
        } else if matches!(&op, KvRequest::Compact(request) if request.physical) {
            // A physical compaction responds only after the whole sweep.
            SWEEP_TIMEOUT
        } else {
            Duration::from_millis(self.context.options.load.timeout_millis)
        };
        let timeout_text = if cancels_early { CANCELLED } else { NO_RESPONSE };
        self.perform(op, timeout, timeout_text).await;
    }

    /// Sends and records one operation. Without a response in time, it is recorded with `timeout_text`.
    async fn perform(&mut self, op: KvRequest, timeout: Duration, timeout_text: &str) {
        let invoked = self.context.recorder.begin();
        let id = self.id;
        self.context.trace.log_values(&[id, invoked, op.digest()], || format!("client {id} asks {invoked}: {op:?}"));
        self.context.trace.record_event(|| TraceEvent::Invoked { client: id, invoked, text: op.summary() });
        let result = tokio::time::timeout(timeout, self.send_until_served(&op)).await;
        let outcome = match result {
            Ok(Ok(response)) => Outcome::Success(response),
            Ok(Err(status)) => self.context.error_outcome(&status),
            Err(_) => Outcome::Uncertain(timeout_text.to_owned()),
        };
        self.context
            .trace
            .log_values(&[id, invoked, outcome.digest()], || format!("client {id} got {invoked}: {outcome:?}"));
        self.context.trace.record_event(|| TraceEvent::Completed { invoked, text: outcome.summary() });
        self.workload.observe(&op, &outcome);
        self.context.recorder.end(id, self.link.member(), op, invoked, outcome);
    }

    /// Repeats a diverted request, even a write, as etcd's Go client does. If a member diverts a write that it has
    /// proposed, the oracles see that write twice.
    async fn send_until_served(&self, op: &KvRequest) -> Result<KvResponse, Status> {
        for attempt in 1..GO_ATTEMPTS {
            match self.send(op).await {
                Err(status) if status.message() == DIVERTED && self.link.is_balancing() => {}
                result => return result,
            }
            if attempt % self.link.member_count() == 0 {
                tokio::time::sleep(BACKOFF).await;
            }
        }
        self.send(op).await
    }

    async fn send(&self, op: &KvRequest) -> Result<KvResponse, Status> {
        Ok(match op {
            KvRequest::Put(request) => KvResponse::Put(self.link.put(request).await?),
            KvRequest::Range(request) => KvResponse::Range(self.link.range(request).await?),
            KvRequest::Delete(request) => KvResponse::Delete(self.link.delete_range(request).await?),
            KvRequest::Txn(request) => KvResponse::Txn(self.link.txn(request).await?),
            KvRequest::HashKv(request) => KvResponse::HashKv(self.link.hash_kv(request).await?),
            KvRequest::Compact(request) => KvResponse::Compact(self.link.compact(request).await?),
            KvRequest::Stream(request) => KvResponse::Range(self.stream(request).await?),
        })
    }

    /// Reads a range stream to its end and combines its chunks with protobuf merge semantics.
    async fn stream(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        let mut stream = self.link.range_stream(request).await?;
        let mut merged = pb::RangeResponse::default();
        while let Some(chunk) = stream.message().await? {
            let chunk = chunk.range_response.unwrap_or_default();
            merged.kvs.extend(chunk.kvs);
            if chunk.header.is_some() {
                (merged.header, merged.count, merged.more) = (chunk.header, chunk.count, chunk.more);
            }
        }
        // A stream that ended early has no header; the service would have sent one.
        if merged.header.is_none() {
            return Err(Status::unknown("the stream ended without its last chunk"));
        }
        Ok(merged)
    }
}

fn error_outcome(status: &Status) -> Outcome {
    let text = status.message().to_owned();
    if should_fail_over(status) || text == DIVERTED || is_auth_error(&text) {
        return Outcome::Refused(text);
    }
    match status.code() {
        Code::InvalidArgument | Code::OutOfRange | Code::NotFound | Code::FailedPrecondition | Code::Unimplemented => {
            Outcome::Rejected(status.code(), text)
        }
        Code::ResourceExhausted => Outcome::Refused(text),
        Code::Unknown if text == "etcdserver: too many requests" => Outcome::Refused(text),
        _ => Outcome::Uncertain(text),
    }
}
