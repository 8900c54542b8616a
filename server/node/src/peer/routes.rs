//! HTTP handlers of the Raft transport: streams and posted messages. Status codes, messages, headers and the order of
//! the checks match etcd.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{ALLOW, CONTENT_TYPE, HeaderValue, LOCATION};
use axum::http::{HeaderMap, Method, Request, Response, StatusCode};
use axum::routing::{any, get};
use bytes::{Bytes, BytesMut};
use detcd_common::log::timestamp;
use detcd_common::program::VERSION;
use detcd_core::ids::MemberId;
use detcd_core::raft::Message;
use detcd_io::copier::Format;
use detcd_io::peer::body_budget::BodyCharge;
use detcd_io::peer::codec::{self, Decoded, Envelope};
use detcd_io::peer::inbox::message_size;
use detcd_io::peer::stream::Kind;
use detcd_io::peer::{Incoming, PeerStatus, limits};
use detcd_io::stats::add;
use http_body::Frame;
use http_body_util::BodyExt as _;
use tokio::time::timeout;

use super::receive::{self, snapshot};
use super::{Network, headers, sender_members, timeouts};
use crate::http::text;

/// The routes under `/raft`.
pub(crate) fn router(network: Network) -> Router {
    Router::new()
        .route("/raft", any(post))
        .route(receive::path(Format::Bbolt), any(|network, request| snapshot(network, request, Format::Bbolt)))
        .route(receive::path(Format::Rows), any(|network, request| snapshot(network, request, Format::Rows)))
        .route("/raft/probing", any(probing))
        .route(sender_members::PATH, get(sender_members::serve))
        .route("/raft/stream", any(redirect_to_slash))
        .route("/raft/stream/", any(stream))
        .route("/raft/stream/{*of}", any(stream))
        .with_state(network)
}

/// Response extension that closes the connection instead of sending the response.
#[derive(Clone, Copy, Debug)]
pub(super) struct AbortConnection;

/// Returns a placeholder response that closes the connection.
pub(super) fn abort_connection() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    response.extensions_mut().insert(AbortConnection);
    response
}

/// A response without a body.
pub(super) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// Go's redirect to the same path with a trailing slash. For GET, the body has an HTML link.
async fn redirect_to_slash(method: Method) -> Response<Body> {
    let mut response = empty(StatusCode::TEMPORARY_REDIRECT);
    response.headers_mut().insert(LOCATION, HeaderValue::from_static("/raft/stream/"));
    if method == Method::GET {
        *response.body_mut() = Body::from("<a href=\"/raft/stream/\">Temporary Redirect</a>.\n\n");
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    }
    response
}

/// Returns a 405 response unless the method is `allowed`. This check comes first.
pub(super) fn require_method(method: &Method, allowed: &Method) -> Option<Response<Body>> {
    if method == allowed {
        return None;
    }
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n".to_owned());
    let allowed = HeaderValue::from_str(allowed.as_str()).expect("a method name is a valid header value");
    response.headers_mut().insert(ALLOW, allowed);
    Some(response)
}

impl Network {
    /// Returns the rejection for a request from an incompatible version or another cluster.
    pub(super) fn check_headers(&self, headers: &HeaderMap) -> Option<Response<Body>> {
        let reason = headers::check(headers, self.shared.directory.cluster()).err()?;
        tracing::warn!(from = headers::text(headers, &headers::FROM), ?reason, "rejected request from remote peer");
        Some(match reason.text() {
            Some(message) => text(StatusCode::PRECONDITION_FAILED, message.to_owned()),
            None => abort_connection(),
        })
    }

    /// Registers the sender of a POST so that it can receive responses, and records what it announces.
    pub(super) fn register_sender(&self, headers: &HeaderMap) {
        let id = headers::text(headers, &headers::FROM).and_then(headers::parse_id);
        if let (Some(id), Some(urls)) = (id, headers::text(headers, &headers::PEER_URLS)) {
            self.add_unknown_peer(id, urls);
        }
        if let Some(remote) = id.and_then(|id| self.any_remote(id)) {
            remote.record_started(headers);
        }
        if let Some(remote) = id.and_then(|id| self.peer(id)) {
            remote.snapshots.set_format(headers::snapshot_format(headers));
        }
    }

    /// Adds the cluster ID header.
    pub(super) fn with_cluster_id(&self, mut response: Response<Body>) -> Response<Body> {
        response.headers_mut().insert(headers::CLUSTER, headers::id_value(self.shared.directory.cluster()));
        response
    }
}

async fn probing() -> Response<Body> {
    let now = timestamp(std::time::SystemTime::now());
    let mut response = Response::new(Body::from(format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n")));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

async fn stream(State(network): State<Network>, request: Request<Body>) -> Response<Body> {
    if let Some(rejection) = require_method(request.method(), &Method::GET) {
        return rejection;
    }
    let mut response = open_stream(&network, request.uri().path(), request.headers());
    response.headers_mut().insert(headers::SERVER_VERSION, HeaderValue::from_static(VERSION));
    network.with_cluster_id(response)
}

/// Returns the response that carries the stream, or the rejection.
fn open_stream(network: &Network, path: &str, headers: &HeaderMap) -> Response<Body> {
    if let Some(rejection) = network.check_headers(headers) {
        return rejection;
    }
    let not_found = |message: &str| text(StatusCode::NOT_FOUND, format!("{message}\n"));
    let parsed = Kind::ALL.into_iter().find_map(|kind| Some((kind, path.strip_prefix(kind.path())?)));
    let Some((kind, id)) = parsed.filter(|(_, id)| !id.contains('/')) else { return not_found("invalid path") };
    let Some(id) = headers::parse_id(id) else { return not_found("invalid from") };
    if network.shared.directory.status_of(id) == PeerStatus::Removed {
        return text(StatusCode::GONE, "removed member\n".to_owned());
    }
    let Some(remote) = network.peer(id) else {
        if let Some(urls) = headers::text(headers, &headers::PEER_URLS) {
            network.add_unknown_peer(id, urls);
        }
        return not_found("error sender not found");
    };
    if headers::text(headers, &headers::TO) != Some(&format!("{:x}", network.shared.directory.member().0)) {
        // Bitnami's entry script waits for this message.
        tracing::warn!(from = %id, to = headers::text(headers, &headers::TO), "ignored streaming request; ID mismatch");
        return text(StatusCode::PRECONDITION_FAILED, "to field mismatch\n".to_owned());
    }
    remote.snapshots.set_format(headers::snapshot_format(headers));
    remote.set_capabilities(headers::capabilities(headers));
    let mut response = Response::new(Body::new(remote.attach_stream(kind)));
    remote.announce_started(response.headers_mut());
    // Tells the server to move this connection to the streams task.
    response.extensions_mut().insert(network.shared.streams.clone());
    response
}

async fn post(State(network): State<Network>, request: Request<Body>) -> Response<Body> {
    if let Some(rejection) = require_method(request.method(), &Method::POST) {
        return rejection;
    }
    network.with_cluster_id(handle_post(&network, request).await)
}

async fn handle_post(network: &Network, request: Request<Body>) -> Response<Body> {
    let (head, body) = request.into_parts();
    if let Some(rejection) = network.check_headers(&head.headers) {
        return rejection;
    }
    network.register_sender(&head.headers);
    let bad_request = |message: &str| text(StatusCode::BAD_REQUEST, format!("{message}\n"));
    let mut charge = network.shared.bodies.open();
    let bytes = match read_all(body, &mut charge).await {
        Ok(data) => data,
        Err(BodyError::OverBudget) => return no_memory(),
        Err(BodyError::ReadFailed) => return bad_request("error reading raft message"),
    };
    let unmarshal_error = || bad_request("error unmarshalling raft message");
    let length = bytes.len() as u64;
    let Ok(wire) = codec::parse(bytes) else { return unmarshal_error() };
    let (from, to) = (MemberId(wire.from.unwrap_or_default()), MemberId(wire.to.unwrap_or_default()));
    add(&network.traffic(from).received_bytes, length);
    let directory = &network.shared.directory;
    if to != directory.member() || directory.status_of(from) == PeerStatus::Removed {
        tracing::warn!(%from, %to, "rejected Raft message from removed member, or to mismatch member");
        return aborting_response(StatusCode::INTERNAL_SERVER_ERROR, "error processing raft message\n");
    }
    match codec::from_proto(wire) {
        Err(malformed) => {
            tracing::warn!(%from, error = %malformed, "failed to unmarshal Raft message");
            unmarshal_error()
        }
        // A snapshot message without its data is ignored.
        Ok(Decoded::Message(Envelope { message: Message::Snapshot { .. }, .. })) => empty(StatusCode::NO_CONTENT),
        Ok(Decoded::Message(Envelope { message, .. })) => {
            // Many tiny entries take far more memory decoded than encoded.
            if !charge.try_grow_to(message_size(&message)) {
                return no_memory();
            }
            let from = forwarded_by(&message, &head.headers).unwrap_or(from);
            match network.shared.inbox.deliver(Incoming::Message { from, message }).await {
                Ok(()) => empty(StatusCode::NO_CONTENT),
                Err(_) => aborting_response(StatusCode::INTERNAL_SERVER_ERROR, "error processing raft message\n"),
            }
        }
        Ok(Decoded::LinkHeartbeat | Decoded::Dropped(_)) => empty(StatusCode::NO_CONTENT),
    }
}

/// The response to a body that does not fit in the memory budget.
pub(super) fn no_memory() -> Response<Body> {
    text(StatusCode::SERVICE_UNAVAILABLE, "too many raft messages are being read\n".to_owned())
}

/// For a forwarded proposal or ReadIndex request, the member that forwarded it rather than its origin.
fn forwarded_by(message: &Message, headers: &HeaderMap) -> Option<MemberId> {
    let is_forwarded = matches!(message, Message::Propose { .. } | Message::ReadIndex { .. });
    if is_forwarded { headers::text(headers, &headers::FROM).and_then(headers::parse_id) } else { None }
}

enum BodyError {
    /// Other requests have used up the memory budget.
    OverBudget,
    /// The body is too long, too slow or truncated.
    ReadFailed,
}

/// Reads a message. Its bytes are charged as they arrive.
async fn read_all(mut body: Body, charge: &mut BodyCharge<'_>) -> Result<Bytes, BodyError> {
    let mut bytes = BytesMut::new();
    while let Some(frame) = timeout(timeouts::read(), body.frame()).await.map_err(|_| BodyError::ReadFailed)? {
        let Ok(data) = frame.map_err(|_| BodyError::ReadFailed)?.into_data() else { continue };
        if limits::FRAME_BYTES_MAX - bytes.len() < data.len() {
            return Err(BodyError::ReadFailed);
        }
        if !charge.try_grow_to(bytes.len() + data.len()) {
            return Err(BodyError::OverBudget);
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes.freeze())
}

/// A response that sends `message` and then aborts the connection.
fn aborting_response(status: StatusCode, message: &'static str) -> Response<Body> {
    let mut response = text(status, String::new());
    *response.body_mut() = Body::new(AbortingBody::Payload(Bytes::from_static(message.as_bytes())));
    response
}

enum AbortingBody {
    Payload(Bytes),
    /// Yields once, so that the data is flushed before the error.
    Flush,
    Abort,
}

impl http_body::Body for AbortingBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match std::mem::replace(&mut *self, Self::Abort) {
            Self::Payload(bytes) => {
                *self = Self::Flush;
                Poll::Ready(Some(Ok(Frame::data(bytes))))
            }
            Self::Flush => {
                context.waker().wake_by_ref();
                Poll::Pending
            }
            Self::Abort => Poll::Ready(Some(Err(io::ErrorKind::ConnectionAborted.into()))),
        }
    }
}
