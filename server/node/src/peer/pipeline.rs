//! Sends to a peer by POST: Raft messages while no stream is open, and snapshots.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::header::{CONTENT_TYPE, HeaderValue};
use axum::http::{Request, Response, StatusCode};
use bytes::{BufMut as _, Bytes, BytesMut};
use detcd_core::raft::Message;
use detcd_io::clock::Instant;
use detcd_io::copier::{Format, StoreCopy};
use detcd_io::peer::{Incoming, codec};
use detcd_io::snap::membership;
use detcd_io::stats::add;
use http_body::{Body, Frame};
use http_body_util::BodyExt as _;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::client::{Connection, full_body, read_body, status_error};
use super::remote::Remote;
use super::{headers, receive, timeouts};

/// Size of one snapshot read: a typical chunk plus its last row.
const READ_BYTES: usize = 320 << 10;

/// Posts queued messages one at a time until the peer is stopped.
pub(super) async fn run_worker(remote: Arc<Remote>, mut stop: watch::Receiver<bool>) {
    let mut connection = None;
    loop {
        let is_stopping = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => true,
            () = remote.posts.wait_non_empty() => false,
        };
        let flush = async {
            while let Some(message) = remote.posts.pop() {
                if let Err(error) = post(&remote, &mut connection, &message).await {
                    connection = None;
                    tracing::debug!("remote-peer-id" = %remote.id(), %error, "failed to send out message");
                    remote.report_lost();
                }
            }
        };
        if is_stopping {
            // Messages that are not sent in time are dropped without a report.
            let _ = timeout(timeouts::FINAL_FLUSH, flush).await;
            return;
        }
        flush.await;
    }
}

async fn post(remote: &Remote, connection: &mut Option<Connection>, message: &Message) -> io::Result<()> {
    if remote.backoff().is_paused() && !connection.as_ref().is_some_and(Connection::is_open) {
        return Err(io::Error::other("backing off after a rejection"));
    }
    let bytes = codec::to_proto(remote.local(), remote.id(), message).encode_to_vec();
    let length = bytes.len() as u64;
    let Some(url) = remote.url() else {
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, "peer has no usable URL"));
    };
    let send_request = async {
        if !connection.as_ref().is_some_and(Connection::is_open) {
            *connection = Some(Connection::open(&remote.dialer, &url).await?);
        }
        let request = remote.shared.with_identity(Request::post("/raft"));
        let request = request.header(CONTENT_TYPE, HeaderValue::from_static("application/protobuf"));
        let mut request = request.body(full_body(bytes.into())).map_err(io::Error::other)?;
        remote.announce_started(request.headers_mut());
        let connection = connection.as_mut().expect("opened above");
        check_accepted(remote, connection.send(request, timeouts::POST).await?).await
    };
    send_request
        .await
        .inspect(|()| add(&remote.traffic.sent_bytes, length))
        .inspect_err(|error| remote.on_failure(&url, error))
}

/// Checks that the peer accepted a POST. From a member of this cluster, status 403 means that this
/// member was removed. A proxy or a sidecar sends it too, without the cluster ID.
async fn check_accepted(remote: &Remote, response: Response<hyper::body::Incoming>) -> io::Result<()> {
    let status = response.status();
    if status == StatusCode::NO_CONTENT {
        return Ok(());
    }
    let cluster = headers::id_value(remote.shared.directory.cluster());
    if status == StatusCode::FORBIDDEN && response.headers().get(headers::CLUSTER) == Some(&cluster) {
        let _ = remote.shared.inbox.deliver(Incoming::Removed { by: remote.id() }).await;
    }
    let text = read_body(response).await.unwrap_or_default();
    let text = String::from_utf8_lossy(text.get(..200).unwrap_or(&text));
    Err(status_error(status, text.trim_end()))
}

/// Sends a snapshot message with its data, and reports the outcome to the engine.
pub(super) async fn send_snapshot(remote: Arc<Remote>, message: Message, store_copy: StoreCopy) {
    let started = Instant::now();
    remote.traffic.snapshots_sent.on_start();
    let result = match remote.snapshots.in_flight.try_acquire() {
        Err(_) => Err(io::Error::new(io::ErrorKind::WouldBlock, "a snapshot is already being sent")),
        Ok(_permit) => {
            let mut stop = remote.subscribe_stop();
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => Err(io::Error::other("peer was stopped")),
                result = post_snapshot(&remote, &message, store_copy) => result,
            }
        }
    };
    match &result {
        Ok(bytes) => {
            tracing::info!("remote-peer-id" = %remote.id(), what = %message, "sent database snapshot");
            add(&remote.traffic.sent_bytes, *bytes);
            remote.traffic.snapshots_sent.durations.observe(started.elapsed());
        }
        Err(error) => {
            tracing::warn!("remote-peer-id" = %remote.id(), what = %message, %error, "failed to send database snapshot");
            remote.traffic.snapshots_sent.on_failure();
            remote.report_lost();
        }
    }
    let incoming = Incoming::SnapshotSent { to: remote.id(), is_received: result.is_ok() };
    // Delivery fails only if the driver has stopped.
    let _ = remote.shared.inbox.deliver(incoming).await;
}

/// Returns the number of snapshot bytes sent.
async fn post_snapshot(remote: &Remote, message: &Message, store_copy: StoreCopy) -> io::Result<u64> {
    let Some(url) = remote.url() else {
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, "peer has no usable URL"));
    };
    let format = store_copy.format();
    tracing::info!("remote-peer-id" = %remote.id(), what = %message, bytes = store_copy.size_bytes(), ?format, "sending database snapshot");
    let (chunks, body) = mpsc::channel(1);
    let (done_sender, done_receiver) = oneshot::channel();
    let feed_body = feed(snapshot_head(remote, message), store_copy, chunks, done_sender);
    let send_request = async {
        let mut connection = Connection::open(&remote.dialer, &url).await?;
        let request = remote.shared.with_identity(Request::post(receive::path(format)));
        let request = request.header(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        let request = request.body(SnapshotBody(body).boxed_unsync()).map_err(io::Error::other)?;
        // While the body is being sent, only the socket's write timeout applies.
        let mut exchange = Box::pin(connection.send(request, FOREVER));
        let response = tokio::select! {
            response = &mut exchange => response?,
            _ = done_receiver => match timeout(timeouts::SNAPSHOT_RESPONSE, exchange).await {
                Ok(response) => response?,
                Err(_) => return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for the response")),
            },
        };
        if response.status() == StatusCode::NOT_FOUND {
            // The peer has been replaced by etcd, which has no path for rows.
            remote.snapshots.set_format(Format::Bbolt);
        }
        check_accepted(remote, response).await
    };
    let (result, bytes) = tokio::join!(send_request, feed_body);
    result.map(|()| bytes).inspect_err(|error| remote.on_failure(&url, error))
}

/// Longer than any snapshot transfer.
const FOREVER: std::time::Duration = std::time::Duration::from_secs(30 * 24 * 3600);

/// Encodes the length-prefixed message, with the membership in the format of etcd's v2 store.
fn snapshot_head(remote: &Remote, message: &Message) -> Bytes {
    let mut wire = codec::to_proto(remote.local(), remote.id(), message);
    if let Some(snapshot) = &mut wire.snapshot {
        snapshot.data = Some(membership::json(&(remote.shared.membership)()).into());
    }
    let mut head = BytesMut::with_capacity(8 + wire.encoded_len());
    head.put_u64(wire.encoded_len() as u64);
    wire.encode(&mut head).expect("the buffer has enough capacity");
    head.freeze()
}

/// A chunk of the request body, or the error that ends it.
type BodyChunk = Result<Bytes, io::Error>;

/// Reads the snapshot only as fast as the connection accepts it. Signals `done_sender` after the last chunk, and
/// returns the number of bytes read.
async fn feed(
    head: Bytes,
    store_copy: StoreCopy,
    chunks: mpsc::Sender<BodyChunk>,
    done_sender: oneshot::Sender<()>,
) -> u64 {
    let mut next = Ok(head);
    let mut offset = 0;
    while !next.as_ref().is_ok_and(Bytes::is_empty) {
        let has_failed = next.is_err();
        if chunks.send(next).await.is_err() || has_failed {
            return offset;
        }
        next = store_copy.read(READ_BYTES).await.map_err(io::Error::other);
        let is_short = store_copy.format() == Format::Bbolt && offset < store_copy.size_bytes();
        if is_short && next.as_ref().is_ok_and(Bytes::is_empty) {
            next = Err(io::ErrorKind::UnexpectedEof.into());
        }
        offset += next.as_ref().map_or(0, |bytes| bytes.len() as u64);
    }
    // The receiver may have been dropped.
    let _ = done_sender.send(());
    offset
}

/// A request body that ends cleanly only if the whole snapshot was read.
struct SnapshotBody(mpsc::Receiver<BodyChunk>);

impl Body for SnapshotBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.0.poll_recv(context).map(|chunk| chunk.map(|bytes| bytes.map(Frame::data)))
    }
}
