//! The KV gRPC service.

use detcd_common::status;
use detcd_core::apply::permit::Action;
use detcd_core::apply::{ApplyRun, Step};
use detcd_core::command::{Command, RangeRequest, SortTarget, TxnRequest};
use detcd_core::mvcc::{Progress, ReadPoint, StreamRead, validate};
use detcd_core::reply::{Rejected, Reply, TxnReply};
use detcd_io::blocking;
use detcd_io::clock::Instant;
use detcd_io::codec::entry::Field;
use detcd_io::codec::request;
use detcd_io::limits;
use detcd_io::mutants::mutated;
use detcd_io::stats::add;
use detcd_io::stats::ops::Operations;
use detcd_io::store::backend::Backend;
use detcd_io::store::compaction::Pin;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_server::Kv;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::stream_chunk::{ChunkSize, split_response};
use crate::admission::backend_quota::{BackendQuota, Cost};
use crate::admission::{admit, admit_read};
use crate::auth::{Authorizer, Permit};
use crate::cluster::moving_watches;
use crate::context::{ServerContext, respond};
use crate::proposals::Proposer;
use crate::reply::{Ranges, ReplyBuilder, range_response};
use crate::request::caller::Caller;
use crate::request::shedder::LargeRead;
use crate::request::timeline::Phase;
use crate::request::timeout;
use crate::respond::chunked_reply::AcceptsChunks;
use crate::respond::encoded::key_value;
use crate::respond::reply_budget::{BudgetExhausted, ReplyPermit, SharedPermit};
use crate::task;

/// The number of range stream chunks that may be queued for the client.
const STREAM_CHUNKS_MAX: usize = 1;

type RangeStream = ReceiverStream<Result<pb::RangeStreamResponse, Status>>;

/// Implements the KV service for a member.
pub struct KvService<B> {
    member: ServerContext<B>,
}

impl<B: Backend> KvService<B> {
    #[must_use]
    pub const fn new(member: ServerContext<B>) -> Self {
        Self { member }
    }

    /// Admits and proposes a request. Returns the reply, and a pin that keeps the rows it refers to from being
    /// compacted.
    async fn apply(
        &self,
        caller: &Caller,
        field: Field,
        command: &Command,
        message: &impl prost::Message,
    ) -> Result<(Reply, Option<Pin>), Status> {
        let permit = admit(&self.member, caller, command).await?;
        let applied = Proposer::new(&self.member).propose_admitted(permit, field, message).await?;
        caller.enter(Phase::Store);
        Ok((applied.reply.map_err(rejection_status)?, applied.pin))
    }

    /// Executes a DeleteRange request on behalf of `caller`.
    pub(super) async fn delete_range_as(
        &self,
        caller: &Caller,
        request: pb::DeleteRangeRequest,
        chunks: Option<AcceptsChunks>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let delete = request::delete_range(request.clone());
        validate::delete_range(&delete).map_err(rejection_status)?;
        let (reply, _pin) = self.apply(caller, Field::DeleteRange, &Command::DeleteRange(delete), &request).await?;
        let Reply::DeleteRange(reply) = reply else { unreachable!("expected a DeleteRange reply, got {reply:?}") };
        let mut builder = ReplyBuilder::new(&self.member, chunks).after_write(reply.revision);
        let mut response = builder.delete_range(&reply).await?;
        caller.enter(Phase::Other);
        response.header = Some(self.member.header(reply.revision));
        builder.respond(response)
    }

    /// Executes a transaction on behalf of `caller`.
    pub(super) async fn txn_as(
        &self,
        caller: &Caller,
        request: pb::TxnRequest,
        chunks: Option<AcceptsChunks>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let txn = request::txn(request.clone());
        let cost = BackendQuota::new(&self.member).cost_of_txn(&txn);
        BackendQuota::new(&self.member).check_quota(cost).await?;
        let mut validity = validate::txn(&txn, self.member.limits().txn_ops_max);
        if mutated!(DuplicateKeysTaken) && validity == Err(Rejected::DuplicateKey) {
            validity = Ok(());
        }
        validity.map_err(rejection_status)?;
        validate::txn_keeps_no_deleted_key(&txn).map_err(rejection_status)?;
        let is_read_only = txn.is_read_only();
        let (reply, _pin) = if is_read_only {
            admit_read(&self.member, caller, Action::ReadTxn(&txn)).await?;
            let received = Instant::now();
            let mut is_serializable = txn.is_serializable();
            if mutated!(CompareOnlyTxnLocal) && txn.success.is_empty() && txn.failure.is_empty() {
                is_serializable = true;
            }
            let _pin = Ranges::new(&self.member).wait_until_readable(caller, is_serializable).await?;
            let started = Instant::now();
            let result = self.read_only_txn(caller, txn).await;
            self.member.counters().read_txns.observe(result.is_ok(), started.elapsed());
            self.member.store().stats().slow.observe(received.elapsed(), || "read-only txn".to_owned());
            result?
        } else {
            let (reply, pin) = self.apply(caller, Field::Txn, &Command::Txn(txn), &request).await?;
            let Reply::Txn(reply) = reply else { unreachable!("expected a Txn reply, got {reply:?}") };
            BackendQuota::new(&self.member).recheck_quota(cost).await?;
            (reply, pin)
        };
        let builder = ReplyBuilder::new(&self.member, chunks);
        let mut builder = if is_read_only { builder.for_read(caller) } else { builder.after_write(reply.revision) };
        let mut response = builder.txn(&reply).await?;
        caller.enter(Phase::Other);
        response.header = Some(self.member.header(reply.revision));
        builder.respond(response)
    }

    /// Streams a range that is not in key order. The first result is known only once all keys have been read, so the
    /// whole result is held in memory, as for a Range request.
    async fn stream_sorted_range(
        &self,
        caller: &Caller,
        request: &RangeRequest,
    ) -> Result<Response<RangeStream>, Status> {
        let (reply, builder) = Ranges::new(&self.member).range(caller, request, None).await?;
        let header = Some(self.member.header(reply.revision));
        let response = builder.respond(pb::RangeResponse { header, ..range_response(reply) })?;
        Ok(response.map(|whole| {
            let chunks = split_response(whole, self.member.limits().request_bytes_max);
            let (sender, stream) = mpsc::channel(chunks.len());
            for chunk in chunks {
                let message = pb::RangeStreamResponse { range_response: Some(chunk) };
                sender.try_send(Ok(message)).expect("the channel holds all chunks");
            }
            ReceiverStream::new(stream)
        }))
    }

    /// Executes a read-only transaction against the local store.
    async fn read_only_txn(&self, caller: &Caller, request: TxnRequest) -> Result<(TxnReply, Option<Pin>), Status> {
        let permit = Authorizer::new(&self.member).permit(caller, Action::ReadTxn(&request)).await?;
        caller.enter(Phase::Store);
        blocking::wait_for_capacity().await;
        let mut view = self.member.store().view();
        let kept_request = permit.needs_recheck().then(|| request.clone());
        let (mut run, mut large_read) = (ApplyRun::begin_read(request), LargeRead::of(caller.sheddable));
        loop {
            let step;
            (step, run, view) =
                blocking::offload(move || (run.advance(&view, limits::READ_KEYS_PER_STEP), run, view)).await;
            match step.map_err(|fault| self.member.fail(fault))? {
                Step::More => self.member.shedder().next_turn(&mut large_read).await?,
                Step::Done(outcome) => {
                    assert!(outcome.writes.is_empty(), "a read-only transaction writes nothing");
                    return match outcome.reply.map_err(rejection_status)? {
                        Reply::Txn(reply) => {
                            if Operations::of_txn(&reply).sum() > 1 {
                                add(&self.member.store().stats().txns, 1);
                            }
                            if let Some(request) = &kept_request {
                                let read = Action::ReadTxn(request);
                                Authorizer::new(&self.member).recheck_read(&permit, caller, read).await?;
                            }
                            Ok((reply, Some(view.pin())))
                        }
                        other => unreachable!("expected a Txn reply, got {other:?}"),
                    };
                }
                Step::Unsupported(what) => unreachable!("unimplemented operation in a transaction: {what}"),
            }
        }
    }
}

fn rejection_status(reason: Rejected) -> Status {
    status::status(status::rejected(reason))
}

#[tonic::async_trait]
impl<B: Backend> Kv for KvService<B> {
    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        let caller = if request.get_ref().serializable {
            self.member.check_metadata_allow_learner(&request)?
        } else {
            self.member.admit(&request).await?
        };
        let chunks = request.extensions().get().copied();
        let request = request::range(request.into_inner());
        validate::range(&request).map_err(rejection_status)?;
        admit_read(&self.member, &caller, Action::Range(&request)).await?;
        let (reply, builder) = Ranges::new(&self.member).range(&caller, &request, chunks).await?;
        let mut response = range_response(reply);
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        response.header = Some(self.member.header(revision));
        builder.respond(response)
    }

    type RangeStreamStream = RangeStream;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        if !request.get_ref().serializable {
            self.member.diverter().admit_unretried(&request).await?;
        }
        let caller = self.member.check_metadata(&request)?;
        let request = request::range(request.into_inner());
        validate::range_stream(&request).map_err(rejection_status)?;
        admit_read(&self.member, &caller, Action::Range(&request)).await?;
        if request.sort_target != SortTarget::Key {
            return self.stream_sorted_range(&caller, &request).await;
        }
        let _pin = Ranges::new(&self.member).wait_until_readable(&caller, request.serializable).await?;
        let permit = Authorizer::new(&self.member).permit(&caller, Action::Range(&request)).await?;
        let view = self.member.store().view();
        let read = StreamRead::new(&request, &ReadPoint::now(&view)).map_err(rejection_status)?;
        let (chunks, stream) = mpsc::channel(STREAM_CHUNKS_MAX);
        let member = self.member.clone();
        let mut response = Response::new(ReceiverStream::new(stream));
        let shared_permit = SharedPermit::default();
        response.extensions_mut().insert(SharedPermit::clone(&shared_permit));
        task::spawn(async move {
            let mut reply_permit = member.reply_budget().permit();
            let result = stream_range(&member, &caller, &request, &permit, read, &mut reply_permit, &chunks).await;
            // The last chunks are still queued.
            reply_permit.into_charge().map(|charge| shared_permit.set(charge));
            if let Err(status) = result {
                // The client may have disconnected.
                let _ = chunks.send(Err(status)).await;
            }
        });
        Ok(response)
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        let caller = self.member.admit(&request).await?;
        let request = request.into_inner();
        let put = request::put(request.clone());
        let cost = Cost::of_put(&put);
        BackendQuota::new(&self.member).check_quota(cost).await?;
        validate::put(&put).map_err(rejection_status)?;
        let (reply, _pin) = self.apply(&caller, Field::Put, &Command::Put(put), &request).await?;
        let Reply::Put(reply) = reply else { unreachable!("expected a Put reply, got {reply:?}") };
        BackendQuota::new(&self.member).recheck_quota(cost).await?;
        let header = Some(self.member.header(reply.revision));
        if reply.prev.is_none() {
            caller.enter(Phase::Other);
            return respond(pb::PutResponse { header, prev_kv: None });
        }
        // Boxed, so that it does not enlarge the future of every put.
        Box::pin(async {
            let mut builder = ReplyBuilder::new(&self.member, None).after_write(reply.revision);
            let response = builder.put(&reply).await?;
            caller.enter(Phase::Other);
            builder.respond(pb::PutResponse { header, ..response })
        })
        .await
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let caller = self.member.admit(&request).await?;
        let chunks = request.extensions().get().copied();
        self.delete_range_as(&caller, request.into_inner(), chunks).await
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        let is_local = |txn: TxnRequest| txn.is_read_only() && txn.is_serializable();
        let caller = if self.member.diverter().is_active() && !is_local(request::txn(request.get_ref().clone())) {
            self.member.admit(&request).await?
        } else {
            self.member.check_metadata(&request)?
        };
        let chunks = request.extensions().get().copied();
        self.txn_as(&caller, request.into_inner(), chunks).await
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let caller = self.member.admit(&request).await?;
        let arrived = Instant::now();
        let timeout = request.metadata().get(timeout::HEADER).and_then(|value| timeout::parse(value.to_str().ok()?));
        let request = request.into_inner();
        let admin = Authorizer::new(&self.member).require_admin(caller).await?;
        let applied = Proposer::new(&self.member).propose(admin.caller(), Field::Compaction, &request).await?;
        // A request for an already compacted revision waits too, because its caller expects the rows to be deleted.
        if request.physical && matches!(applied.reply, Ok(_) | Err(Rejected::Compacted)) {
            moving_watches::limit_hold(&self.member, arrived, timeout).await;
            self.member.store().compactions_done().await;
            let flushed = self.member.driver().flush().await;
            flushed.map_err(|reason| status::status(status::propose_error(reason)))?;
        }
        applied.reply.map_err(rejection_status)?;
        respond(pb::CompactionResponse { header: Some(self.member.header(applied.revision)) })
    }
}

/// Sends a range in chunks of bounded size. It holds no lock or transaction while it waits for the client.
async fn stream_range<B: Backend>(
    member: &ServerContext<B>,
    caller: &Caller,
    request: &RangeRequest,
    permit: &Permit,
    mut read: StreamRead,
    reply_permit: &mut ReplyPermit<'_>,
    chunks: &mpsc::Sender<Result<pb::RangeStreamResponse, Status>>,
) -> Result<(), Status> {
    let mut large_read = LargeRead::of(caller.sheddable);
    let mut size = ChunkSize::new(member.limits().request_bytes_max);
    let stats = member.store().stats();
    let mut started = Instant::now();
    let mut chunk_start = read.clone();
    loop {
        blocking::wait_for_capacity().await;
        // Take a new view for each batch, so that a slow client does not block compaction.
        let progress = read.advance(&member.store().view(), size.keys(), limits::READ_KEYS_PER_STEP);
        match progress.map_err(|fault| member.fail(fault))? {
            Progress::More => member.shedder().next_turn(&mut large_read).await?,
            Progress::Rejected(reason) => return Err(rejection_status(reason)),
            Progress::Done(chunk) => {
                Authorizer::new(member).recheck_read(permit, caller, Action::Range(request)).await?;
                let is_last = chunk.end.is_some();
                add(&stats.ranges, 1);
                stats.range.observe(true, started.elapsed());
                let response = pb::RangeResponse {
                    header: chunk.end.as_ref().map(|end| member.header(end.revision)),
                    kvs: chunk.kvs.into_iter().map(key_value).collect(),
                    more: chunk.end.as_ref().is_some_and(|end| end.more),
                    count: chunk.end.as_ref().map_or(0, |end| end.count),
                };
                let encoded_len = prost::Message::encoded_len(&response);
                // This chunk and a queued one are decoded, and the transport holds an encoded one.
                let bytes = 3 * encoded_len + 2 * size_of_val(response.kvs.as_slice());
                // Streams that all wait for more memory while they hold some would deadlock.
                if 1 < response.kvs.len() && reply_permit.holds_memory() && !reply_permit.try_grow_to(bytes) {
                    size.halve(response.kvs.len());
                    read = chunk_start.clone();
                    continue;
                }
                let refuse = |reason| member.reply_budget().refuse(reason, None);
                match reply_permit.grow_to(bytes).await {
                    Err(BudgetExhausted::Crowded) => {
                        drop(response);
                        read = chunk_start.clone();
                        reply_permit.wait_for_turn().await.map_err(refuse)?;
                        continue;
                    }
                    result => result.map_err(refuse)?,
                }
                size.on_chunk(encoded_len);
                chunk_start = read.clone();
                reply_permit.pause();
                let message = pb::RangeStreamResponse { range_response: Some(response) };
                if chunks.send(Ok(message)).await.is_err() || is_last {
                    return Ok(());
                }
                member.shedder().next_turn(&mut large_read).await?;
                started = Instant::now();
            }
        }
    }
}
