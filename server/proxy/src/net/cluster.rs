//! Calls to the cluster, within the namespace. Only reads, logins and lease renewals are retried.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use prost::Message;
use tokio::sync::mpsc;
use tonic::{Code, Status};

use super::flags::Flags;
use super::namespace::Namespace;
use super::pool::{Member, Pool, RANGE, TXN};
use super::wire::{Reader, decode, frame};
use crate::service::{Messages, NO_LEADER, Reply, Upstream, lock};
use crate::state::{Caller, Epoch};

pub(super) const WATCH: &str = "/etcdserverpb.Watch/Watch";
pub(super) const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
pub(super) const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";
pub(super) const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
const RETRIES: usize = 2;
const IDLE_STREAMS_MAX: usize = 64;
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// After this time, a renewal also goes to a second member. A short lease would not outlast the health check.
const HEDGE_DELAY: Duration = Duration::from_millis(700);

/// A keep-alive stream. It carries one renewal at a time, because an error ends it and must reach the right client.
struct KeepAliveStream {
    caller: Caller,
    member: Member,
    requests: mpsc::Sender<Bytes>,
    responses: Reader,
}

pub(super) struct Cluster {
    pub(super) pool: Arc<Pool>,
    namespace: Namespace,
    writes: AtomicU64,
    /// Each with whether it was already idle at the last check.
    idle_streams: Mutex<VecDeque<(KeepAliveStream, bool)>>,
}

impl Cluster {
    pub(super) fn new(pool: Arc<Pool>, flags: &Flags) -> Self {
        let namespace = Namespace(flags.text("namespace").to_owned().into());
        Self { pool, namespace, writes: AtomicU64::new(0), idle_streams: Mutex::default() }
    }

    fn request_body(&self, path: &str, message: Bytes) -> Result<Bytes, Status> {
        let message = self.namespace.request(path, message)?;
        let length = message.len();
        let max = self.pool.send_bytes_max;
        if max < length {
            return Err(Status::resource_exhausted(format!(
                "trying to send message larger than max ({length} vs. {max})"
            )));
        }
        Ok(frame(&message))
    }

    fn responses(&self, path: &'static str, reader: Reader) -> Messages<Bytes> {
        let namespace = self.namespace.clone();
        reader.messages().map(move |message| namespace.response(path, message?)).boxed()
    }

    /// Sends a request once.
    pub(super) async fn forward(
        &self,
        path: &'static str,
        caller: &Caller,
        message: Bytes,
    ) -> Result<Messages<Bytes>, Status> {
        let body = self.request_body(path, message)?;
        let reader = self.pool.send(self.pool.pick(caller).await?, path, caller, body.into()).await;
        if matches!(path, "/etcdserverpb.KV/Put" | "/etcdserverpb.KV/DeleteRange" | TXN) {
            self.writes.fetch_add(1, Ordering::SeqCst);
        }
        Ok(self.responses(path, reader?))
    }

    /// Sends a unary request that is safe to repeat.
    pub(super) async fn fetch(&self, path: &str, caller: &Caller, message: Bytes) -> Result<Bytes, Status> {
        let body = &self.request_body(path, message)?;
        let send =
            |member| async move { self.pool.send(member, path, caller, body.clone().into()).await?.single().await };
        self.namespace.response(path, self.with_retries(caller, send).await?)
    }

    /// Like [`Self::fetch`], with decoded messages.
    pub(super) async fn call<T: Message + Default>(
        &self,
        path: &str,
        caller: Caller,
        request: impl Message,
    ) -> Result<T, Status> {
        decode(self.fetch(path, &caller, request.encode_to_vec().into()).await?)
    }

    async fn with_retries<T, F>(&self, caller: &Caller, send: impl Fn(Member) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut retries = RETRIES;
        loop {
            let member = self.pool.pick(caller).await?;
            match self.while_usable(&member, send(member.clone())).await {
                Err(status) if retries > 0 && status.code() == Code::Unavailable && status.message() != NO_LEADER => {
                    retries -= 1
                }
                result => return result,
            }
        }
    }

    async fn while_usable<T>(
        &self,
        member: &Member,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::select! {
            biased;
            status = self.pool.unusable(member) => Err(status),
            result = call => result,
        }
    }

    /// Reads the response to a renewal, and keeps the stream for reuse.
    async fn finish_renewal(&self, mut stream: KeepAliveStream) -> Result<pb::LeaseKeepAliveResponse, Status> {
        let response = self.while_usable(&stream.member, stream.responses.message()).await?;
        let response = response.ok_or_else(|| Status::unavailable("grpc-proxy: the keep-alive stream ended; retry"))?;
        let mut idle_streams = lock(&self.idle_streams);
        idle_streams.push_front((stream, false));
        idle_streams.truncate(IDLE_STREAMS_MAX);
        decode(response)
    }

    fn take_idle_stream(&self, caller: &Caller) -> Option<KeepAliveStream> {
        let mut idle_streams = lock(&self.idle_streams);
        let index = idle_streams.iter().position(|(stream, _)| stream.caller == *caller)?;
        idle_streams.remove(index).map(|(stream, _)| stream)
    }

    /// Idle streams count against a member's `--max-concurrent-streams`, and could block all other requests.
    pub(super) async fn close_idle_streams(self: Arc<Self>) {
        loop {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            lock(&self.idle_streams).retain_mut(|(_, was_idle)| !std::mem::replace(was_idle, true));
        }
    }
}

impl Upstream for Cluster {
    fn epoch(&self) -> Epoch {
        Epoch { connections: self.pool.connections.load(Ordering::SeqCst), writes: self.writes.load(Ordering::SeqCst) }
    }

    fn range(&self, caller: Caller, request: pb::RangeRequest) -> Reply<'_, pb::RangeResponse> {
        self.call(RANGE, caller, request).boxed()
    }

    fn txn(&self, caller: Caller, request: pb::TxnRequest) -> Reply<'_, pb::TxnResponse> {
        self.call(TXN, caller, request).boxed()
    }

    fn renew(&self, caller: Caller, id: i64) -> Reply<'_, pb::LeaseKeepAliveResponse> {
        Box::pin(async move {
            let caller = &caller;
            let request = &frame(&pb::LeaseKeepAliveRequest { id }.encode_to_vec());
            let send = |member: Member| async move {
                let (requests, mut later) = mpsc::channel(1);
                let body =
                    stream::iter([request.clone()]).chain(stream::poll_fn(move |context| later.poll_recv(context)));
                let body = Body::from_stream(body.map(Ok::<_, Status>));
                let responses = self.pool.send(member.clone(), KEEP_ALIVE, caller, body).await?;
                self.finish_renewal(KeepAliveStream { caller: caller.clone(), member, requests, responses }).await
            };
            let awaited = Mutex::new(None);
            let first = async {
                if let Some(stream) = self.take_idle_stream(caller) {
                    *lock(&awaited) = Some(stream.member.clone());
                    // An idle stream may have failed earlier, so only the error of a new one is reported.
                    if stream.requests.try_send(request.clone()).is_ok()
                        && let Ok(response) = self.finish_renewal(stream).await
                    {
                        return Ok(response);
                    }
                }
                let send_first = |member: Member| {
                    *lock(&awaited) = Some(member.clone());
                    send(member)
                };
                self.with_retries(caller, send_first).await
            };
            let hedged = async {
                tokio::time::sleep(HEDGE_DELAY).await;
                let awaited = lock(&awaited).take()?;
                Box::pin(send(self.pool.pick_other(&awaited)?)).await.ok()
            };
            tokio::select! {
                biased;
                result = first => result,
                Some(response) = hedged => Ok(response),
            }
        })
    }

    fn watch(
        &self,
        caller: Caller,
        requests: BoxStream<'static, pb::WatchRequest>,
    ) -> Reply<'_, Messages<pb::WatchResponse>> {
        let namespace = self.namespace.clone();
        let encode = move |request: pb::WatchRequest| namespace.request(WATCH, request.encode_to_vec().into());
        let body = Body::from_stream(requests.map(move |request| encode(request).map(|message| frame(&message))));
        Box::pin(async move {
            let member = self.pool.pick(&caller).await?;
            let reader = self.while_usable(&member, self.pool.send(member.clone(), WATCH, &caller, body)).await?;
            let responses = self.responses(WATCH, reader).map(|message| decode(message?));
            Ok(responses.take_until(self.pool.unusable(&member)).boxed())
        })
    }
}
