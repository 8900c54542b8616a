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
use axum::routing::any;
use bytes::{Bytes, BytesMut};
use detcd_core::ids::MemberId;
use detcd_core::raft::Message;
use detcd_io::copier::Format;
use detcd_io::peer::body_budget::BodyCharge;
use detcd_io::peer::codec::{self, Envelope, Received};
use detcd_io::peer::inbox::message_size;
use detcd_io::peer::stream::Kind;
use detcd_io::peer::{Incoming, PeerStatus, limits};
use detcd_io::stats::add;
use detcd_server::context::VERSION;
use detcd_server::log::timestamp;
use http_body::Frame;
use http_body_util::BodyExt as _;
use tokio::time::timeout;

use super::receive::{self, snapshot};
use super::{Network, headers, times};
use crate::http::text;

/// The routes under `/raft`.
pub(crate) fn router(network: Network) -> Router {
    Router::new()
        .route("/raft", any(post))
        .route(receive::path(Format::Bbolt), any(|network, request| snapshot(network, request, Format::Bbolt)))
        .route(receive::path(Format::Rows), any(|network, request| snapshot(network, request, Format::Rows)))
        .route("/raft/probing", any(probing))
        .route("/raft/stream", any(redirected))
        .route("/raft/stream/", any(stream))
        .route("/raft/stream/{*of}", any(stream))
        .with_state(network)
}

/// Response extension that closes the connection instead of sending the response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cut;

/// Returns a placeholder response that closes the connection.
pub(super) fn cut() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    response.extensions_mut().insert(Cut);
    response
}

/// A response without a body.
pub(super) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// Go's redirect to the same path with a trailing slash. For GET, the body has an HTML link.
async fn redirected(method: Method) -> Response<Body> {
    let mut response = empty(StatusCode::TEMPORARY_REDIRECT);
    response.headers_mut().insert(LOCATION, HeaderValue::from_static("/raft/stream/"));
    if method == Method::GET {
        *response.body_mut() = Body::from("<a href=\"/raft/stream/\">Temporary Redirect</a>.\n\n");
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    }
    response
}

/// Returns a 405 response unless the method is `allowed`. This check comes first.
pub(super) fn refuse_method(method: &Method, allowed: &Method) -> Option<Response<Body>> {
    if method == allowed {
        return None;
    }
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n".to_owned());
    let allowed = HeaderValue::from_str(allowed.as_str()).expect("a method's name");
    response.headers_mut().insert(ALLOW, allowed);
    Some(response)
}

impl Network {
    /// Returns the rejection for a request from an incompatible version or another cluster.
    pub(super) fn refuse(&self, headers: &HeaderMap) -> Option<Response<Body>> {
        let why = headers::check(headers, self.shared.directory.cluster()).err()?;
        tracing::warn!(from = headers::text(headers, &headers::FROM), ?why, "rejected a request of a remote peer");
        Some(match why.text() {
            Some(said) => text(StatusCode::PRECONDITION_FAILED, said.to_owned()),
            None => cut(),
        })
    }

    /// Registers the sender of a POST so that it can receive responses, and records the snapshot format that it
    /// accepts.
    pub(super) fn meet_sender(&self, headers: &HeaderMap) {
        let id = headers::text(headers, &headers::FROM).and_then(headers::parse_id);
        if let (Some(id), Some(urls)) = (id, headers::text(headers, &headers::PEER_URLS)) {
            self.meet(id, urls);
        }
        if let Some(remote) = id.and_then(|id| self.peer(id)) {
            remote.snapshots.set_format(headers::snapshot_format(headers));
        }
    }

    /// Adds the cluster ID header.
    pub(super) fn signed(&self, mut response: Response<Body>) -> Response<Body> {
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
    if let Some(refused) = refuse_method(request.method(), &Method::GET) {
        return refused;
    }
    let mut response = opened(&network, request.uri().path(), request.headers());
    response.headers_mut().insert(headers::SERVER_VERSION, HeaderValue::from_static(VERSION));
    network.signed(response)
}

/// Returns the response that carries the stream, or the rejection.
fn opened(network: &Network, path: &str, headers: &HeaderMap) -> Response<Body> {
    if let Some(refused) = network.refuse(headers) {
        return refused;
    }
    let missing = |said: &str| text(StatusCode::NOT_FOUND, format!("{said}\n"));
    let named = Kind::ALL.into_iter().find_map(|kind| Some((kind, path.strip_prefix(kind.path())?)));
    let Some((kind, id)) = named.filter(|(_, id)| !id.contains('/')) else { return missing("invalid path") };
    let Some(id) = headers::parse_id(id) else { return missing("invalid from") };
    if network.shared.directory.status_of(id) == PeerStatus::Removed {
        return text(StatusCode::GONE, "removed member\n".to_owned());
    }
    let Some(remote) = network.peer(id) else {
        if let Some(urls) = headers::text(headers, &headers::PEER_URLS) {
            network.meet(id, urls);
        }
        return missing("error sender not found");
    };
    if headers::text(headers, &headers::TO) != Some(&format!("{:x}", network.shared.directory.member().0)) {
        return text(StatusCode::PRECONDITION_FAILED, "to field mismatch\n".to_owned());
    }
    remote.snapshots.set_format(headers::snapshot_format(headers));
    let mut response = Response::new(Body::new(remote.speak(kind)));
    // Tells the server to move this connection to the streams task.
    response.extensions_mut().insert(network.shared.streams.clone());
    response
}

async fn post(State(network): State<Network>, request: Request<Body>) -> Response<Body> {
    if let Some(refused) = refuse_method(request.method(), &Method::POST) {
        return refused;
    }
    network.signed(posted(&network, request).await)
}

async fn posted(network: &Network, request: Request<Body>) -> Response<Body> {
    let (head, body) = request.into_parts();
    if let Some(refused) = network.refuse(&head.headers) {
        return refused;
    }
    network.meet_sender(&head.headers);
    let refused = |said: &str| text(StatusCode::BAD_REQUEST, format!("{said}\n"));
    let mut charge = network.shared.bodies.open();
    let bytes = match read_all(body, &mut charge).await {
        Ok(read) => read,
        Err(NotRead::NoRoom) => return no_memory(),
        Err(NotRead::Broken) => return refused("error reading raft message"),
    };
    let unreadable = || refused("error unmarshalling raft message");
    let length = bytes.len() as u64;
    let Ok(wire) = codec::parse(bytes) else { return unreadable() };
    let (from, to) = (MemberId(wire.from.unwrap_or_default()), MemberId(wire.to.unwrap_or_default()));
    add(&network.talk(from).received_bytes, length);
    let directory = &network.shared.directory;
    if to != directory.member() || directory.status_of(from) == PeerStatus::Removed {
        tracing::warn!(%from, %to, "rejected Raft message from removed member, or to mismatch member");
        return broken(StatusCode::INTERNAL_SERVER_ERROR, "error processing raft message\n");
    }
    match codec::meaning(wire) {
        Err(malformed) => {
            tracing::warn!(%from, error = %malformed, "failed to unmarshal Raft message");
            unreadable()
        }
        // A snapshot message without its data is ignored.
        Ok(Received::Message(Envelope { message: Message::Snapshot { .. }, .. })) => empty(StatusCode::NO_CONTENT),
        Ok(Received::Message(Envelope { message, .. })) => {
            // Many tiny entries take far more memory decoded than encoded.
            if !charge.try_reach(message_size(&message)) {
                return no_memory();
            }
            let from = passed_on_by(&message, &head.headers).unwrap_or(from);
            match network.shared.inbox.deliver(Incoming::Message { from, message }).await {
                Ok(()) => empty(StatusCode::NO_CONTENT),
                Err(_) => broken(StatusCode::INTERNAL_SERVER_ERROR, "error processing raft message\n"),
            }
        }
        Ok(Received::LinkHeartbeat | Received::Dropped(_)) => empty(StatusCode::NO_CONTENT),
    }
}

/// The response to a body that does not fit in the memory budget.
pub(super) fn no_memory() -> Response<Body> {
    text(StatusCode::SERVICE_UNAVAILABLE, "too many raft messages are being read\n".to_owned())
}

/// For a forwarded proposal or ReadIndex request, the member that forwarded it rather than its origin.
fn passed_on_by(message: &Message, headers: &HeaderMap) -> Option<MemberId> {
    let is_passed_on = matches!(message, Message::Propose { .. } | Message::ReadIndex { .. });
    if is_passed_on { headers::text(headers, &headers::FROM).and_then(headers::parse_id) } else { None }
}

enum NotRead {
    /// Other requests have used up the memory budget.
    NoRoom,
    /// The body is too long, too slow or truncated.
    Broken,
}

/// Reads a message. Its bytes are charged as they arrive.
async fn read_all(mut body: Body, charge: &mut BodyCharge<'_>) -> Result<Bytes, NotRead> {
    let mut bytes = BytesMut::new();
    while let Some(frame) = timeout(times::read(), body.frame()).await.map_err(|_| NotRead::Broken)? {
        let Ok(data) = frame.map_err(|_| NotRead::Broken)?.into_data() else { continue };
        if limits::FRAME_BYTES_MAX - bytes.len() < data.len() {
            return Err(NotRead::Broken);
        }
        if !charge.try_reach(bytes.len() + data.len()) {
            return Err(NotRead::NoRoom);
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes.freeze())
}

/// A response that sends `said` and then aborts the connection.
fn broken(status: StatusCode, said: &'static str) -> Response<Body> {
    let mut response = text(status, String::new());
    *response.body_mut() = Body::new(Broken::Says(Bytes::from_static(said.as_bytes())));
    response
}

enum Broken {
    Says(Bytes),
    /// Yields once, so that the data is flushed before the error.
    Leaves,
    Breaks,
}

impl http_body::Body for Broken {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match std::mem::replace(&mut *self, Self::Breaks) {
            Self::Says(bytes) => {
                *self = Self::Leaves;
                Poll::Ready(Some(Ok(Frame::data(bytes))))
            }
            Self::Leaves => {
                context.waker().wake_by_ref();
                Poll::Pending
            }
            Self::Breaks => Poll::Ready(Some(Err(io::ErrorKind::ConnectionAborted.into()))),
        }
    }
}
