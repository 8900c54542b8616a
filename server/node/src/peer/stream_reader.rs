//! Receives Raft messages from a peer on the two streams that this member dials.
//!
//! A stream that fails, stays silent for too long or carries malformed data is closed and redialed, by the rules of
//! [`detcd_core::redial`].

use std::io;
use std::sync::Arc;

use axum::http::{Request, StatusCode};
use bytes::Bytes;
use detcd_common::log::repeats::LogLimiter;
use detcd_core::raft::Message;
use detcd_core::redial::{Outcome, Redial};
use detcd_io::peer::Incoming;
use detcd_io::peer::stream::Kind;
use detcd_io::peer::stream_reader::{ByteStream, StreamReader};
use detcd_io::stats::add;
use http_body_util::BodyExt as _;
use hyper::body::Incoming as Body;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::client::{Connection, full_body, read_body, status_error};
use super::remote::Remote;
use super::{headers, timeouts};
use crate::platform::one_worker::on_one_worker;

/// Maximum number of distinct errors logged per stream and rate-limit interval.
const LOGGED_ERRORS_MAX: usize = 8;

/// Dials and reads one stream, reconnecting until the peer is stopped.
pub(super) async fn run(remote: Arc<Remote>, kind: Kind, mut stop: watch::Receiver<bool>) {
    let mut log_limiter = LogLimiter::new(LOGGED_ERRORS_MAX);
    let mut redial = Redial::default();
    loop {
        let mut is_established = false;
        let started = Instant::now();
        let result = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = remote.shared.inbox.closed() => return,
            result = dial_and_read(&remote, kind, &mut is_established) => result,
        };
        let outcome = match &result {
            _ if is_established => Outcome::Lost,
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Outcome::Refused,
            _ => Outcome::Failed,
        };
        let next = redial.on_ended(outcome, started.elapsed(), remote.active_since().is_some());
        if next.reports_refusal {
            let _ = remote.shared.inbox.deliver(Incoming::Refused { member: remote.id() }).await;
        }
        if let Err(error) = result.map_err(|error| error.to_string())
            && log_limiter.should_log(error.clone())
        {
            tracing::warn!("remote-peer-id" = %remote.id(), stream = kind.path(), error, "peer became inactive");
        }
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            _ = async { tokio::join!(sleep(next.delay), remote.backoff().wait()) } => {}
            () = sleep(next.delay), if next.is_quick => {}
        }
    }
}

async fn dial_and_read(remote: &Remote, kind: Kind, is_established: &mut bool) -> io::Result<()> {
    let Some(url) = remote.url() else {
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, "peer has no usable URL"));
    };
    let result = Connection::open_without_task(&remote.dialer, &url).await;
    let (mut connection, io_future) = result.inspect_err(|error| remote.on_failure(&url, error))?;
    let read_stream = async {
        let body = open(remote, kind, &mut connection).await.inspect_err(|error| remote.on_failure(&url, error))?;
        remote.backoff().reset();
        *is_established = true;
        let _inbound = remote.track_inbound_stream();
        tracing::info!("remote-peer-id" = %remote.id(), stream = kind.path(), "established TCP streaming connection with remote peer");
        read_messages(remote, kind, body).await
    };
    // Both run on one task, because each wakes the other for every message. A connection error surfaces in the body.
    let drive_io = async {
        io_future.await;
        std::future::pending().await
    };
    let both = async {
        tokio::select! {
            biased;
            never = drive_io => never,
            result = read_stream => result,
        }
    };
    on_one_worker(both, None).await
}

/// Requests a stream from the peer.
async fn open(remote: &Remote, kind: Kind, connection: &mut Connection) -> io::Result<Body> {
    let shared = &remote.shared;
    let request = shared.with_identity(Request::get(format!("{}{:x}", kind.path(), remote.local().0)));
    let request = request.header(headers::FAST_FAILOVER, "1");
    let request = request.header(headers::TO, headers::id_value(remote.id().0)).body(full_body(Bytes::new()));
    let response = connection.send(request.map_err(io::Error::other)?, timeouts::read()).await?;
    if !headers::supports_streams(response.headers()) {
        return Err(io::Error::new(io::ErrorKind::Unsupported, "peer reports no version that supports streams"));
    }
    match response.status() {
        StatusCode::OK => {
            remote.record_started(response.headers());
            Ok(response.into_body())
        }
        StatusCode::GONE => {
            // Delivery fails only if the driver has stopped.
            let _ = shared.inbox.deliver(Incoming::Removed { by: remote.id() }).await;
            Err(io::Error::new(io::ErrorKind::PermissionDenied, "peer reports that this member was removed"))
        }
        status => {
            let text = read_body(response).await.unwrap_or_default();
            let text = String::from_utf8_lossy(text.get(..200).unwrap_or(&text)).trim_end().to_owned();
            Err(status_error(status, &text))
        }
    }
}

async fn read_messages(remote: &Remote, kind: Kind, body: Body) -> io::Result<()> {
    let reader = StreamReader { kind, remote: remote.id(), local: remote.local(), timeout: timeouts::read() };
    let result = reader.read(MeteredBody { body, remote }, &remote.shared.inbox).await;
    if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
        add(&remote.traffic.received_failures, 1);
    }
    result
}

struct MeteredBody<'a> {
    body: Body,
    remote: &'a Remote,
}

impl ByteStream for MeteredBody<'_> {
    async fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let Some(frame) = self.body.frame().await else { return Ok(None) };
        let bytes = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        add(&self.remote.traffic.received_bytes, bytes.len() as u64);
        Ok(Some(bytes))
    }

    fn on_frame(&mut self, message: Option<&Message>) {
        if message.is_none() {
            self.remote.shared.counts.on_heartbeat();
        }
    }
}
