//! Keeps a repair from using a peer that has this cluster's ID, but another history. [`Lineage`] has the rule.
//!
//! Invariant: a repair reaches its peers only through [`SameHistory`]. A peer's state is checked before the peer is
//! asked for anything else, because a request for its store can make it commit an entry. The store is checked again
//! once it has arrived, because another process may have taken the peer's URL in between.

use bytes::Bytes;
use detcd_core::ids::MemberId;
use detcd_core::integrity::{KnownMembers, Lineage};
use tokio::sync::mpsc;

use super::Log;
use super::fetch::{FetchError, FetchRequest, FetchedStore, MemberIds, PeerState, StateRequest, StoreSource};
use crate::mutants::mutated;
use crate::wal::Metadata;

const OTHER_HISTORY: &str = "it has another history, from before or beside a forced new cluster";
const CONFLICTING_LOG: &str = "its store contradicts this member's committed entries; was it wiped or restored?";

/// The peers of one repair, without those that have another history.
pub(super) struct SameHistory<'a, S> {
    pub(super) source: &'a S,
    pub(super) requester: Metadata,
    pub(super) lineage: Lineage,
    /// `None` if the WAL is corrupt.
    pub(super) log: Option<&'a Log>,
}

impl<S: StoreSource> SameHistory<'_, S> {
    /// Requests the Raft state of the member at `url`.
    pub(super) async fn state(&self, url: &str, request: StateRequest) -> Result<PeerState, FetchError> {
        let state = self.source.state(url, self.requester, request).await.map_err(|error| self.screen(error))?;
        let mut known = match &state.member_ids {
            Some(ids) => ids.to_known(),
            None => KnownMembers {
                current: state.voters.keys().copied().map(MemberId).collect(),
                ..KnownMembers::default()
            },
        };
        // A new member may not have applied its own addition yet.
        known.current.insert(MemberId(state.id));
        self.check(&known).map_err(|cause| FetchError::Unavailable(cause.to_owned()))?;
        Ok(state)
    }

    /// Checks the member at `url`, and returns its ID. `None` if its release sends stores, but no state.
    pub(super) async fn identify(&self, url: &str) -> Result<Option<MemberId>, FetchError> {
        match self.state(url, StateRequest::Current).await {
            Ok(state) => Ok(Some(MemberId(state.id))),
            Err(FetchError::Unsupported) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Requests the row stream of a member that [`Self::identify`] has accepted.
    pub(super) async fn fetch(&self, url: &str, request: FetchRequest) -> Result<mpsc::Receiver<Bytes>, FetchError> {
        self.source.fetch(url, request).await.map_err(|error| self.screen(error))
    }

    /// Checks the store that `sender` has sent. The error is the reason to refuse it.
    pub(super) fn check_store(&self, sender: Option<MemberId>, copy: &FetchedStore) -> Result<(), &'static str> {
        let mut known = MemberIds::of(&copy.membership).to_known();
        known.current.extend(sender);
        self.check(&known)?;
        if self.log.is_some_and(|log| log.contradicts(copy.snapshot.mark)) {
            return Err(CONFLICTING_LOG);
        }
        Ok(())
    }

    fn check(&self, known: &KnownMembers) -> Result<(), &'static str> {
        if mutated!(RepairFromAnyHistory) {
            return Ok(());
        }
        if self.lineage.is_shared_by(known) { Ok(()) } else { Err(OTHER_HISTORY) }
    }

    /// A removal stops this member for good, so only a peer with the same history may report it.
    fn screen(&self, error: FetchError) -> FetchError {
        let FetchError::Removed(ids) = &error else { return error };
        if self.lineage.accepts_removal_by(ids.as_ref().map(MemberIds::to_known).as_ref()) {
            return error;
        }
        FetchError::Unavailable("it has removed this member, but does not show that it has the same history".to_owned())
    }
}
