//! A gRPC connection to one member that has responded.
//!
//! Messages are passed as encoded bytes, so that all RPC methods share one non-generic code path.

use std::io;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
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

/// gRPC clients never ping more often than this, and members disconnect clients that do.
const PING_PAUSE_LEAST: Duration = Duration::from_secs(10);

/// Pairs of a substring of a connection error and the hint to show for it.
const ADVICE: [(&str, &str); 8] = [
    ("refused", "is the member running, and is --endpoints right, with its port?"),
    ("No such file", "is the member running, and is the path of its socket right?"),
    ("lookup", "check the name in --endpoints"),
    ("certificate is valid for", "its certificate is for other names: use one of those in --endpoints"),
    ("invalid peer certificate", "give --cacert with the authority that signed the member's certificate"),
    ("alert", "the member wants a certificate that it trusts: give --cert and --key of an authority that it has"),
    ("corrupt message", "this port has no TLS: write http://"),
    ("--dial-timeout", "the member hangs or still starts, or a firewall is in the way"),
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
            Err(_) => "no answer within --dial-timeout".to_owned(),
        };
        let advice = match ADVICE.iter().find(|(part, _)| cause.contains(part)) {
            Some((_, advice)) => advice,
            None if config.tls.is_used_for(endpoint) => "does it serve clients by TLS, and take this --cert and --key?",
            None => "is this a port for clients? If it has TLS, write https:// and give --cacert",
        };
        Err(format!("cannot reach {}: {cause}; {advice}", endpoint.name))
    }

    async fn handshake(endpoint: &Endpoint, config: &Config) -> io::Result<Self> {
        let (socket, limits) = (config.tls.open(endpoint, "h2").await?, &config.limits);
        let mut builder = Builder::new(TokioExecutor::new());
        let pause = (!limits.keepalive_time.is_zero()).then(|| limits.keepalive_time.max(PING_PAUSE_LEAST));
        builder.timer(TokioTimer::new()).keep_alive_interval(pause);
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
        match connection.call("/grpc.health.v1.Health/Check", Request::new(only(Bytes::new()))).await {
            Ok(mut answer) => drop(answer.trailers().await),
            Err(CallError::Lost(cause)) => return Err(io::Error::other(cause)),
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
        Ok(grpc.streaming(request, PathAndQuery::from_static(path), Encoded).await?.into_inner())
    }
}

pub(super) fn only(message: Bytes) -> Messages {
    stream::iter([message]).boxed()
}

/// A pass-through codec for messages that are already encoded.
struct Encoded;

impl Codec for Encoded {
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

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}
