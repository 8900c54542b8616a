//! An HTTP/1.1 connection to a peer, for one request at a time.
//!
//! Every request has a timeout, and buffered responses have a size limit. Dropping the connection closes it.

use std::error::Error;
use std::io;
use std::time::Duration;

use axum::http::header::{HOST, HeaderValue, PROXY_AUTHORIZATION};
use axum::http::{Request, Response, StatusCode};
use bytes::Bytes;
use detcd_common::http_proxy::Proxy;
use detcd_common::tls::error::describe;
use detcd_io::boot::url::Url;
use detcd_services::task;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::timeouts;
use super::write_timeout::WriteTimeout;
use crate::platform::scope::partitioned_from;
use crate::transport::dialer::Dialer;
use crate::transport::tls::HandshakeFailed;

/// Size limit for a response body that is read into memory.
pub(super) const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// hyper's buffer limit: for the headers, and for body data between two reads.
pub(super) const BUFFER_BYTES: usize = 128 << 10;

pub(super) type RequestBody = UnsyncBoxBody<Bytes, io::Error>;

pub(super) struct Connection {
    sender: SendRequest<RequestBody>,
    host: HeaderValue,
    /// Set if the socket leads to an HTTP proxy that forwards each request.
    forwarder: Option<Proxy>,
    task: Option<JoinHandle<()>>,
    /// It uses TLS and has had no response yet. In TLS 1.3 a client learns only then that its certificate was refused.
    is_unconfirmed: bool,
}

/// The peer is up and refuses this member.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Rejected(String);

/// Whether a retry is likely to fail until certificates or configuration change.
pub(super) fn is_rejection(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<Rejected>() || inner.is::<HandshakeFailed>())
}

/// The error for an unexpected response. Status 412 means a wrong cluster ID, member ID or version.
pub(super) fn status_error(status: StatusCode, text: &str) -> io::Error {
    if status == StatusCode::PRECONDITION_FAILED {
        // Bitnami's entry script waits for exactly `"error":"cluster ID mismatch"` in the server log.
        io::Error::other(Rejected(text.to_owned()))
    } else {
        io::Error::other(format!("peer responded with {status}: {text}"))
    }
}

/// The error for a TLS connection that ends before its first response.
fn closed_after_handshake(error: &hyper::Error) -> io::Error {
    let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
    // An alert that arrives before the request is sent is lost, and the peer address check sends none.
    let alert = causes.find_map(|cause| cause.downcast_ref::<io::Error>());
    let alert = alert.filter(|cause| cause.kind() == io::ErrorKind::InvalidData);
    let cause = alert.map_or_else(|| "the peer may have rejected our certificate; see its log".to_owned(), describe);
    io::Error::other(Rejected(format!("connection closed after the TLS handshake: {cause}")))
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

impl Connection {
    /// Connects to the member at `url`.
    pub(super) async fn open(dialer: &Dialer, url: &Url) -> io::Result<Self> {
        let (mut connection, io_future) = Self::open_without_task(dialer, url).await?;
        connection.task = Some(task::spawn(io_future));
        Ok(connection)
    }

    /// Connects without spawning a task. The connection makes progress only while the caller polls the returned future.
    pub(super) async fn open_without_task(
        dialer: &Dialer,
        url: &Url,
    ) -> io::Result<(Self, impl Future<Output = ()> + Send + use<>)> {
        let (socket, forwarder) = tokio::select! {
            biased;
            () = partitioned_from(url.as_str()) => return Err(io::ErrorKind::HostUnreachable.into()),
            socket = dialer.dial(url, timeouts::DIAL) => socket?,
        };
        let partitioned = partitioned_from(url.as_str());
        let io = TokioIo::new(WriteTimeout::new(socket, timeouts::write()));
        let (sender, connection) = http1::Builder::new()
            .title_case_headers(true)
            .max_buf_size(BUFFER_BYTES)
            .handshake(io)
            .await
            .map_err(io::Error::other)?;
        let host = url.host_port().map_or("localhost", |_| url.authority());
        let host = HeaderValue::from_bytes(host.as_bytes()).map_err(io::Error::other)?;
        // A connection error surfaces in the request in flight.
        Ok((Self { sender, host, forwarder, task: None, is_unconfirmed: url.scheme().is_secure() }, async move {
            tokio::select! {
                biased;
                () = partitioned => {}
                _ = connection => {}
            }
        }))
    }

    /// Whether another request can be made.
    pub(super) fn is_open(&self) -> bool {
        !self.sender.is_closed()
    }

    /// Sends a request and waits at most `timeout` for the response headers.
    pub(super) async fn send(
        &mut self,
        mut request: Request<RequestBody>,
        timeout: Duration,
    ) -> io::Result<Response<Incoming>> {
        request.headers_mut().insert(HOST, self.host.clone());
        if let Some(proxy) = &self.forwarder {
            let absolute = format!("http://{}{}", self.host.to_str().map_err(io::Error::other)?, request.uri());
            *request.uri_mut() = absolute.parse().map_err(io::Error::other)?;
            if let Some(value) = proxy.authorization() {
                request.headers_mut().insert(PROXY_AUTHORIZATION, value.parse().map_err(io::Error::other)?);
            }
        }
        let exchange = async {
            let is_unconfirmed = std::mem::take(&mut self.is_unconfirmed);
            let failure = |error| if is_unconfirmed { closed_after_handshake(&error) } else { io::Error::other(error) };
            self.sender.ready().await.map_err(failure)?;
            self.sender.send_request(request).await.map_err(failure)
        };
        with_timeout("response", timeout, exchange).await
    }

    /// Sends a request and reads the whole response.
    pub(super) async fn send_and_read(
        &mut self,
        request: Request<RequestBody>,
        timeout: Duration,
    ) -> io::Result<(StatusCode, Bytes)> {
        let response = self.send(request, timeout).await?;
        let status = response.status();
        Ok((status, read_body(response).await?))
    }
}

/// Reads a response body, within the read timeout and the size limit.
pub(super) async fn read_body(response: Response<Incoming>) -> io::Result<Bytes> {
    let read = async {
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        body.map(http_body_util::Collected::to_bytes).map_err(io::Error::other)
    };
    with_timeout("response body", timeouts::read(), read).await
}

/// Wraps `bytes` as a request body.
pub(super) fn full_body(bytes: Bytes) -> RequestBody {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

async fn with_timeout<T>(what: &str, limit: Duration, future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match timeout(limit, future).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, format!("timed out waiting for the {what}"))),
    }
}
