//! Periodically measures the round-trip time to a peer, like etcd's prober.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, StatusCode};
use bytes::Bytes;
use detcd_io::clock::Instant;
use tokio::sync::watch;
use tokio::time::sleep;

use super::client::{Connection, full_body};
use super::remote::Remote;
use super::timeouts;

/// Interval after a successful probe.
const INTERVAL: Duration = Duration::from_secs(30);
/// Delay before the first probe, and after a failed one.
const SHORT_INTERVAL: Duration = Duration::from_secs(5);

/// Probes a peer until it is stopped.
pub(super) async fn probe(remote: Arc<Remote>, mut stop: watch::Receiver<bool>) {
    let (mut connection, mut delay, mut has_failed) = (None, SHORT_INTERVAL, false);
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = sleep(delay) => {}
        }
        match probe_once(&remote, &mut connection).await {
            Ok(round_trip) => {
                remote.traffic.round_trips.observe(round_trip);
                (delay, has_failed) = (INTERVAL, false);
            }
            Err(error) => {
                connection = None;
                if !has_failed {
                    tracing::warn!("remote-peer-id" = %remote.id(), %error, "prober detected unhealthy status");
                }
                (delay, has_failed) = (SHORT_INTERVAL, true);
            }
        }
    }
}

async fn probe_once(remote: &Remote, connection: &mut Option<Connection>) -> io::Result<Duration> {
    let Some(url) = remote.url() else {
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, "peer has no usable URL"));
    };
    if !connection.as_ref().is_some_and(Connection::is_open) {
        *connection = Some(Connection::open(&remote.dialer, &url).await?);
    }
    let connection = connection.as_mut().expect("opened above");
    let request = Request::get("/raft/probing").body(full_body(Bytes::new())).map_err(io::Error::other)?;
    let started = Instant::now();
    match connection.send_and_read(request, timeouts::RESPONSE).await? {
        (StatusCode::OK, text) if is_healthy(&text) => Ok(started.elapsed()),
        (status, _) => Err(io::Error::other(format!("peer responded with {status}"))),
    }
}

fn is_healthy(text: &[u8]) -> bool {
    let json: Option<serde_json::Value> = serde_json::from_slice(text).ok();
    json.is_some_and(|json| json["OK"] == true)
}

#[cfg(test)]
mod tests {
    #[test]
    fn probe_requires_ok_true_in_response() {
        assert!(super::is_healthy(br#"{"OK":true,"Linearizable":"2026-01-01T00:00:00Z"}"#));
        for text in ["", "{}", "[]", r#"{"OK":false}"#, r#"{"OK":"true"}"#] {
            assert!(!super::is_healthy(text.as_bytes()), "{text}");
        }
    }
}
