//! A minimal gRPC client that multiplexes the calls of many clients over one TCP connection.
//!
//! The measured unary calls have a dedicated path; all others use a [`Call`]. It is built directly on `h2`, with no
//! service stack, codec or retries. A call returns either the server's response or a [`CallError`], which means that
//! the connection or protocol failed and the run is over.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use h2::client::{Builder, SendRequest};
use http::header::{CONTENT_TYPE, HeaderValue, TE};
use http::{Method, StatusCode, Uri, Version};
use prost::Message;

use super::access::Access;
use super::framing::{Malformed, Refusal, parse_status, unframe};
use super::requests::{Request, Rpc};
use super::stream::{Call, StreamItem};

/// HTTP/2's default window size. With it, a client that does not read soon stalls the stream.
const NARROW_WINDOW_BYTES: u32 = 65_535;
/// Well above etcd's request size limit. A longer reply is a server bug.
const REPLY_BYTES_MAX: usize = 4 << 20;
/// Receive windows large enough that flow control never throttles the server.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

const _: () = assert!(REPLY_BYTES_MAX <= STREAM_WINDOW_BYTES as usize);

/// The server's response to a unary call.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Response {
    /// The reply's message, not yet decoded.
    Message(Bytes),
    /// An error status.
    Refused(Refusal),
}

/// A connection or protocol failure.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("connection: {0}")]
    Socket(#[from] std::io::Error),
    /// The HTTP/2 connection or stream failed.
    #[error("HTTP/2: {0}")]
    Http2(#[from] h2::Error),
    /// An HTTP status other than 200: not a gRPC server.
    #[error("HTTP status {0}")]
    HttpStatus(StatusCode),
    /// The reply is not valid gRPC.
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

/// A client's handle to a connection. Clones share the connection; each makes one call at a time.
#[derive(Clone)]
pub struct Caller {
    /// Scheme and authority of request URIs.
    base_uri: Arc<str>,
    sender: SendRequest<Bytes>,
    uris: Uris,
    token: Option<HeaderValue>,
}

impl Caller {
    /// Opens an anonymous plaintext connection. A spawned task drives it until the last clone is dropped.
    pub async fn connect(server: SocketAddr) -> Result<Self, CallError> {
        Self::connect_as(server, &Access::default()).await
    }

    /// Opens a connection with the given TLS settings and token.
    pub async fn connect_as(server: SocketAddr, access: &Access) -> Result<Self, CallError> {
        Self::connect_with(server, access, STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES).await
    }

    /// Opens a connection with small receive windows, so the server can send little unread data.
    pub async fn connect_narrow(server: SocketAddr) -> Result<Self, CallError> {
        Self::connect_with(server, &Access::default(), NARROW_WINDOW_BYTES, NARROW_WINDOW_BYTES).await
    }

    async fn connect_with(
        server: SocketAddr,
        access: &Access,
        stream_window: u32,
        connection_window: u32,
    ) -> Result<Self, CallError> {
        let (sender, driver) = Builder::new()
            .initial_window_size(stream_window)
            .initial_connection_window_size(connection_window)
            .enable_push(false)
            .handshake::<_, Bytes>(access.connect(server).await?)
            .await?;
        // Each call sees a connection error on its own stream.
        tokio::spawn(async move { driver.await.ok() });
        let base_uri = format!("{}://{server}", access.scheme());
        Ok(Self { sender, uris: Uris::new(&base_uri), base_uri: base_uri.into(), token: access.token.clone() })
    }

    /// Opens a streaming call to any method.
    pub async fn open(&mut self, path: &str) -> Result<Call, CallError> {
        poll_fn(|context| self.sender.poll_ready(context)).await?;
        let (response, send_stream) =
            self.sender.send_request(request_head(uri(&self.base_uri, path), self.token.as_ref()), false)?;
        Ok(Call::new(send_stream, response))
    }

    /// Makes one call of any unary method.
    pub async fn unary(&mut self, path: &str, message: &impl Message) -> Result<Response, CallError> {
        let mut call = self.open(path).await?;
        call.send(message)?;
        call.close()?;
        let message = match call.next().await? {
            StreamItem::Message(message) => message,
            StreamItem::Ended(Some(refusal)) => return Ok(Response::Refused(refusal)),
            StreamItem::Ended(None) => return Err(Malformed::Short(0).into()),
        };
        match call.next().await? {
            StreamItem::Ended(None) => Ok(Response::Message(message)),
            StreamItem::Ended(Some(refusal)) => Ok(Response::Refused(refusal)),
            StreamItem::Message(second) => Err(Malformed::Length { declared: 0, actual: second.len() }.into()),
        }
    }

    /// Makes one call and waits for its message and its status.
    pub async fn call(&mut self, request: Request) -> Result<Response, CallError> {
        poll_fn(|context| self.sender.poll_ready(context)).await?;
        let head = request_head(self.uris.for_rpc(request.rpc).clone(), self.token.as_ref());
        let (response, mut send_stream) = self.sender.send_request(head, false)?;
        send_stream.send_data(request.body, true)?;

        let (parts, mut recv_stream) = response.await?.into_parts();
        if parts.status != StatusCode::OK {
            return Err(CallError::HttpStatus(parts.status));
        }
        let body = read_body(&mut recv_stream).await?;
        let trailers = recv_stream.trailers().await?;
        // A reply without a body carries its status in the headers.
        if let Some(refusal) = parse_status(trailers.as_ref().unwrap_or(&parts.headers))? {
            return Ok(Response::Refused(refusal));
        }
        Ok(Response::Message(unframe(body)?))
    }
}

/// Precomputed URI of each method on one server. Cloning a `Uri` does not copy its text.
#[derive(Clone)]
struct Uris {
    put: Uri,
    range: Uri,
    txn: Uri,
}

impl Uris {
    fn new(base_uri: &str) -> Self {
        let uri_for = |rpc: Rpc| uri(base_uri, rpc.path());
        Self { put: uri_for(Rpc::Put), range: uri_for(Rpc::Range), txn: uri_for(Rpc::Txn) }
    }

    fn for_rpc(&self, rpc: Rpc) -> &Uri {
        match rpc {
            Rpc::Put => &self.put,
            Rpc::Range => &self.range,
            Rpc::Txn => &self.txn,
        }
    }
}

fn uri(base_uri: &str, path: &str) -> Uri {
    format!("{base_uri}{path}").parse().expect("address and method path form a valid URI")
}

fn request_head(uri: Uri, token: Option<&HeaderValue>) -> http::Request<()> {
    let mut head = http::Request::new(());
    *head.method_mut() = Method::POST;
    *head.uri_mut() = uri;
    *head.version_mut() = Version::HTTP_2;
    head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    head.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
    if let Some(token) = token {
        head.headers_mut().insert("token", token.clone());
    }
    head
}

/// Reads a reply's whole body. The common single-chunk reply is not copied.
async fn read_body(recv_stream: &mut RecvStream) -> Result<Bytes, CallError> {
    let Some(first) = next_chunk(recv_stream).await? else { return Ok(Bytes::new()) };
    let Some(second) = next_chunk(recv_stream).await? else { return Ok(first) };
    let mut body = BytesMut::from(&first[..]);
    body.extend_from_slice(&second);
    while let Some(chunk) = next_chunk(recv_stream).await? {
        if REPLY_BYTES_MAX < body.len() + chunk.len() {
            return Err(Malformed::TooLarge(REPLY_BYTES_MAX).into());
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.freeze())
}

async fn next_chunk(recv_stream: &mut RecvStream) -> Result<Option<Bytes>, h2::Error> {
    let Some(chunk) = recv_stream.data().await else { return Ok(None) };
    let chunk = chunk?;
    recv_stream.flow_control().release_capacity(chunk.len())?;
    Ok(Some(chunk))
}
