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
use detcd_io::peer::snapshot_head::{Head, SnapshotHead, SnapshotRejection, accept};
use detcd_io::peer::snapshot_receiver::{self, ReceiveError};
use detcd_io::peer::{self, SentStore, SnapshotRefused};
use detcd_io::stats::add;
use detcd_proto::raftpb;
use http_body_util::BodyExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::counters::{PeerCounters, PeerTraffic};
use super::routes::{cut, empty, no_memory, refuse_method};
use super::{Network, Shared, times};
use crate::http::text;

/// Why a snapshot was rejected, as reported to its sender.
enum Refused {
    /// The snapshot message is invalid or not acceptable.
    NotTaken(SnapshotRejection),
    /// Another snapshot is being received.
    Busy,
    /// Its header does not fit in the memory budget.
    NoMemory,
    /// The data could not be received or written to disk.
    File(String),
    /// The member refused to install it.
    Member(SnapshotRefused),
}

impl From<SnapshotRejection> for Refused {
    fn from(why: SnapshotRejection) -> Self {
        Self::NotTaken(why)
    }
}

impl Refused {
    fn response(self) -> Response<Body> {
        let (status, said) = match self {
            Self::NotTaken(SnapshotRejection::Nothing) => return cut(),
            Self::NotTaken(SnapshotRejection::Head(why)) => {
                (StatusCode::BAD_REQUEST, format!("failed to decode raft message ({why})\n"))
            }
            Self::NotTaken(SnapshotRejection::Kind) => {
                (StatusCode::BAD_REQUEST, "wrong raft message type\n".to_owned())
            }
            Self::NotTaken(SnapshotRejection::ForAnother) => {
                let said = "failed to process raft message (cannot process message to mismatch member)\n";
                (StatusCode::INTERNAL_SERVER_ERROR, said.to_owned())
            }
            Self::NoMemory => return no_memory(),
            Self::Busy => (StatusCode::SERVICE_UNAVAILABLE, "another snapshot is being received\n".to_owned()),
            Self::File(why) => (StatusCode::INTERNAL_SERVER_ERROR, format!("failed to save KV snapshot ({why})\n")),
            Self::NotTaken(SnapshotRejection::Member(why)) | Self::Member(why) => {
                (StatusCode::INTERNAL_SERVER_ERROR, format!("failed to process raft message ({why})\n"))
            }
        };
        text(status, said)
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
    if let Some(refused) = refuse_method(request.method(), &Method::POST) {
        return refused;
    }
    let (head, body) = request.into_parts();
    if let Some(refused) = network.refuse(&head.headers) {
        return network.signed(refused);
    }
    network.meet_sender(&head.headers);
    let response = match receive(&network, Reader { body }, format).await {
        Ok(()) => empty(StatusCode::NO_CONTENT),
        Err(refused) => refused.response(),
    };
    network.signed(response)
}

async fn receive(network: &Network, mut reader: Reader, format: Format) -> Result<(), Refused> {
    let mut charge = network.shared.bodies.open();
    let (wire, first) = reader.head(&mut charge).await?;
    let SnapshotHead { from, message, snapshot } = accept(&network.shared.directory, wire)?;
    drop(charge);
    let (talk, Shared { receiver_handle, counts, .. }) = (network.talk(from), &*network.shared);
    let arriving = Arriving::begin(Arc::clone(&talk));
    let tell_begun = || tracing::info!(%from, what = %message, ?format, "receiving database snapshot");
    match format {
        Format::Bbolt => {
            let file = receiver_handle.begin(snapshot.mark.index).ok_or(Refused::Busy)?;
            tell_begun();
            let (path, _turn) = save(file, (first, reader), (&talk, counts)).await?;
            tracing::info!(%from, what = %message, path = %path.display(), "received and saved database snapshot");
            hand_over(network, from, message, SentStore::File(path)).await?;
        }
        Format::Rows => {
            let (parts, store, _turn) = receiver_handle.begin_rows().ok_or(Refused::Busy)?;
            tell_begun();
            let handing = hand_over(network, from, message.clone(), store);
            let (handed, ()) = tokio::join!(handing, pass_on(parts, (first, reader), &talk));
            handed?;
            counts.stored.observe(arriving.began.elapsed());
            tracing::info!(%from, what = %message, "received and saved database snapshot");
        }
    }
    arriving.done();
    Ok(())
}

/// Passes a snapshot to the driver and waits until it is installed.
async fn hand_over(network: &Network, from: MemberId, message: Message, store: SentStore) -> Result<(), Refused> {
    let (answer, answered) = oneshot::channel();
    let incoming = peer::Incoming::Snapshot { from, message, store, answer };
    let stopping = || Refused::Member(SnapshotRefused::Stopping);
    network.shared.inbox.deliver(incoming).await.map_err(|_| stopping())?;
    answered.await.map_err(|_| stopping())?.map_err(Refused::Member)
}

/// Forwards rows until the receiver stops accepting them. The receiver checks that they are complete.
async fn pass_on(parts: mpsc::Sender<Bytes>, (mut part, mut reader): (Bytes, Reader), talk: &PeerTraffic) {
    loop {
        add(&talk.received_bytes, part.len() as u64);
        if parts.send(part).await.is_err() {
            return;
        }
        part = match reader.more().await {
            Ok(Some(next)) => next,
            Ok(None) => return,
            Err(error) => return tracing::warn!(%error, "lost the connection of a database snapshot"),
        };
    }
}

/// Records a snapshot transfer in the metrics. Dropping it before it is done counts as a failure.
struct Arriving {
    talk: Arc<PeerTraffic>,
    began: Instant,
    is_done: bool,
}

impl Arriving {
    fn begin(talk: Arc<PeerTraffic>) -> Self {
        talk.received.begin();
        Self { talk, began: Instant::now(), is_done: false }
    }

    fn done(mut self) {
        self.is_done = true;
        self.talk.received.done.observe(self.began.elapsed());
    }
}

impl Drop for Arriving {
    fn drop(&mut self) {
        if !self.is_done {
            self.talk.received.fail();
        }
    }
}

async fn save(
    mut file: snapshot_receiver::ReceivingFile,
    (first, mut reader): (Bytes, Reader),
    (talk, counts): (&PeerTraffic, &PeerCounters),
) -> Result<(std::path::PathBuf, snapshot_receiver::Turn), Refused> {
    let began = Instant::now();
    let failed = |error: ReceiveError| Refused::File(error.to_string());
    if !first.is_empty() {
        file.write(first).await.map_err(failed)?;
    }
    while let Some(bytes) = reader.more().await.map_err(|error| Refused::File(error.to_string()))? {
        add(&talk.received_bytes, bytes.len() as u64);
        file.write(bytes).await.map_err(failed)?;
    }
    let written = Instant::now();
    let saved = file.finish().await.map_err(failed)?;
    counts.synced.observe(written.elapsed());
    counts.stored.observe(began.elapsed());
    Ok(saved)
}

struct Reader {
    body: Body,
}

impl Reader {
    /// Reads the Raft message. Also returns any snapshot data that was read with it.
    async fn head(&mut self, charge: &mut BodyCharge<'_>) -> Result<(raftpb::Message, Bytes), Refused> {
        let (mut head, mut received) = (Head::default(), 0);
        loop {
            if let Some(message) = head.read()? {
                return Ok((message, head.into_rest()));
            }
            match self.more().await {
                Ok(Some(bytes)) => {
                    received += bytes.len();
                    if !charge.try_reach(received) {
                        return Err(Refused::NoMemory);
                    }
                    head.feed(&bytes);
                }
                Ok(None) => return Err(head.ended().into()),
                Err(_) => return Err(Head::lost().into()),
            }
        }
    }

    /// Returns the next chunk, or `None` at the end of the body.
    async fn more(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            let frame = timeout(times::read(), self.body.frame()).await;
            let frame = frame.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
            match frame.transpose().map_err(io::Error::other)?.map(http_body::Frame::into_data) {
                None => return Ok(None),
                Some(Ok(bytes)) => return Ok(Some(bytes)),
                Some(Err(_trailers)) => {}
            }
        }
    }
}
