//! Fetches a peer's store as a row stream, into a directory next to the corrupt store.
//!
//! The peer verifies every row and digest while it sends. It ends the stream properly only if all of them match.

use std::path::PathBuf;

use bytes::Bytes;
use detcd_core::ids::Index;
use detcd_core::membership::Membership;
use detcd_core::raft::snapshot::Snapshot;
use tokio::sync::mpsc;

use super::install;
use crate::boot::execute::BootError;
use crate::boot::inspect::MemberPaths;
use crate::boot::refusal::StartRefusal;
use crate::disk::Disk;
use crate::fault::Fault;
use crate::memory::{Consumer, MemoryBudget};
use crate::store::backend::Backend;
use crate::store::load::load_membership;
use crate::store::row_stream::{Frame, RowDecoder};
use crate::store::snapshot_metadata::read_metadata;
use crate::wal::Metadata;
use crate::workers::install_snapshot::rows::load_stream;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FetchRequest {
    pub requester: Metadata,
    /// The requester's WAL starts here, so an older store is useless.
    pub applied_min: Index,
}

/// Why a peer does not send its store.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum FetchError {
    /// The requester was removed from the cluster.
    Removed,
    /// Another peer, or a later attempt, may succeed.
    Unavailable(String),
}

/// The network, as a repair uses it.
pub trait StoreSource: Sync {
    /// Requests the row stream of the member at `url`. The channel closes early if the peer fails or stalls.
    fn fetch(
        &self,
        url: &str,
        request: FetchRequest,
    ) -> impl Future<Output = Result<mpsc::Receiver<Bytes>, FetchError>> + Send;

    /// Called when the member is about to wait for a repair.
    fn on_repair_started(&self) {}
}

/// A complete, durable store in [`MemberPaths::repaired_store`].
pub(super) struct FetchedStore {
    pub(super) snapshot: Snapshot,
    pub(super) membership: Membership,
    /// Whether the disk has space for its reserve while the corrupt store is kept.
    pub(super) has_reserve: bool,
}

/// Makes one attempt. The inner error is the reason to try again.
pub(super) async fn fetch<D: Disk, B: Backend, F: Future<Output = Result<B, Fault>>>(
    disk: &D,
    paths: &MemberPaths,
    open: &impl Fn(PathBuf) -> F,
    source: &impl StoreSource,
    url: &str,
    request: FetchRequest,
) -> Result<Result<FetchedStore, String>, BootError> {
    let chunks = match source.fetch(url, request).await {
        Ok(chunks) => chunks,
        Err(FetchError::Removed) => return Err(StartRefusal::Removed.into()),
        Err(FetchError::Unavailable(cause)) => return Ok(Err(cause)),
    };
    let directory = paths.repaired_store();
    let result = async {
        install::remove_dir(disk, &directory).await?;
        disk.create_dir_all(&directory).await.map_err(Fault::disk("create", &directory))?;
        receive(open(directory.clone()).await?, chunks).await
    };
    let fault = match result.await {
        Ok(copy) if request.applied_min <= copy.snapshot.mark.index => return Ok(Ok(copy)),
        Ok(copy) => Fault::Store { action: "use", cause: format!("it ends at entry {}", copy.snapshot.mark.index) },
        Err(fault) => fault,
    };
    install::remove_dir(disk, &directory).await?;
    if fault.is_no_space() && has_good_copy(source, url, request).await {
        tracing::warn!("the disk is too full for two stores; deleting the corrupt one");
        install::set_aside(disk, paths, false).await?;
    }
    Ok(Err(fault.to_string()))
}

async fn receive<B: Backend>(store: B, mut chunks: mpsc::Receiver<Bytes>) -> Result<FetchedStore, Fault> {
    // Nothing else uses memory yet.
    load_stream(&mut chunks, &store, MemoryBudget::default().open(Consumer::Peers)).await?;
    let snapshot = read_metadata(&store.freeze()?)?;
    let membership = load_membership(&store)?;
    Ok(FetchedStore { snapshot, membership, has_reserve: store.fill_reserve().await? })
}

/// Reads a peer's whole store without saving it.
async fn has_good_copy(source: &impl StoreSource, url: &str, request: FetchRequest) -> bool {
    let Ok(mut chunks) = source.fetch(url, request).await else { return false };
    let mut decoder = RowDecoder::default();
    loop {
        match decoder.read() {
            Ok(Some(Frame::End)) => return true,
            Ok(Some(Frame::Rows(_))) => {}
            Ok(None) => match chunks.recv().await {
                Some(chunk) => decoder.feed(&chunk),
                None => return false,
            },
            Err(_) => return false,
        }
    }
}
