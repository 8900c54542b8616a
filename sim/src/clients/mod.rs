//! Simulated clients, each with its own requests and state.
//!
//! Full-server runs use the generated gRPC clients; engine runs call the same services directly ([`link`]). A client
//! has one operation in flight at a time, and records every result in the history.

pub mod administrator;
pub mod context;
pub mod identity;
mod invalid_requests;
pub mod keys;
pub mod lease;
pub mod link;
pub mod lister;
pub mod locker;
pub mod quota;
pub mod restricted;
pub mod snapshots;
pub(crate) mod start;
pub mod watcher;
pub mod workload;

use std::sync::Arc;
use std::time::Duration;

use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use madsim::time::Instant;
use tonic::{Code, Status};

use self::context::ClientContext;
use self::link::{Link, is_elsewhere};
use self::workload::Workload;
use crate::check::rights::is_refusal;
use crate::options::{PATIENCE_MILLIS, chance};
use crate::record::{Answer, Ask, Outcome};
use crate::timeline::TraceEvent;

/// The request timeout of clients other than the workload clients.
const PATIENCE: Duration = Duration::from_millis(PATIENCE_MILLIS);
/// The timeout of a physical compaction. Sweeping everything that a run can write takes less, even at three rows per
/// batch with 10 ms pauses.
const SWEEP_PATIENCE: Duration = Duration::from_secs(60);
/// Recorded for an operation that its client deliberately cancelled early.
pub const GIVEN_UP: &str = "given up";
/// Recorded for an operation that timed out.
pub const NO_ANSWER: &str = "no answer";
/// Maximum wait before a client cancels an operation early, in milliseconds.
const IMPATIENCE_MILLIS_MAX: u64 = 20;

/// A KV workload client.
pub struct Client {
    id: u64,
    link: Link,
    workload: Workload,
    dice: Entropy,
    context: Arc<ClientContext>,
}

impl Client {
    #[must_use]
    pub fn new(id: u64, context: &Arc<ClientContext>) -> Self {
        let mut dice = Entropy::seeded(context.seed_of(id));
        let workload = Workload::new(id, dice.draw(0, u64::MAX), &context.options.load);
        Self { id, link: context.link_of(id), workload, dice, context: Arc::clone(context) }
    }

    #[must_use]
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// Runs until shutdown.
    pub async fn run(mut self) {
        // Operations start 0 to `widest` microseconds apart, half of that on average.
        let load = &self.context.options.load;
        let widest = 2 * load.clients * 1_000_000 / load.rate;
        let mut next = Instant::now();
        while !self.context.finish.is_near() {
            next = (next + Duration::from_micros(self.dice.draw(0, widest))).max(Instant::now());
            tokio::time::sleep_until(next).await;
            self.operate().await;
        }
    }

    /// Runs `count` operations sequentially.
    pub async fn run_some(mut self, count: u64) {
        for _ in 0..count {
            tokio::time::sleep(Duration::from_millis(2)).await;
            self.operate().await;
        }
    }

    /// Generates, sends and records one operation.
    pub async fn operate(&mut self) {
        let ask = self.workload.draw();
        let is_impatient = chance(&mut self.dice, self.context.options.load.impatience);
        let patience = if is_impatient {
            Duration::from_millis(self.dice.draw(1, IMPATIENCE_MILLIS_MAX))
        } else if matches!(&ask, Ask::Compact(request) if request.physical) {
            // A physical compaction responds only after the whole sweep.
            SWEEP_PATIENCE
        } else {
            Duration::from_millis(self.context.options.load.patience_millis)
        };
        let invoked = self.context.recorder.begin();
        let id = self.id;
        self.context.trace.note(&[id, invoked, ask.digest()], || format!("client {id} asks {invoked}: {ask:?}"));
        self.context.trace.show(|| TraceEvent::Asked { client: id, invoked, text: ask.sketch() });
        let answered = tokio::time::timeout(patience, self.send(&ask)).await;
        let outcome = match answered {
            Ok(Ok(answer)) => Outcome::Answered(answer),
            Ok(Err(status)) => self.context.failed(&status),
            Err(_) if is_impatient => Outcome::Uncertain(GIVEN_UP.to_owned()),
            Err(_) => Outcome::Uncertain(NO_ANSWER.to_owned()),
        };
        self.context.trace.note(&[id, invoked, outcome.digest()], || format!("client {id} got {invoked}: {outcome:?}"));
        self.context.trace.show(|| TraceEvent::Answered { invoked, text: outcome.sketch() });
        self.workload.learn(&ask, &outcome);
        self.context.recorder.end((id, self.link.place()), ask, invoked, outcome);
    }

    async fn send(&self, ask: &Ask) -> Result<Answer, Status> {
        Ok(match ask {
            Ask::Put(request) => Answer::Put(self.link.put(request).await?),
            Ask::Range(request) => Answer::Range(self.link.range(request).await?),
            Ask::Delete(request) => Answer::Delete(self.link.delete_range(request).await?),
            Ask::Txn(request) => Answer::Txn(self.link.txn(request).await?),
            Ask::HashKv(request) => Answer::HashKv(self.link.hash_kv(request).await?),
            Ask::Compact(request) => Answer::Compact(self.link.compact(request).await?),
            Ask::Stream(request) => Answer::Range(self.stream(request).await?),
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

fn failed(status: &Status) -> Outcome {
    let text = status.message().to_owned();
    if is_elsewhere(status) || is_refusal(&text) {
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
