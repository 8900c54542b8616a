//! Receives a snapshot from a peer.
//!
//! The body starts with the Raft message ([`detcd_io::peer::snapshot_head`]), and the rest is the snapshot data. The
//! data goes straight to disk: into a file or, if it arrives as rows, into a new store.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{Method, Request, Response, StatusCode};
use bytes::Bytes;
use detcd_core::ids::MemberId;
use detcd_core::raft::Message;
use detcd_io::clock::Instant;
use detcd_io::copier::Format;
use detcd_io::peer::body_budget::BodyCharge;
use detcd_io::peer::snapshot_head::{HeadDecoder, SnapshotHead, SnapshotRejection, accept};
use detcd_io::peer::snapshot_receiver::{self, ReceiveError};
use detcd_io::peer::{self, SnapshotBody, SnapshotRefused};
use detcd_io::stats::add;
use detcd_proto::raftpb;
use http_body_util::BodyExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::routes::{abort_connection, empty, no_memory, require_method};
use super::{Network, Shared, timeouts};
use crate::http::text;
use crate::telemetry::peer_counters::{PeerCounters, PeerTraffic};

/// Why a snapshot was rejected, as reported to its sender.
enum SnapshotError {
    /// The snapshot message is invalid or not acceptable.
    Header(SnapshotRejection),
    /// Another snapshot is being received.
    Busy,
    /// Its header does not fit in the memory budget.
    NoMemory,
    /// The data could not be received or written to disk.
    Save(String),
    /// The member refused to install it.
    Install(SnapshotRefused),
}

impl From<SnapshotRejection> for SnapshotError {
    fn from(reason: SnapshotRejection) -> Self {
        Self::Header(reason)
    }
}

impl SnapshotError {
    fn response(self) -> Response<Body> {
        let (status, message) = match self {
            Self::Header(SnapshotRejection::MissingSnapshot) => return abort_connection(),
            Self::Header(SnapshotRejection::InvalidHeader(reason)) => {
                (StatusCode::BAD_REQUEST, format!("failed to decode raft message ({reason})\n"))
            }
            Self::Header(SnapshotRejection::WrongType) => {
                (StatusCode::BAD_REQUEST, "wrong raft message type\n".to_owned())
            }
            Self::Header(SnapshotRejection::WrongRecipient) => {
                let message = "failed to process raft message (cannot process message to mismatch member)\n";
                (StatusCode::INTERNAL_SERVER_ERROR, message.to_owned())
            }
            Self::NoMemory => return no_memory(),
            Self::Busy => (StatusCode::SERVICE_UNAVAILABLE, "another snapshot is being received\n".to_owned()),
            Self::Save(reason) => {
                (StatusCode::INTERNAL_SERVER_ERROR, format!("failed to save KV snapshot ({reason})\n"))
            }
            Self::Header(SnapshotRejection::Member(reason)) | Self::Install(reason) => {
                (StatusCode::INTERNAL_SERVER_ERROR, format!("failed to process raft message ({reason})\n"))
            }
        };
        text(status, message)
    }
}

/// The path that a snapshot is posted to. Rows use a separate path, so that etcd never mistakes them for a database
/// file.
pub(super) const fn path(format: Format) -> &'static str {
    match format {
        Format::Bbolt => "/raft/snapshot",
        Format::Rows => "/raft/snapshot-rows",
    }
}

pub(super) async fn snapshot(State(network): State<Network>, request: Request<Body>, format: Format) -> Response<Body> {
    if let Some(rejection) = require_method(request.method(), &Method::POST) {
        return rejection;
    }
    let (head, body) = request.into_parts();
    if let Some(rejection) = network.check_headers(&head.headers) {
        return network.with_cluster_id(rejection);
    }
    network.register_sender(&head.headers);
    let response = match receive(&network, BodyReader { body }, format).await {
        Ok(()) => empty(StatusCode::NO_CONTENT),
        Err(error) => error.response(),
    };
    network.with_cluster_id(response)
}

async fn receive(network: &Network, mut reader: BodyReader, format: Format) -> Result<(), SnapshotError> {
    let mut charge = network.shared.bodies.open();
    let (wire, first_chunk) = reader.read_head(&mut charge).await?;
    let SnapshotHead { from, message, snapshot } = accept(&network.shared.directory, wire)?;
    drop(charge);
    let (traffic, Shared { receiver_handle, counts, .. }) = (network.traffic(from), &*network.shared);
    let transfer = TransferGuard::begin(Arc::clone(&traffic));
    let log_start = || tracing::info!(%from, what = %message, ?format, "receiving database snapshot");
    match format {
        Format::Bbolt => {
            let file = receiver_handle.begin(snapshot.mark.index).ok_or(SnapshotError::Busy)?;
            log_start();
            let (path, _permit) = save(file, first_chunk, reader, &traffic, counts).await?;
            tracing::info!(%from, what = %message, path = %path.display(), "received and saved database snapshot");
            install(network, from, message, SnapshotBody::File(path)).await?;
        }
        Format::Rows => {
            let (chunks, store, _permit) = receiver_handle.begin_rows().ok_or(SnapshotError::Busy)?;
            log_start();
            let install_future = install(network, from, message.clone(), store);
            let (result, ()) = tokio::join!(install_future, forward_rows(chunks, first_chunk, reader, &traffic));
            result?;
            counts.snapshot_save.observe(transfer.started.elapsed());
            tracing::info!(%from, what = %message, "received and saved database snapshot");
        }
    }
    transfer.finish();
    Ok(())
}

/// Passes a snapshot to the driver and waits until it is installed.
async fn install(
    network: &Network,
    from: MemberId,
    message: Message,
    store: SnapshotBody,
) -> Result<(), SnapshotError> {
    let (responder, receiver) = oneshot::channel();
    let incoming = peer::Incoming::Snapshot { from, message, store, responder };
    let stopping = || SnapshotError::Install(SnapshotRefused::Stopping);
    network.shared.inbox.deliver(incoming).await.map_err(|_| stopping())?;
    receiver.await.map_err(|_| stopping())?.map_err(SnapshotError::Install)
}

/// Forwards rows until the receiver stops accepting them. The receiver checks that they are complete.
async fn forward_rows(chunks: mpsc::Sender<Bytes>, mut chunk: Bytes, mut reader: BodyReader, traffic: &PeerTraffic) {
    loop {
        add(&traffic.received_bytes, chunk.len() as u64);
        if chunks.send(chunk).await.is_err() {
            return;
        }
        chunk = match reader.next_chunk().await {
            Ok(Some(next)) => next,
            Ok(None) => return,
            Err(error) => return tracing::warn!(%error, "lost connection while receiving database snapshot"),
        };
    }
}

/// Records a snapshot transfer in the metrics. Dropping it before it is done counts as a failure.
struct TransferGuard {
    traffic: Arc<PeerTraffic>,
    started: Instant,
    is_done: bool,
}

impl TransferGuard {
    fn begin(traffic: Arc<PeerTraffic>) -> Self {
        traffic.snapshots_received.on_start();
        Self { traffic, started: Instant::now(), is_done: false }
    }

    fn finish(mut self) {
        self.is_done = true;
        self.traffic.snapshots_received.durations.observe(self.started.elapsed());
    }
}

impl Drop for TransferGuard {
    fn drop(&mut self) {
        if !self.is_done {
            self.traffic.snapshots_received.on_failure();
        }
    }
}

async fn save(
    mut file: snapshot_receiver::ReceivingFile,
    first_chunk: Bytes,
    mut reader: BodyReader,
    traffic: &PeerTraffic,
    counts: &PeerCounters,
) -> Result<(std::path::PathBuf, snapshot_receiver::ReceivePermit), SnapshotError> {
    let started = Instant::now();
    let failed = |error: ReceiveError| SnapshotError::Save(error.to_string());
    if !first_chunk.is_empty() {
        file.write(first_chunk).await.map_err(failed)?;
    }
    while let Some(bytes) = reader.next_chunk().await.map_err(|error| SnapshotError::Save(error.to_string()))? {
        add(&traffic.received_bytes, bytes.len() as u64);
        file.write(bytes).await.map_err(failed)?;
    }
    let sync_started = Instant::now();
    let saved = file.finish().await.map_err(failed)?;
    counts.snapshot_fsync.observe(sync_started.elapsed());
    counts.snapshot_save.observe(started.elapsed());
    Ok(saved)
}

struct BodyReader {
    body: Body,
}

impl BodyReader {
    /// Reads the Raft message. Also returns any snapshot data that was read with it.
    async fn read_head(&mut self, charge: &mut BodyCharge<'_>) -> Result<(raftpb::Message, Bytes), SnapshotError> {
        let mut head = HeadDecoder::default();
        let mut received = 0;
        loop {
            if let Some(message) = head.read()? {
                return Ok((message, head.into_rest()));
            }
            match self.next_chunk().await {
                Ok(Some(bytes)) => {
                    received += bytes.len();
                    if !charge.try_grow_to(received) {
                        return Err(SnapshotError::NoMemory);
                    }
                    head.feed(&bytes);
                }
                Ok(None) => return Err(head.eof_error().into()),
                Err(_) => return Err(HeadDecoder::disconnect_error().into()),
            }
        }
    }

    /// Returns the next chunk, or `None` at the end of the body.
    async fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            let frame = timeout(timeouts::read(), self.body.frame()).await;
            let frame = frame.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
            match frame.transpose().map_err(io::Error::other)?.map(http_body::Frame::into_data) {
                None => return Ok(None),
                Some(Ok(bytes)) => return Ok(Some(bytes)),
                Some(Err(_trailers)) => {}
            }
        }
    }
}
