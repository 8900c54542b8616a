//! Converts the engine's replies into etcd responses: revisions are resolved to rows, and ranges inside transactions
//! are evaluated at their read points.
//!
//! Rows are read here, outside apply and only on the responding member, in bounded batches with a yield between them.

use std::sync::Arc;

use detcd_core::apply::permit::Action;
use detcd_core::command::RangeRequest;
use detcd_core::ids::Revision;
use detcd_core::mvcc::range::{RESULT_OVERHEAD_BYTES, STEP_BYTES};
use detcd_core::mvcc::{KeyValue, Progress, RangeRead, RangeReply, ReadPoint, View as _};
use detcd_core::reply::{DeleteRangeReply, OpReply, PutReply, RangeAt, Rejected, TxnReply};
use detcd_io::clock::Instant;
use detcd_io::limits;
use detcd_io::mutants::mutated;
use detcd_io::stats::{add, slow};
use detcd_io::store::ReadView;
use detcd_io::store::backend::Backend;
use detcd_io::store::compaction::Pin;
use detcd_io::turn;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::mvccpb;
use tonic::{Response, Status};

use crate::auth::Caller;
use crate::context::ServerContext;
use crate::respond::chunked_reply::{AcceptsChunks, EncodedLists, HasLists, LEAST_BYTES, List};
use crate::respond::reply_budget::{ReplyPermit, SharedPermit};
use crate::status;
use crate::timeline::Phase;

/// The fixed cost that a previous key-value adds to a batch: reading a row is as much work as copying this many bytes.
const ROW_BYTES: usize = 8 << 10;

/// Converts a stored key-value to its protobuf form.
#[must_use]
pub fn key_value(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: kv.created,
        mod_revision: kv.modified,
        version: kv.version,
        value: kv.value,
        lease: kv.lease.0,
    }
}

fn revision_header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..pb::ResponseHeader::default() })
}

/// Builds the response to one request, and holds its memory charge until dropped.
pub struct ReplyBuilder<'a, B> {
    member: &'a ServerContext<B>,
    view: ReadView<B>,
    held: ReplyPermit<'a>,
    /// The revision of the write being responded to; `None` for a read.
    applied: Option<i64>,
    held_bytes: usize,
    /// Bytes read since the last yield, not counting the intermediate steps of a range.
    turn_bytes: usize,
    chunks: Option<AcceptsChunks>,
    lists: EncodedLists,
}

impl<'a, B: Backend> ReplyBuilder<'a, B> {
    /// Creates a builder over the current store view. With `chunks`, a large response is complete only after
    /// [`Self::respond`].
    #[must_use]
    pub fn new(member: &'a ServerContext<B>, chunks: Option<AcceptsChunks>) -> Self {
        let (view, held) = (member.store().view(), member.reply_budget().enter());
        Self { member, view, held, applied: None, held_bytes: 0, turn_bytes: 0, chunks, lists: EncodedLists::default() }
    }

    /// Marks this as the response to a write that was applied at `revision`.
    #[must_use]
    pub const fn after_write(mut self, revision: i64) -> Self {
        self.applied = Some(revision);
        self
    }

    /// Finishes the response, which keeps its memory charge until the client has read it.
    ///
    /// # Errors
    /// The response exceeds the maximum gRPC message size.
    pub fn respond<T: HasLists>(self, mut message: T) -> Result<Response<T>, Status> {
        let chunked = self.lists.finish(&mut message)?;
        let mut response = Response::new(message);
        let charge = self.held.into_charge();
        if let Some(chunked) = chunked {
            chunked.hold(charge, self.member.reply_budget().clone());
            response.extensions_mut().insert(chunked);
        } else if let Some(kept) = charge.map(|charge| SharedPermit::new(charge.into())) {
            if mutated!(ReplyRoomKept) {
                std::mem::forget(Arc::clone(&kept));
            }
            response.extensions_mut().insert(kept);
        }
        Ok(response)
    }

    #[must_use]
    pub const fn view(&self) -> &ReadView<B> {
        &self.view
    }

    /// Runs a range read to completion.
    async fn range(&mut self, mut read: RangeRead) -> Result<RangeReply, Status> {
        add(&self.member.store().stats().ranges, 1);
        let before = self.held_bytes;
        loop {
            let progress = read.advance(&self.view, limits::READ_KEYS_PER_TURN);
            self.hold(before + read.memory_bytes()).await?;
            match progress.map_err(|fault| self.member.fail(fault))? {
                Progress::Done(mut reply) => {
                    self.encode_if_large(List::Found, || std::mem::take(&mut reply.kvs));
                    self.lists.end_list();
                    self.spend(read.held_bytes()).await;
                    return Ok(reply);
                }
                Progress::Rejected(why) => return Err(status::status(status::rejected(why))),
                Progress::More => {
                    self.encode_if_large(List::Found, || read.take_results());
                    turn::end().await;
                }
            }
        }
    }

    /// Moves the key-values read so far out of the reply and encodes them, if the response is chunked.
    fn encode_if_large(&mut self, list: List, take: impl FnOnce() -> Vec<KeyValue>) {
        if self.chunks.is_some() && LEAST_BYTES <= self.held_bytes {
            self.lists.extend(list, &take().into_iter().map(key_value).collect::<Vec<_>>());
        }
    }

    /// Counts `bytes` as read, and yields once a full batch has been read.
    async fn spend(&mut self, bytes: usize) {
        self.turn_bytes += bytes;
        if STEP_BYTES <= self.turn_bytes {
            self.turn_bytes = 0;
            turn::end().await;
        }
    }

    async fn hold(&mut self, bytes: usize) -> Result<(), Status> {
        self.held_bytes = bytes;
        let grown = self.held.grow_to(bytes).await;
        grown.map_err(|why| self.member.reply_budget().refuse(why, self.applied))
    }

    /// Evaluates a range of a transaction at its read point. The response header has only a revision.
    async fn range_at(&mut self, at: &RangeAt) -> Result<pb::RangeResponse, Status> {
        let read = RangeRead::new(&at.request, &at.point).map_err(|why| status::status(status::rejected(why)))?;
        let mut response = range_response(self.range(read).await?);
        let revision = response.header.take().map_or(0, |header| header.revision);
        response.header = revision_header(revision);
        Ok(response)
    }

    /// Builds the response to a put, standalone or in a transaction.
    ///
    /// # Errors
    /// A fatal local error, or the previous value exceeds the memory budget.
    pub async fn put(&mut self, reply: &PutReply) -> Result<pb::PutResponse, Status> {
        let prev_kv = self.previous(List::Replaced, reply.prev.as_slice()).await?.pop();
        Ok(pb::PutResponse { header: revision_header(reply.revision), prev_kv })
    }

    /// Reads the row that a command replaced. It is missing only if a compaction timed out waiting for this response.
    fn prev(&self, at: Revision) -> Result<KeyValue, Status> {
        self.view.row(at).map_err(|fault| {
            let is_swept = at <= Revision::end_of(self.view.swept());
            if is_swept { status::status(status::rejected(Rejected::Compacted)) } else { self.member.fail(fault) }
        })
    }

    /// Reads the rows that a command replaced, and returns those that were not already encoded into chunks.
    async fn previous(&mut self, list: List, rows: &[Revision]) -> Result<Vec<mvccpb::KeyValue>, Status> {
        let mut kvs = Vec::new();
        for row in rows {
            let kv = self.prev(*row)?;
            let bytes = kv.key.len() + kv.value.len();
            self.hold(self.held_bytes + bytes + RESULT_OVERHEAD_BYTES).await?;
            kvs.push(kv);
            if STEP_BYTES <= self.turn_bytes + bytes + ROW_BYTES {
                self.encode_if_large(list, || std::mem::take(&mut kvs));
            }
            self.spend(bytes + ROW_BYTES).await;
        }
        self.encode_if_large(list, || std::mem::take(&mut kvs));
        self.lists.end_list();
        Ok(kvs.into_iter().map(key_value).collect())
    }

    /// Builds the response to a range delete.
    ///
    /// # Errors
    /// A fatal local error, or the response exceeds the memory budget.
    pub async fn delete_range(&mut self, reply: &DeleteRangeReply) -> Result<pb::DeleteRangeResponse, Status> {
        let prev_kvs = self.previous(List::Deleted, &reply.prev).await?;
        Ok(pb::DeleteRangeResponse { header: revision_header(reply.revision), deleted: reply.deleted, prev_kvs })
    }

    /// Builds the response to a transaction, including nested transactions.
    ///
    /// # Errors
    /// A fatal local error, or the response exceeds the memory budget.
    pub async fn txn(&mut self, reply: &TxnReply) -> Result<pb::TxnResponse, Status> {
        let mut responses = Vec::with_capacity(reply.responses.len());
        for op in &reply.responses {
            responses.push(self.op(op).await?);
        }
        Ok(pb::TxnResponse { header: revision_header(reply.revision), succeeded: reply.succeeded, responses })
    }

    async fn op(&mut self, op: &OpReply) -> Result<pb::ResponseOp, Status> {
        use pb::response_op::Response;
        let response = match op {
            OpReply::Range(at) => Some(Response::ResponseRange(self.range_at(at).await?)),
            OpReply::Put(reply) => Some(Response::ResponsePut(self.put(reply).await?)),
            OpReply::DeleteRange(reply) => Some(Response::ResponseDeleteRange(self.delete_range(reply).await?)),
            OpReply::Txn(reply) => Some(Response::ResponseTxn(Box::pin(self.txn(reply)).await?)),
            OpReply::Empty => None,
        };
        Ok(pb::ResponseOp { response })
    }
}

impl<B: Backend> ServerContext<B> {
    /// Serves a validated range request and records its metrics. The returned builder holds the response's memory
    /// charge. For `chunks`, see [`ReplyBuilder::new`].
    ///
    /// # Errors
    /// No leader within the timeout, permission denied, an unavailable revision, or a fatal local error.
    pub async fn range(
        &self,
        caller: &Caller,
        request: &RangeRequest,
        chunks: Option<AcceptsChunks>,
    ) -> Result<(RangeReply, ReplyBuilder<'_, B>), Status> {
        let asked = Instant::now();
        let answered = self.range_uncounted(caller, request, chunks).await;
        let took = asked.elapsed();
        self.counters().ranges.observe(answered.is_ok(), took);
        self.store().stats().slow.look_at(took, || slow::range(&request.key, &request.range_end));
        answered
    }

    /// Waits until a read may start. A linearizable read waits for ReadIndex; a serializable read waits only for a
    /// snapshot installation in progress.
    pub(crate) async fn until_readable(&self, caller: &Caller, is_serializable: bool) -> Result<Option<Pin>, Status> {
        if is_serializable {
            return Ok(Some(self.store().pin_installed().await));
        }
        self.read_barrier(caller).await.map(|()| None)
    }

    async fn range_uncounted(
        &self,
        caller: &Caller,
        request: &RangeRequest,
        chunks: Option<AcceptsChunks>,
    ) -> Result<(RangeReply, ReplyBuilder<'_, B>), Status> {
        let _pin = self.until_readable(caller, request.serializable).await?;
        let permit = self.permit(caller, Action::Range(request)).await?;
        caller.enter(Phase::Store);
        let began = Instant::now();
        let mut replier = ReplyBuilder::new(self, chunks);
        let mut point = ReadPoint::now(replier.view());
        if request.serializable && mutated!(SerializableBehind) {
            point.revision = point.compacted.max(point.revision - 1).max(1);
            point.at = Revision::end_of(point.revision);
        }
        let read = match RangeRead::new(request, &point) {
            Ok(read) => replier.range(read).await,
            Err(why) => Err(status::status(status::rejected(why))),
        };
        self.store().stats().range.observe(read.is_ok(), began.elapsed());
        caller.enter(Phase::Other);
        self.recheck(&permit)?;
        read.map(|reply| (reply, replier))
    }
}

/// Converts a range result to its protobuf form. The header has only a revision.
#[must_use]
pub fn range_response(reply: RangeReply) -> pb::RangeResponse {
    pb::RangeResponse {
        header: revision_header(reply.revision),
        kvs: reply.kvs.into_iter().map(key_value).collect(),
        more: reply.more,
        count: reply.count,
    }
}
