//! Serves one keep-alive stream. A client renews all its leases on one stream, so no renewal may wait for the previous
//! one's round trip.
//!
//! Invariant: responses are in request order, and an error follows the responses to all earlier requests.

use std::collections::VecDeque;
use std::time::Duration;

use detcd_core::ids::LeaseId;
use detcd_io::clock::Instant;
use detcd_io::memory::{Charge, Consumer, MemoryBudget};
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb as pb;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc;
use tonic::{Request, Status, Streaming};

use super::Leases;
use super::pipeline::{Pipeline, Position};
use crate::context::ServerContext;
use crate::peers::renewals::{Lane, Ttls};
use crate::request::caller::Caller;
use crate::request::diversion::StreamCall;
use crate::request::shedder::RenewedTtl;

/// Unanswered batches of one stream, and the renewals in each. At the limit, the stream reads no more requests.
const BATCHES_MAX: usize = 32;
const BATCH_MAX: usize = 1_024;
/// While memory is short, a stream has one uncharged batch of this size, so that other clients cannot stop it. That is
/// an eighth of its flow-control window in bytes.
const UNCHARGED_BATCH_MAX: usize = 256;
/// The memory of a batch in progress, and of each renewal in all its copies.
const BATCH_BYTES: usize = 2 << 10;
const RENEWAL_BYTES: usize = 104;

/// Requests that arrived together.
struct Batch {
    /// As in etcd, the header is taken before the renewal.
    header: pb::ResponseHeader,
    /// The position after its last request.
    end: Position,
    _charge: Charge,
}

/// Pending renewals that go to the leader together, in request order.
struct Attempt {
    positions: Vec<Position>,
    ids: Vec<LeaseId>,
    lane: Lane,
}

/// The requests that have no response yet.
#[derive(Default)]
struct Unanswered {
    pipeline: Pipeline,
    batches: VecDeque<Batch>,
    /// The earliest request that has failed, and its error.
    failure: Option<(Position, Status)>,
}

/// The client's side of the stream.
struct Requests {
    stream: Streaming<pb::LeaseKeepAliveRequest>,
    end: Option<Result<(), Status>>,
}

/// Responds to keep-alives until the client ends the stream.
pub(crate) async fn serve<B: Backend>(
    member: &ServerContext<B>,
    caller: &Caller,
    call: &StreamCall,
    request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    responses: &mpsc::Sender<Result<pb::LeaseKeepAliveResponse, Status>>,
) -> Result<(), Status> {
    let renewed_ttl = request.extensions().get::<RenewedTtl>().cloned().unwrap_or_default();
    let mut requests = Requests { stream: request.into_inner(), end: None };
    let mut unanswered = Unanswered::default();
    let mut attempts = FuturesUnordered::new();
    loop {
        if let Some(status) = unanswered.take_failure() {
            return Err(status);
        }
        if requests.end.is_some() {
            call.on_half_closed();
        }
        let batches = unanswered.batches.len();
        let may_read = batches == 0 || batches < BATCHES_MAX && has_memory(member.driver().memory());
        tokio::select! {
            biased;
            permit = responses.reserve(), if unanswered.pipeline.has_released() => {
                let Ok(permit) = permit else { return Ok(()) };
                let response = unanswered.next_response();
                renewed_ttl.on_renewed(response.ttl);
                permit.send(Ok(response));
            }
            Some((attempt, result)) = attempts.next() => {
                let next = unanswered.on_result(attempt, result);
                attempts.extend(next.into_iter().map(|attempt| attempt.run(member, caller, call)));
            }
            first = requests.next(), if may_read && requests.end.is_none() => {
                let attempt = first.map(|first| unanswered.read_batch(member, first, &mut requests));
                attempts.extend(attempt.map(|attempt| attempt.run(member, caller, call)));
            }
            else => return requests.end.unwrap_or(Ok(())),
        }
    }
}

/// Pipelines leave half of their share to probes, and to reading keep-alives.
fn has_memory(memory: &MemoryBudget) -> bool {
    memory.used(Consumer::Probes) + BATCH_BYTES + BATCH_MAX * RENEWAL_BYTES <= memory.limit(Consumer::Probes) / 2
}

impl Requests {
    /// Cancel safe.
    async fn next(&mut self) -> Option<LeaseId> {
        match self.stream.message().await {
            Ok(Some(request)) => return Some(LeaseId(request.id)),
            end => self.end = Some(end.map(drop)),
        }
        None
    }
}

impl Unanswered {
    /// Adds `first` and the requests that have already arrived. Returns their first attempt.
    fn read_batch<B: Backend>(
        &mut self,
        member: &ServerContext<B>,
        first: LeaseId,
        requests: &mut Requests,
    ) -> Attempt {
        let memory = member.driver().memory();
        let is_charged = has_memory(memory);
        let arrived = std::iter::from_fn(|| requests.next().now_or_never().flatten());
        let count_max = if is_charged { BATCH_MAX } else { UNCHARGED_BATCH_MAX };
        let ids: Vec<LeaseId> = std::iter::once(first).chain(arrived).take(count_max).collect();
        let mut charge = memory.open(Consumer::Probes);
        if is_charged {
            charge.set(BATCH_BYTES + ids.len() * RENEWAL_BYTES);
        }
        let positions: Vec<Position> = ids.iter().map(|id| self.pipeline.push(*id)).collect();
        let header = member.header(member.store().current());
        self.batches.push_back(Batch { header, end: positions[0] + ids.len(), _charge: charge });
        Attempt { positions, ids, lane: Lane::Confirm }
    }

    /// Records the result of an attempt. Returns the attempts that must follow.
    fn on_result(&mut self, attempt: Attempt, result: Result<Ttls, Status>) -> Vec<Attempt> {
        let ttls = match result {
            Ok(ttls) => ttls,
            Err(status) => {
                let position = attempt.positions[0];
                if self.failure.as_ref().is_none_or(|(earliest, _)| position < *earliest) {
                    self.failure = Some((position, status));
                }
                return Vec::new();
            }
        };
        let now = Instant::now();
        let mut pending = Vec::new();
        for (position, ttl) in attempt.positions.into_iter().zip(ttls) {
            match ttl {
                Some(ttl) => self.pipeline.finish(position, ttl, now),
                None => pending.push(position),
            }
        }
        let repeated = self.pipeline.release(now);
        let retries = pending.chunks(BATCH_MAX).map(|positions| self.attempt(positions, attempt.lane));
        let repetitions = repeated.chunks(BATCH_MAX).map(|positions| self.attempt(positions, Lane::Confirm));
        retries.chain(repetitions).collect()
    }

    fn attempt(&self, positions: &[Position], lane: Lane) -> Attempt {
        let ids = positions.iter().map(|position| self.pipeline.id(*position)).collect();
        Attempt { positions: positions.to_vec(), ids, lane }
    }

    /// The error that ends the stream, once all earlier requests have their responses.
    fn take_failure(&mut self) -> Option<Status> {
        let (_, status) = self.failure.take_if(|(position, _)| *position == self.pipeline.first())?;
        Some(status)
    }

    fn next_response(&mut self) -> pb::LeaseKeepAliveResponse {
        let (id, ttl) = self.pipeline.pop().expect("a response is released");
        let header = Some(self.batches[0].header);
        self.batches.pop_front_if(|batch| batch.end == self.pipeline.first());
        pb::LeaseKeepAliveResponse { header, id: id.0, ttl }
    }
}

impl Attempt {
    /// Runs until at least one lease has a result.
    async fn run<B: Backend>(
        mut self,
        member: &ServerContext<B>,
        caller: &Caller,
        call: &StreamCall,
    ) -> (Self, Result<Ttls, Status>) {
        let leases = Leases::new(member);
        let shortest_ttl = || {
            let ttls = self.ids.iter().filter_map(|id| member.store().lease(*id)).map(|lease| lease.ttl.unsigned_abs());
            Duration::from_secs(ttls.min().unwrap_or(0))
        };
        let stall_timeout = member.limits().election_timeout() / 2;
        let result = tokio::select! {
            biased;
            result = leases.renew(caller, &self.ids, &mut self.lane) => result,
            status = member.diverter().renewal_ended(call, stall_timeout, shortest_ttl) => Err(status),
        };
        (self, result)
    }
}
