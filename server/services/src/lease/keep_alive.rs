//! Serves one keep-alive stream. A client renews all its leases on one stream, so no renewal may wait for the previous
//! one's round trip.
//!
//! Invariant: responses are in request order, and an error follows the responses to all earlier requests.

use std::collections::VecDeque;

use detcd_core::ids::LeaseId;
use detcd_io::memory::{Charge, Consumer, MemoryBudget};
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb as pb;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::Leases;
use crate::context::ServerContext;
use crate::peers::renewals::Ttls;
use crate::request::caller::Caller;
use crate::request::diversion::StreamCall;

/// Unanswered batches of one stream, and the renewals in each. At the limit, the stream reads no more requests.
const BATCHES_MAX: usize = 32;
const BATCH_MAX: usize = 1_024;
/// While memory is short, a stream has one uncharged batch of this size, so that other clients cannot stop it. That is
/// an eighth of its flow-control window in bytes.
const UNCHARGED_BATCH_MAX: usize = 256;
/// The memory of a batch in progress, and of each renewal in all its copies.
const BATCH_BYTES: usize = 2 << 10;
const RENEWAL_BYTES: usize = 64;

/// Requests that arrived together.
struct Batch {
    /// As in etcd, the header is taken before the renewal.
    header: pb::ResponseHeader,
    ids: Vec<LeaseId>,
    ttls: Ttls,
    /// The reason for the first missing TTL.
    error: Option<Status>,
    responses_sent: usize,
    _charge: Charge,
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
    stream: Streaming<pb::LeaseKeepAliveRequest>,
    responses: &mpsc::Sender<Result<pb::LeaseKeepAliveResponse, Status>>,
) -> Result<(), Status> {
    let mut requests = Requests { stream, end: None };
    let mut renewing = FuturesOrdered::new();
    let mut renewed: VecDeque<Batch> = VecDeque::new();
    loop {
        let batches = renewing.len() + renewed.len();
        let may_read = batches == 0 || batches < BATCHES_MAX && has_memory(member.driver().memory());
        tokio::select! {
            biased;
            permit = responses.reserve(), if !renewed.is_empty() => {
                let Ok(permit) = permit else { return Ok(()) };
                permit.send(Ok(renewed[0].next_response()?));
                renewed.pop_front_if(|batch| batch.responses_sent == batch.ids.len());
            }
            Some(batch) = renewing.next() => renewed.push_back(batch),
            first = requests.next(), if may_read && requests.end.is_none() => {
                let batch = first.map(|first| Batch::read(member, first, &mut requests));
                renewing.extend(batch.map(|batch| batch.renew(member, caller, call)));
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

impl Batch {
    /// Adds the requests that have already arrived to `first`.
    fn read<B: Backend>(member: &ServerContext<B>, first: LeaseId, requests: &mut Requests) -> Self {
        let memory = member.driver().memory();
        let is_charged = has_memory(memory);
        let arrived = std::iter::from_fn(|| requests.next().now_or_never().flatten());
        let count_max = if is_charged { BATCH_MAX } else { UNCHARGED_BATCH_MAX };
        let ids: Vec<LeaseId> = std::iter::once(first).chain(arrived).take(count_max).collect();
        let mut charge = memory.open(Consumer::Probes);
        if is_charged {
            charge.set(BATCH_BYTES + ids.len() * RENEWAL_BYTES);
        }
        let header = member.header(member.store().current());
        Self { header, ttls: vec![None; ids.len()], ids, error: None, responses_sent: 0, _charge: charge }
    }

    async fn renew<B: Backend>(mut self, member: &ServerContext<B>, caller: &Caller, call: &StreamCall) -> Self {
        let leases = Leases::new(member);
        self.error = tokio::select! {
            biased;
            result = leases.renew(caller, &self.ids, &mut self.ttls) => result.err(),
            status = member.diverter().renewal_ended(call, member.limits().election_timeout() / 2) => Some(status),
        };
        self
    }

    fn next_response(&mut self) -> Result<pb::LeaseKeepAliveResponse, Status> {
        let index = self.responses_sent;
        self.responses_sent += 1;
        let ttl = self.ttls[index].ok_or_else(|| self.error.take().expect("only an error leaves a TTL missing"))?;
        Ok(pb::LeaseKeepAliveResponse { header: Some(self.header), id: self.ids[index].0, ttl })
    }
}
