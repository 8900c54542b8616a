//! Receives Raft messages from a peer on the two streams that this member dials.
//!
//! A stream that fails, stays silent for too long or carries malformed data is closed and redialed after a delay,
//! indefinitely.

use std::io;
use std::sync::Arc;

use axum::http::{Request, StatusCode};
use bytes::Bytes;
use detcd_io::memory::Consumer;
use detcd_io::peer::Incoming;
use detcd_io::peer::stream::{Decoder, Kind};
use detcd_io::stats::add;
use detcd_server::log::repeats::Repeats;
use http_body_util::BodyExt as _;
use hyper::body::Incoming as Body;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::client::{Connection, refusal, rest, says};
use super::remote::Remote;
use super::{headers, times};
use crate::process::one_worker::on_one_worker;

/// Maximum number of distinct errors logged per stream and rate-limit interval.
const FAILURES_MAX: usize = 8;

/// Dials and reads one stream, reconnecting until the peer is stopped.
pub(super) async fn hear(remote: Arc<Remote>, kind: Kind, mut stop: watch::Receiver<bool>) {
    let mut told = Repeats::new(FAILURES_MAX);
    loop {
        let next = Instant::now() + times::REDIAL;
        let ended = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = remote.shared.inbox.closed() => return,
            ended = hear_once(&remote, kind) => ended,
        };
        if let Err(error) = ended.map_err(|error| error.to_string())
            && told.may_tell(error.clone())
        {
            tracing::warn!("remote-peer-id" = %remote.id(), stream = kind.path(), error, "peer became inactive");
        }
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            _ = async { tokio::join!(sleep_until(next), remote.backoff().wait()) } => {}
        }
    }
}

async fn hear_once(remote: &Remote, kind: Kind) -> io::Result<()> {
    let Some(url) = remote.url() else {
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, "no URL of it can be used"));
    };
    let opened = Connection::open_in_place(&remote.dialer, &url).await;
    let (mut connection, carrier) = opened.inspect_err(|error| remote.on_failure(&url, error))?;
    let hearing = async {
        let body = open(remote, kind, &mut connection).await.inspect_err(|error| remote.on_failure(&url, error))?;
        remote.backoff().reset();
        let _hearing = remote.heard();
        tracing::info!("remote-peer-id" = %remote.id(), stream = kind.path(), "established TCP streaming connection with remote peer");
        listen(remote, kind, body).await
    };
    // Both run on one task, because each wakes the other for every message. A connection error surfaces in the body.
    let carrying = async {
        carrier.await;
        std::future::pending().await
    };
    let both = async {
        tokio::select! {
            biased;
            never = carrying => never,
            ended = hearing => ended,
        }
    };
    on_one_worker(both, None).await
}

/// Requests a stream from the peer.
async fn open(remote: &Remote, kind: Kind, connection: &mut Connection) -> io::Result<Body> {
    let shared = &remote.shared;
    let request = shared.introduced(Request::get(format!("{}{:x}", kind.path(), remote.local().0)));
    let request = request.header(headers::TO, headers::id_value(remote.id().0)).body(says(Bytes::new()));
    let reply = connection.ask(request.map_err(io::Error::other)?, times::read()).await?;
    if !headers::has_streams(reply.headers()) {
        return Err(io::Error::new(io::ErrorKind::Unsupported, "it does not say that it has such streams"));
    }
    match reply.status() {
        StatusCode::OK => Ok(reply.into_body()),
        StatusCode::GONE => {
            // Delivery fails only if the driver has stopped.
            let _ = shared.inbox.deliver(Incoming::Removed { by: remote.id() }).await;
            Err(io::Error::new(io::ErrorKind::PermissionDenied, "it says that this member was removed"))
        }
        status => {
            let text = rest(reply).await.unwrap_or_default();
            let text = String::from_utf8_lossy(text.get(..200).unwrap_or(&text)).trim_end().to_owned();
            Err(refusal(status, &text))
        }
    }
}

async fn listen(remote: &Remote, kind: Kind, mut body: Body) -> io::Result<()> {
    let mut decoder = Decoder::new(kind, remote.id(), remote.local());
    // A member has two streams, each with at most one frame in progress.
    let mut charge = remote.shared.inbox.memory().open(Consumer::Peers);
    loop {
        charge.set(decoder.buffered_bytes());
        let frame = match timeout(times::read(), body.frame()).await {
            Ok(Some(frame)) => frame.map_err(io::Error::other)?,
            Ok(None) => return Ok(()),
            Err(_) => return Err(io::Error::new(io::ErrorKind::TimedOut, "it says nothing any more")),
        };
        let Ok(bytes) = frame.into_data() else { continue };
        decoder.feed(&bytes);
        add(&remote.talk.received_bytes, bytes.len() as u64);
        let malformed = |error| {
            add(&remote.talk.received_failures, 1);
            io::Error::new(io::ErrorKind::InvalidData, error)
        };
        while let Some(received) = decoder.read().map_err(malformed)? {
            match received.over_link(remote.id(), remote.local()) {
                Ok(None) => remote.shared.counts.on_heartbeat(),
                Ok(Some(message)) => {
                    let incoming = Incoming::Message { from: remote.id(), message };
                    if remote.shared.inbox.deliver(incoming).await.is_err() {
                        return Ok(());
                    }
                }
                Err(why) => tracing::debug!("remote-peer-id" = %remote.id(), %why, "dropped"),
            }
        }
    }
}
