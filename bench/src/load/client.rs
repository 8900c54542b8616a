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
use super::framing::{Malformed, Refusal, refusal, unframe};
use super::requests::{Request, Rpc};
use super::stream::{Call, Next};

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
pub enum Answer {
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
    root: Arc<str>,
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
        stream: u32,
        connection: u32,
    ) -> Result<Self, CallError> {
        let (sender, driver) = Builder::new()
            .initial_window_size(stream)
            .initial_connection_window_size(connection)
            .enable_push(false)
            .handshake::<_, Bytes>(access.connect(server).await?)
            .await?;
        // Each call sees a connection error on its own stream.
        tokio::spawn(async move { driver.await.ok() });
        let root = format!("{}://{server}", access.scheme());
        Ok(Self { sender, uris: Uris::of(&root), root: root.into(), token: access.token.clone() })
    }

    /// Opens a streaming call to any method.
    pub async fn open(&mut self, path: &str) -> Result<Call, CallError> {
        poll_fn(|context| self.sender.poll_ready(context)).await?;
        let (response, upload) = self.sender.send_request(head(uri(&self.root, path), self.token.as_ref()), false)?;
        Ok(Call::new(upload, response))
    }

    /// Makes one call of any unary method.
    pub async fn ask(&mut self, path: &str, message: &impl Message) -> Result<Answer, CallError> {
        let mut call = self.open(path).await?;
        call.send(message)?;
        call.close()?;
        let message = match call.next().await? {
            Next::Message(message) => message,
            Next::Ended(Some(refusal)) => return Ok(Answer::Refused(refusal)),
            Next::Ended(None) => return Err(Malformed::Short(0).into()),
        };
        match call.next().await? {
            Next::Ended(None) => Ok(Answer::Message(message)),
            Next::Ended(Some(refusal)) => Ok(Answer::Refused(refusal)),
            Next::Message(second) => Err(Malformed::Length { announced: 0, carried: second.len() }.into()),
        }
    }

    /// Makes one call and waits for its message and its status.
    pub async fn call(&mut self, request: Request) -> Result<Answer, CallError> {
        poll_fn(|context| self.sender.poll_ready(context)).await?;
        let head = head(self.uris.of_rpc(request.rpc).clone(), self.token.as_ref());
        let (response, mut upload) = self.sender.send_request(head, false)?;
        upload.send_data(request.body, true)?;

        let (parts, mut download) = response.await?.into_parts();
        if parts.status != StatusCode::OK {
            return Err(CallError::HttpStatus(parts.status));
        }
        let body = gather(&mut download).await?;
        let trailers = download.trailers().await?;
        // A reply without a body carries its status in the headers.
        if let Some(refusal) = refusal(trailers.as_ref().unwrap_or(&parts.headers))? {
            return Ok(Answer::Refused(refusal));
        }
        Ok(Answer::Message(unframe(body)?))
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
    fn of(root: &str) -> Self {
        let of = |rpc: Rpc| uri(root, rpc.path());
        Self { put: of(Rpc::Put), range: of(Rpc::Range), txn: of(Rpc::Txn) }
    }

    fn of_rpc(&self, rpc: Rpc) -> &Uri {
        match rpc {
            Rpc::Put => &self.put,
            Rpc::Range => &self.range,
            Rpc::Txn => &self.txn,
        }
    }
}

fn uri(root: &str, path: &str) -> Uri {
    format!("{root}{path}").parse().expect("an address and a method's path make a URI")
}

fn head(uri: Uri, token: Option<&HeaderValue>) -> http::Request<()> {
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
async fn gather(download: &mut RecvStream) -> Result<Bytes, CallError> {
    let Some(first) = next_chunk(download).await? else { return Ok(Bytes::new()) };
    let Some(second) = next_chunk(download).await? else { return Ok(first) };
    let mut body = BytesMut::from(&first[..]);
    body.extend_from_slice(&second);
    while let Some(chunk) = next_chunk(download).await? {
        if REPLY_BYTES_MAX < body.len() + chunk.len() {
            return Err(Malformed::Endless(REPLY_BYTES_MAX).into());
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.freeze())
}

async fn next_chunk(download: &mut RecvStream) -> Result<Option<Bytes>, h2::Error> {
    let Some(chunk) = download.data().await else { return Ok(None) };
    let chunk = chunk?;
    download.flow_control().release_capacity(chunk.len())?;
    Ok(Some(chunk))
}
