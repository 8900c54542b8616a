//! A gRPC connection to one member that has responded.
//!
//! Messages are passed as encoded bytes, so that all RPC methods share one non-generic code path.

use std::io;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use detcd_common::status::WARNING_KEY;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use http::Uri;
use http::uri::PathAndQuery;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Request, Status, Streaming};

use super::Config;
use super::endpoint::Endpoint;
use super::error::{CallError, root_cause};
use crate::text::eprint_line;

/// gRPC clients never ping more often than this, and members disconnect clients that do.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// Pairs of a substring of a connection error and the hint to show for it.
const CONNECT_HINTS: [(&str, &str); 8] = [
    ("refused", "check that the member is running, and the host and port in --endpoints"),
    ("No such file", "check that the member is running, and the socket path"),
    ("lookup", "check the host name in --endpoints"),
    ("certificate is valid for", "the member's certificate is for other names: use one of them in --endpoints"),
    ("invalid peer certificate", "pass --cacert with the CA that signed the member's certificate"),
    ("alert", "the member requires a client certificate: pass --cert and --key signed by a CA that it trusts"),
    ("corrupt message", "this port does not use TLS: use http://"),
    ("--dial-timeout", "the member is hung or still starting, or a firewall blocks the port"),
];

pub(super) type Messages = BoxStream<'static, Bytes>;

#[derive(Clone)]
pub(super) struct Connection {
    sender: SendRequest<tonic::body::Body>,
    origin: Uri,
    receive_max: usize,
}

impl Connection {
    /// Connects within `--dial-timeout`. The error message includes a hint.
    pub(super) async fn open(endpoint: &Endpoint, config: &Config) -> Result<Self, String> {
        let cause = match tokio::time::timeout(config.limits.dial(), Self::handshake(endpoint, config)).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => root_cause(&error),
            Err(_) => "no response within --dial-timeout".to_owned(),
        };
        if let Some(proxy) = endpoint.proxy().filter(|_| !cause.contains("certificate")) {
            let hint = "check the member and HTTPS_PROXY, or add the host to NO_PROXY";
            return Err(format!(
                "cannot reach {} through the proxy {}: {cause}; {hint}",
                endpoint.name,
                proxy.address()
            ));
        }
        let hint = match CONNECT_HINTS.iter().find(|(pattern, _)| cause.contains(pattern)) {
            Some((_, hint)) => hint,
            None if config.tls.is_used_for(endpoint) => "check that it serves TLS and accepts this --cert and --key",
            None => {
                "check that this is a client port and that its /readyz passes; for TLS, use https:// and pass --cacert"
            }
        };
        Err(format!("cannot reach {}: {cause}; {hint}", endpoint.name))
    }

    async fn handshake(endpoint: &Endpoint, config: &Config) -> io::Result<Self> {
        let socket = config.tls.open(endpoint, "h2").await?;
        let limits = &config.limits;
        let mut builder = Builder::new(TokioExecutor::new());
        let ping_interval = (!limits.keepalive_time.is_zero()).then(|| limits.keepalive_time.max(PING_INTERVAL_MIN));
        builder.timer(TokioTimer::new()).keep_alive_interval(ping_interval);
        if !limits.keepalive_timeout.is_zero() {
            builder.keep_alive_timeout(limits.keepalive_timeout);
        }
        let (sender, driver) = builder.handshake(TokioIo::new(socket)).await.map_err(io::Error::other)?;
        tokio::spawn(driver);
        let scheme = if config.tls.is_used_for(endpoint) { "https" } else { "http" };
        let origin = format!("{scheme}://{}", endpoint.authority()).parse().map_err(io::Error::other)?;
        let connection = Self { sender, origin, receive_max: limits.receive_max() };
        // The kernel accepts connections even for a hung process, so probe the member first. A write sent to a hung
        // member could not be retried on another one.
        match connection.call("/grpc.health.v1.Health/Check", Request::new(single_message(Bytes::new()))).await {
            Ok(mut response) => drop(response.trailers().await),
            Err(CallError::ConnectionLost(cause)) => return Err(io::Error::other(cause)),
            Err(_) => {}
        }
        Ok(connection)
    }

    pub(super) fn is_open(&self) -> bool {
        !self.sender.is_closed()
    }

    pub(super) async fn call(
        &self,
        path: &'static str,
        request: Request<Messages>,
    ) -> Result<Streaming<Bytes>, CallError> {
        let mut sender = self.sender.clone();
        let service = tower::service_fn(move |request| sender.send_request(request));
        let mut grpc =
            tonic::client::Grpc::with_origin(service, self.origin.clone()).max_decoding_message_size(self.receive_max);
        let response = grpc.streaming(request, PathAndQuery::from_static(path), BytesCodec).await?;
        if let Some(Ok(warning)) = response.metadata().get(WARNING_KEY).map(|value| value.to_str()) {
            eprint_line(format!("Warning: {warning}"));
        }
        Ok(response.into_inner())
    }
}

pub(super) fn single_message(message: Bytes) -> Messages {
    stream::iter([message]).boxed()
}

/// A pass-through codec for messages that are already encoded.
struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}
