//! Streams a snapshot to a client: etcd's database file in chunks, followed by its SHA-256.
//!
//! The file is complete before the first chunk is sent, so a slow client holds only a file on disk and one chunk in
//! memory.

use std::time::Duration;

use bytes::Bytes;
use detcd_io::copier::{CopyError, StoreCopy};
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb as pb;
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc;
use tonic::Status;

use crate::auth::Administrator;
use crate::context::ServerContext;
use crate::status::{self, Refused};

/// Same chunk size as in etcd.
const PIECE_BYTES: usize = 32 * 1024;
/// Size of one file read.
const READ_BYTES: usize = 8 * PIECE_BYTES;

/// Pause after each read, so that a fast client does not monopolize the CPU. Limits throughput to about 100 MB/s.
const REST: Duration = Duration::from_millis(2);

/// How long a client may stall. Its snapshot file is then dropped, to free disk space and make way for waiting clients.
const PATIENCE: Duration = Duration::from_mins(5);

pub(super) type Pieces = mpsc::Sender<Result<pb::SnapshotResponse, Status>>;

/// Creates a snapshot file that includes everything applied so far.
pub(super) async fn copy<B: Backend>(member: &ServerContext<B>, _: &Administrator) -> Result<StoreCopy, Status> {
    let flushed = tokio::time::timeout(member.limits().timeout, member.driver().flush()).await;
    match flushed {
        Ok(flushed) => flushed.map_err(|why| status::status(status::unanswered(why)))?,
        // The store cannot commit the applied entries because the disk is full.
        Err(_) => return Err(Refused::Timeout.into()),
    }
    member.maintenance().copies.make().await.map_err(refused)
}

fn refused(why: CopyError) -> Status {
    match why {
        CopyError::Stopping => Refused::Stopped.into(),
        CopyError::TooMany => status::status(status::unanswered(detcd_io::handle::ProposeError::TooManyRequests)),
        CopyError::TooSlow => unreachable!("clients get files"),
        CopyError::Failed(fault) => {
            tracing::error!(%fault, "failed to copy the store");
            Status::unknown(fault.to_string())
        }
    }
}

/// Streams the snapshot until it is complete or the client stops reading.
pub(super) async fn send(copied: StoreCopy, version: String, pieces: Pieces) {
    let mut hash = Sha256::new();
    let (size, mut sent) = (copied.size_bytes(), 0);
    while sent < size {
        let bytes = match copied.read(sent, READ_BYTES).await {
            Ok(bytes) if bytes.is_empty() => {
                let cut = format!("the copy ends at byte {sent} of {size}");
                return drop(pieces.send(Err(Status::internal(cut))).await);
            }
            Ok(bytes) => bytes,
            Err(why) => return drop(pieces.send(Err(refused(why))).await),
        };
        hash.update(&bytes);
        for blob in cut(bytes) {
            sent += blob.len() as u64;
            let piece =
                pb::SnapshotResponse { header: None, remaining_bytes: size - sent, blob, version: version.clone() };
            match tokio::time::timeout(PATIENCE, pieces.send(Ok(piece))).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(_) => {
                    tracing::warn!(sent, size, "a client takes nothing of its snapshot; it is given up");
                    drop(copied);
                    let late =
                        Status::deadline_exceeded("the snapshot was given up: nothing of it was taken for too long");
                    return drop(pieces.send(Err(late)).await);
                }
            }
        }
        tokio::time::sleep(REST).await;
    }
    // Free the disk space now, in case the client never reads the final message.
    drop(copied);
    let blob = Bytes::copy_from_slice(&hash.finalize());
    let _ = pieces.send(Ok(pb::SnapshotResponse { header: None, remaining_bytes: 0, blob, version })).await;
}

fn cut(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let next = bytes.split_to(bytes.len().min(PIECE_BYTES));
        (!next.is_empty()).then_some(next)
    })
}
