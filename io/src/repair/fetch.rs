//! Fetches a peer's store as a row stream, into a directory next to the corrupt store.
//!
//! The peer verifies every row and digest while it sends. It ends the stream properly only if all of them match.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::integrity::KnownMembers;
use detcd_core::membership::Membership;
use detcd_core::raft::snapshot::Snapshot;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::install;
use super::same_history::SameHistory;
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

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FetchRequest {
    pub requester: Metadata,
    /// The requester's WAL starts here, so an older store is useless.
    pub applied_min: Index,
    /// The term of that entry, if the requester has applied it. The peer may not know that it is committed.
    pub applied_term: Option<Term>,
}

impl FetchRequest {
    /// A request that any store satisfies.
    #[must_use]
    pub const fn new(requester: Metadata) -> Self {
        Self { requester, applied_min: Index::ZERO, applied_term: None }
    }
}

/// Why a peer does not send its store.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum FetchError {
    /// The requester was removed from the peer's cluster. An earlier release does not report that cluster's IDs.
    Removed(Option<MemberIds>),
    /// The peer is etcd or an earlier detcd.
    Unsupported,
    /// Another peer, or a later attempt, may succeed.
    Unavailable(String),
}

/// What a member with a corrupt WAL asks a peer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum StateRequest {
    Current,
    /// The state after the peer has proposed and applied a new entry.
    AfterBarrier,
}

/// A peer's response to a [`StateRequest`].
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct PeerState {
    pub id: u64,
    pub term: u64,
    pub applied: u64,
    /// At least that of the applied entry. An earlier release does not report it.
    pub revision: Option<i64>,
    /// The peer URLs of all voters, by ID.
    pub voters: BTreeMap<u64, Vec<String>>,
    /// An earlier release does not report them.
    pub member_ids: Option<MemberIds>,
}

/// The IDs in a peer's membership, which show which history the peer has.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct MemberIds {
    pub current: Vec<u64>,
    pub removed: Vec<u64>,
}

impl MemberIds {
    #[must_use]
    pub fn of(membership: &Membership) -> Self {
        let current = membership.iter().map(|member| member.id.0).collect();
        Self { current, removed: membership.removed().map(|id| id.0).collect() }
    }

    #[must_use]
    pub fn to_known(&self) -> KnownMembers {
        let to_set = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
        KnownMembers { current: to_set(&self.current), removed: to_set(&self.removed) }
    }
}

/// The network, as a repair uses it.
pub trait StoreSource: Sync {
    /// Requests the row stream of the member at `url`. The channel closes early if the peer fails or stalls.
    fn fetch(
        &self,
        url: &str,
        request: FetchRequest,
    ) -> impl Future<Output = Result<mpsc::Receiver<Bytes>, FetchError>> + Send;

    /// Requests the Raft state of the member at `url`.
    fn state(
        &self,
        url: &str,
        requester: Metadata,
        request: StateRequest,
    ) -> impl Future<Output = Result<PeerState, FetchError>> + Send;

    /// Called when the member is about to wait for a repair.
    fn on_repair_started(&self, cause: &BootError);
}

/// A complete, durable store in [`MemberPaths::repaired_store`].
pub(super) struct FetchedStore {
    pub(super) snapshot: Snapshot,
    pub(super) membership: Membership,
    /// Whether the disk has space for its reserve while the corrupt store is kept.
    pub(super) has_reserve: bool,
}

/// Why an attempt with one peer failed.
pub(super) enum AttemptError {
    Retry(String),
    Fatal(BootError),
}

impl From<FetchError> for AttemptError {
    fn from(error: FetchError) -> Self {
        match error {
            FetchError::Removed(_) => Self::Fatal(StartRefusal::Removed.into()),
            FetchError::Unsupported => {
                Self::Retry("it runs etcd or an earlier detcd, which cannot serve this repair".to_owned())
            }
            FetchError::Unavailable(cause) => Self::Retry(cause),
        }
    }
}

impl From<Fault> for AttemptError {
    fn from(fault: Fault) -> Self {
        Self::Fatal(fault.into())
    }
}

/// Puts the peers that respond at all before those that hang, each of which costs a long timeout.
pub(super) async fn responsive_first<'a, F: Future>(urls: &'a [String], probe: impl Fn(&'a str) -> F) -> Vec<String> {
    let probes: Vec<_> = urls.iter().map(|url| tokio::time::timeout(PROBE_TIMEOUT, probe(url))).collect();
    let mut results: Vec<_> = join_all(probes).await.into_iter().zip(urls).collect();
    results.sort_by_key(|(result, _)| result.is_err());
    results.into_iter().map(|(_, url)| url.clone()).collect()
}

/// Tries each peer once. The inner error has every peer's reason.
pub(super) async fn try_peers<'a, T, F: Future<Output = Result<T, AttemptError>>>(
    urls: &'a [String],
    attempt: impl Fn(&'a str) -> F,
) -> Result<Result<(&'a str, T), String>, BootError> {
    let mut failures = Vec::new();
    for url in urls {
        match attempt(url).await {
            Ok(value) => return Ok(Ok((url, value))),
            Err(AttemptError::Retry(cause)) => failures.push(format!("{url}: {cause}")),
            Err(AttemptError::Fatal(error)) => return Err(error),
        }
    }
    Ok(Err(failures.join("; ")))
}

/// The delay between two rounds of requests to the peers.
pub(super) struct Backoff(Duration);

impl Backoff {
    pub(super) const FIRST: Self = Self(Duration::from_millis(100));
    const DELAY_MAX: Duration = Duration::from_secs(5);

    pub(super) async fn wait(&mut self) {
        tokio::time::sleep(self.0).await;
        self.0 = (self.0 * 2).min(Self::DELAY_MAX);
    }
}

pub(super) async fn fetch<D: Disk, B: Backend, F: Future<Output = Result<B, Fault>>>(
    disk: &D,
    paths: &MemberPaths,
    open: &impl Fn(PathBuf) -> F,
    source: &SameHistory<'_, impl StoreSource>,
    url: &str,
    request: FetchRequest,
) -> Result<FetchedStore, AttemptError> {
    let sender = source.identify(url).await?;
    let chunks = source.fetch(url, request).await?;
    let directory = paths.repaired_store();
    let result = async {
        install::remove_dir(disk, &directory).await?;
        disk.create_dir_all(&directory).await.map_err(Fault::disk("create", &directory))?;
        receive(open(directory.clone()).await?, chunks).await
    };
    let fault = match result.await {
        Ok(copy) if request.applied_min <= copy.snapshot.mark.index => match source.check_store(sender, &copy) {
            Ok(()) => return Ok(copy),
            Err(cause) => Fault::Store { action: "use", cause: cause.to_owned() },
        },
        Ok(copy) => Fault::Store { action: "use", cause: format!("it ends at entry {}", copy.snapshot.mark.index) },
        Err(fault) => fault,
    };
    install::remove_dir(disk, &directory).await?;
    if fault.is_no_space() && has_good_copy(source, url, request).await {
        tracing::warn!("the disk is too full for two stores; deleting the corrupt one");
        install::set_aside(disk, paths, false).await?;
    }
    Err(AttemptError::Retry(fault.to_string()))
}

async fn receive<B: Backend>(store: B, mut chunks: mpsc::Receiver<Bytes>) -> Result<FetchedStore, Fault> {
    // Nothing else uses memory yet.
    load_stream(&mut chunks, &store, MemoryBudget::default().open(Consumer::Peers)).await?;
    let snapshot = read_metadata(&store.freeze()?)?;
    let membership = load_membership(&store)?;
    Ok(FetchedStore { snapshot, membership, has_reserve: store.fill_reserve().await? })
}

/// Reads a peer's whole store without saving it.
async fn has_good_copy(source: &SameHistory<'_, impl StoreSource>, url: &str, request: FetchRequest) -> bool {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn peer_that_hangs_is_asked_last() {
        let probe = async |url| {
            if url == "a" {
                std::future::pending().await
            }
        };
        assert_eq!(responsive_first(&["a", "b", "c"].map(str::to_owned), probe).await, ["b", "c", "a"]);
    }
}
