//! Clients, each with its own requests and memory: the real generated ones in whole-server runs, callers of the same services in engine runs ([`link`]).
//!
//! A client has one operation under way at a time; what it saw goes into the history, with nothing left out.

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

/// How long those wait who are no clients of the load.
const PATIENCE: Duration = Duration::from_millis(PATIENCE_MILLIS);
/// How long a client waits for a sweep: all that a run can have written, three rows at a time with ten milliseconds between, takes less.
const SWEEP_PATIENCE: Duration = Duration::from_secs(60);
/// What is recorded for an operation that its client gave up early, on purpose.
pub const GIVEN_UP: &str = "given up";
/// What is recorded for an operation that got no answer although its client waited.
pub const NO_ANSWER: &str = "no answer";
/// The longest that an impatient client waits, in milliseconds.
const IMPATIENCE_MILLIS_MAX: u64 = 20;

/// One client.
pub struct Client {
    id: u64,
    link: Link,
    workload: Workload,
    dice: Entropy,
    context: Arc<ClientContext>,
}

impl Client {
    /// Client `id` of a run.
    #[must_use]
    pub fn new(id: u64, context: &Arc<ClientContext>) -> Self {
        let mut dice = Entropy::seeded(context.seed_of(id));
        let workload = Workload::new(id, dice.draw(0, u64::MAX), &context.options.load);
        Self { id, link: context.link_of(id), workload, dice, context: Arc::clone(context) }
    }

    /// Its number.
    #[must_use]
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// Works until it is told to end.
    pub async fn run(mut self) {
        // A gap of 0 to `widest` between two beginnings: half of it in the mean.
        let load = &self.context.options.load;
        let widest = 2 * load.clients * 1_000_000 / load.rate;
        let mut next = Instant::now();
        while !self.context.finish.is_near() {
            next = (next + Duration::from_micros(self.dice.draw(0, widest))).max(Instant::now());
            tokio::time::sleep_until(next).await;
            self.operate().await;
        }
    }

    /// So many operations, one after the other.
    pub async fn run_some(mut self, count: u64) {
        for _ in 0..count {
            tokio::time::sleep(Duration::from_millis(2)).await;
            self.operate().await;
        }
    }

    /// One operation, from its draw to its record.
    pub async fn operate(&mut self) {
        let ask = self.workload.draw();
        let is_impatient = chance(&mut self.dice, self.context.options.load.impatience);
        let patience = if is_impatient {
            Duration::from_millis(self.dice.draw(1, IMPATIENCE_MILLIS_MAX))
        } else if matches!(&ask, Ask::Compact(request) if request.physical) {
            // It is answered when all of the sweep is done.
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

    /// Reads a stream to its end and puts its chunks together, as protobuf merges messages.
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
