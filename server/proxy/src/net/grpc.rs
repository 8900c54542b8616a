//! Routes gRPC requests. Methods that are neither coalesced nor namespaced are forwarded without decoding.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Poll, ready};

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use detcd_io::memory::{Consumer, MemoryBudget, Shares};
use detcd_node::frontend::Admission;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::schema::{METHODS, Method};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::StreamBody;
use prometheus::{IntCounterVec, register_int_counter_vec};
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Code, Status};

use super::account::Account;
use super::cluster::{AUTHENTICATE, Cluster, KEEP_ALIVE, MEMBER_LIST, WATCH};
use super::flags::Flags;
use super::pool::{RANGE, TXN};
use super::registry::Registry;
use super::renewals;
use super::wire::{Budget, Reader, decode, frame, rewrite};
use crate::service::{Messages, Proxy, retryable};
use crate::state::{Caller, prefix};

/// gRPC's default limit for a request. A higher `--max-send-bytes` raises it.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// The limit for all buffered requests.
const REQUESTS_BYTES_MAX: usize = 256 << 20;
/// The members' `--max-txn-ops` is unknown. This many operations fit into [`REQUESTS_BYTES_MAX`] when decoded.
const TXN_OPS_MAX: usize = 1 << 18;
/// The limit for the gRPC streams of all clients.
const STREAMS_MAX: usize = 1 << 17;
/// A fraction of it, so that one connection cannot lock out the others.
pub(super) const CONNECTION_STREAMS_MAX: u32 = STREAMS_MAX as u32 / 8;
/// The proxy is unhealthy while a request of this cost does not fit.
const SMALL_REQUEST_BYTES: usize = 4 << 10;
/// Renewals in flight per client stream.
const RENEWALS_MAX: usize = 1024;
/// Renewals in flight for all streams.
const SHARED_RENEWALS_MAX: usize = 16 << 10;
/// What each stream may have beyond that, so that stalled clients cannot block it.
const RESERVED_RENEWALS: usize = 64;
/// A message up to this size is copied, to share an HTTP/2 frame with its prefix.
const COPY_BYTES_MAX: usize = 4 << 10;

pub(super) struct Server {
    pub(super) cluster: Arc<Cluster>,
    pub(super) proxy: Arc<Proxy>,
    pub(super) registry: Registry,
    account: Arc<Account>,
    admission: Admission,
    /// Limits only the size of a message, because `admission` has charged it.
    budget: Budget,
    streams: Arc<Semaphore>,
    renewals: Arc<Semaphore>,
    linearizes_reads: bool,
    started: IntCounterVec,
    handled: IntCounterVec,
}

/// Counts a call as handled when it is dropped.
struct Call {
    server: Arc<Server>,
    labels: [&'static str; 3],
    /// `None` until the response ends.
    code: Option<Code>,
    /// `None` if there are too many streams.
    slot: Option<OwnedSemaphorePermit>,
}

impl Call {
    fn start(server: &Arc<Server>, method: &Method) -> Self {
        let (service, name) = method.path[1..].split_once('/').unwrap_or_default();
        let kind = match (method.takes_stream, method.gives_stream) {
            (true, _) => "bidi_stream",
            (_, true) => "server_stream",
            _ => "unary",
        };
        server.started.with_label_values(&[kind, service, name]).inc();
        let slot = Arc::clone(&server.streams).try_acquire_owned().ok();
        Self { server: Arc::clone(server), labels: [kind, service, name], code: None, slot }
    }

    fn respond(mut self, result: Result<Messages<Bytes>, Status>) -> Response {
        let mut chunks = match result {
            Ok(chunks) => chunks,
            Err(status) => return self.finish(status).into_http(),
        };
        let frames = stream::poll_fn(move |context| {
            if self.code.is_some() {
                return Poll::Ready(None);
            }
            let chunk = ready!(chunks.poll_next_unpin(context)).unwrap_or_else(|| Err(Status::ok("")));
            Poll::Ready(Some(Ok::<_, Infallible>(chunk.map(Frame::data).unwrap_or_else(|status| {
                let mut trailers = HeaderMap::new();
                self.finish(status).add_header(&mut trailers).expect("a status is percent-encoded");
                Frame::trailers(trailers)
            }))))
        });
        let mut response = Response::new(Body::new(StreamBody::new(frames)));
        response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
        response
    }

    fn finish(&mut self, status: Status) -> Status {
        self.code = Some(status.code());
        status
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let code = match self.code {
            Some(Code::Ok) => "OK",
            Some(Code::Cancelled) | None => "Canceled",
            Some(code) => &format!("{code:?}"),
        };
        let [kind, service, name] = self.labels;
        self.server.handled.with_label_values(&[kind, service, name, code]).inc();
    }
}

/// Frames one message that consists of `parts`.
fn framed(parts: &[Bytes]) -> Messages<Bytes> {
    let length = parts.iter().map(Bytes::len).sum();
    let mut chunks = [&[Bytes::copy_from_slice(&prefix(length))], parts].concat();
    if length <= COPY_BYTES_MAX {
        chunks = vec![chunks.concat().into()];
    }
    stream::iter(chunks).map(Ok).boxed()
}

/// Clears the serializable flag of reads. A nested transaction is never serializable.
fn linearize(path: &str, message: Bytes) -> Result<Bytes, Status> {
    match path {
        RANGE | "/etcdserverpb.KV/RangeStream" => {
            rewrite(message, |range: &mut pb::RangeRequest| range.serializable = false)
        }
        TXN => rewrite(message, |txn: &mut pb::TxnRequest| {
            for op in txn.success.iter_mut().chain(&mut txn.failure) {
                if let Some(pb::request_op::Request::RequestRange(range)) = &mut op.request {
                    range.serializable = false;
                }
            }
        }),
        _ => Ok(message),
    }
}

impl Server {
    pub(super) fn new(account: Arc<Account>, proxy: Arc<Proxy>, registry: Registry, flags: &Flags) -> Self {
        let labels = ["grpc_type", "grpc_service", "grpc_method", "grpc_code"];
        let counter = |name, help, labels| register_int_counter_vec!(name, help, labels).expect("the name is unique");
        let request_bytes_max = REQUEST_BYTES_MAX.max(account.cluster.pool.send_bytes_max);
        let requests_bytes_max = REQUESTS_BYTES_MAX.max(request_bytes_max);
        let shares = Shares::default().with(Consumer::Requests, requests_bytes_max);
        let memory = MemoryBudget::new(shares.with(Consumer::Watchers, REQUESTS_BYTES_MAX));
        Self {
            cluster: Arc::clone(&account.cluster),
            account,
            proxy,
            registry,
            admission: Admission::new(memory, request_bytes_max, TXN_OPS_MAX),
            budget: Budget::new(request_bytes_max, Semaphore::MAX_PERMITS),
            streams: Arc::new(Semaphore::new(STREAMS_MAX)),
            renewals: Arc::new(Semaphore::new(SHARED_RENEWALS_MAX)),
            linearizes_reads: flags.boolean("experimental-serializable-ordering"),
            started: counter("grpc_server_started_total", "RPCs started.", &labels[..3]),
            handled: counter("grpc_server_handled_total", "RPCs completed, by status code.", &labels),
        }
    }

    /// Whether even a small request would be rejected.
    pub(super) fn is_overloaded(&self) -> bool {
        self.streams.available_permits() == 0
            || self.admission.memory.try_charge(Consumer::Requests, SMALL_REQUEST_BYTES).is_none()
    }

    pub(super) async fn handle(self: &Arc<Self>, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let Some(method) = METHODS.iter().find(|method| method.path == head.uri.path()) else {
            return Status::unimplemented(format!("unknown method {}; connect to a member", head.uri.path()))
                .into_http();
        };
        let token = ["token", "authorization"].into_iter().find_map(|name| head.headers.get(name));
        let caller = Caller {
            token: token.filter(|token| !token.is_empty()).map(|token| Bytes::copy_from_slice(token.as_bytes())),
            requires_leader: head.headers.get("hasleader").is_some_and(|value| value == "true"),
        };
        let call = Call::start(self, method);
        if call.slot.is_none() {
            return call.respond(Err(Status::unavailable("grpc-proxy: too many streams; use more proxies")));
        }
        let (body, _charge) = match Box::pin(self.admission.admit(Request::from_parts(head, body))).await {
            Ok(admitted) => admitted,
            Err(status) => return call.respond(Err(retryable(status))),
        };
        let requests = Reader::new(body, &self.budget, false);
        call.respond(match method.path {
            WATCH => Ok(self.proxy.watch(caller, requests.decoded())),
            KEEP_ALIVE => Ok(self.keep_alive(caller, requests.decoded())),
            path => Box::pin(self.single_request(path, caller, requests)).await,
        })
    }

    fn keep_alive(&self, caller: Caller, requests: Messages<pb::LeaseKeepAliveRequest>) -> Messages<Bytes> {
        let proxy = Arc::clone(&self.proxy);
        let shared = Arc::clone(&self.renewals);
        let reserved = Arc::new(Semaphore::new(RESERVED_RENEWALS));
        let admitted = requests.then(move |request| {
            let slot = Arc::clone(&shared).try_acquire_owned().ok();
            let reserved = Arc::clone(&reserved);
            async move { (request, if slot.is_some() { slot } else { reserved.acquire_owned().await.ok() }) }
        });
        let renew = move |id| {
            let proxy = Arc::clone(&proxy);
            let caller = caller.clone();
            async move { proxy.renew(caller, id).await }
        };
        renewals::in_order(admitted, RENEWALS_MAX, renew).map_ok(|response| frame(&response.encode_to_vec())).boxed()
    }

    async fn single_request(
        &self,
        path: &'static str,
        caller: Caller,
        requests: Reader,
    ) -> Result<Messages<Bytes>, Status> {
        let mut message = requests.single().await?;
        if self.linearizes_reads {
            message = linearize(path, message)?;
        }
        Ok(match path {
            RANGE => match decode::<pb::RangeRequest>(message.clone())? {
                request if request.serializable => framed(&self.proxy.range(caller, request).await?),
                _ => framed(&[self.cluster.fetch(path, &caller, message).await?]),
            },
            MEMBER_LIST if !self.registry.address.is_empty() => {
                framed(&[self.registry.member_list(&self.account).await.encode_to_vec().into()])
            }
            // Clients log in before they resume a watch or keep-alive stream, without a deadline.
            AUTHENTICATE => framed(&[self.cluster.fetch(path, &caller, message).await?]),
            _ => {
                let responses = self.cluster.forward(path, &caller, message).await?;
                responses.map_ok(|message| framed(&[message])).try_flatten().boxed()
            }
        })
    }
}
