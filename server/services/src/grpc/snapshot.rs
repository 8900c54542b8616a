//! Streams a snapshot to a client: etcd's database file in chunks, followed by its SHA-256.

use std::time::Duration;

use bytes::Bytes;
use detcd_common::status::{self, Refused};
use detcd_core::admission::Refusal;
use detcd_io::copier::{CopyError, StoreCopy};
use detcd_io::pacing::Pace;
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb as pb;
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc;
use tonic::Status;

use crate::auth::Authorizer;
use crate::context::ServerContext;
use crate::read_index::try_read_barrier;
use crate::request::caller::{Administrator, Caller};
use crate::request::refusal::status_of;

/// Same chunk size as in etcd.
const CHUNK_BYTES: usize = 32 * 1024;
/// The size of one read from the copier.
const READ_BYTES: usize = 8 * CHUNK_BYTES;

/// The CPU time that one read costs in all tasks. Its real duration would include waiting for the client.
const READ_COST: Duration = Duration::from_micros(500);
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// How long a client may stall. Its snapshot file is then dropped, to free disk space and make way for waiting clients.
const SEND_TIMEOUT: Duration = Duration::from_mins(5);

pub(super) type ChunkSender = mpsc::Sender<Result<pb::SnapshotResponse, Status>>;

/// Creates a snapshot that includes everything applied so far.
pub(super) async fn create<B: Backend>(member: &ServerContext<B>, _: &Administrator) -> Result<StoreCopy, Status> {
    if member.driver().state().store_health().is_read_only() {
        return Err(Status::data_loss("the store is corrupt; use detcdutl verify --salvage to save its intact keys"));
    }
    let flushed = tokio::time::timeout(member.limits().timeout, member.driver().flush()).await;
    match flushed {
        Ok(flushed) => flushed.map_err(|error| status::status(status::propose_error(error)))?,
        // The store cannot commit the applied entries because the disk is full.
        Err(_) => return Err(Refused::Timeout.into()),
    }
    member.maintenance().copier.create().await.map_err(|error| match error {
        CopyError::TooMany => member.refuse(Refusal::StoreCopies),
        error => to_status(error),
    })
}

/// Catches up, so that the snapshot includes every acknowledged write, and then requires admin permission. In the other
/// order, a member that lags behind `auth enable` would give later writes to anyone.
///
/// A recovery needs a snapshot most when there is no quorum, so this waits only briefly, and then warns.
pub(super) async fn catch_up_and_authorize<B: Backend>(
    member: &ServerContext<B>,
    caller: Caller,
) -> Result<Administrator, Status> {
    let has_leader = member.driver().state().leader().is_some();
    let is_current = has_leader && try_read_barrier(member, member.limits().election_timeout()).await;
    let admin = Authorizer::new(member).require_admin_as_applied(caller).await?;
    if !is_current {
        let cause =
            if has_leader { "no quorum has confirmed that this member is current" } else { "there is no leader" };
        let hint = "unless the cluster has lost its quorum, save a snapshot from another member";
        tracing::warn!(cause, revision = member.store().current(), hint, "the snapshot may lack recent writes");
    }
    Ok(admin)
}

fn to_status(error: CopyError) -> Status {
    match error {
        CopyError::Stopping => Refused::Stopped.into(),
        CopyError::TooMany => status_of(Refusal::StoreCopies),
        CopyError::Failed(fault) => {
            tracing::error!(%fault, "failed to create a snapshot of the store");
            Status::unknown(fault.to_string())
        }
    }
}

/// Streams the snapshot until it is complete or the client stops reading.
pub(super) async fn send(snapshot: StoreCopy, version: String, sender: ChunkSender, mut pace: Pace) {
    let mut hash = Sha256::new();
    let size = snapshot.size_bytes();
    let (mut sent, mut pause) = (0, Duration::ZERO);
    // Only the end of the copy proves that its rows were intact, so the checksum must not be sent earlier.
    loop {
        let bytes = match read_block(&snapshot).await {
            Ok(bytes) if bytes.is_empty() && sent == size => break,
            Ok(bytes) if bytes.is_empty() || size < sent + bytes.len() as u64 => {
                let message = format!("the snapshot does not have its announced size of {size} bytes");
                return drop(sender.send(Err(Status::data_loss(message))).await);
            }
            Ok(bytes) => bytes,
            Err(error) => return drop(sender.send(Err(to_status(error))).await),
        };
        hash.update(&bytes);
        for blob in split_chunks(bytes) {
            sent += blob.len() as u64;
            let chunk =
                pb::SnapshotResponse { header: None, remaining_bytes: size - sent, blob, version: version.clone() };
            match tokio::time::timeout(SEND_TIMEOUT, sender.send(Ok(chunk))).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(_) => {
                    tracing::warn!(sent, size, "aborted snapshot stream: client is not reading");
                    drop(snapshot);
                    let status = Status::deadline_exceeded("snapshot aborted: the client stopped reading for too long");
                    return drop(sender.send(Err(status)).await);
                }
            }
        }
        pause += pace.pause_after(READ_COST);
        if TIMER_RESOLUTION <= pause {
            tokio::time::sleep(std::mem::take(&mut pause)).await;
        }
    }
    // Free the disk space now, in case the client never reads the final message.
    drop(snapshot);
    let blob = Bytes::copy_from_slice(&hash.finalize());
    let _ = sender.send(Ok(pb::SnapshotResponse { header: None, remaining_bytes: 0, blob, version })).await;
}

/// Reads [`READ_BYTES`], or the rest of the snapshot. As in etcd, only the last chunk is then shorter than the others.
async fn read_block(snapshot: &StoreCopy) -> Result<Bytes, CopyError> {
    let mut block = Vec::with_capacity(READ_BYTES);
    while block.len() < READ_BYTES {
        let bytes = snapshot.read(READ_BYTES - block.len()).await?;
        if bytes.is_empty() {
            break;
        }
        block.extend_from_slice(&bytes);
    }
    Ok(block.into())
}

fn split_chunks(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let next = bytes.split_to(bytes.len().min(CHUNK_BYTES));
        (!next.is_empty()).then_some(next)
    })
}
