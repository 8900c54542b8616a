//! Replaces a corrupt WAL: with a peer's snapshot, or with what is intact if the operator forces a new cluster.
//!
//! The member takes no part in Raft meanwhile, so it counts toward no quorum. [`Barrier`] has the rule for its return.
//!
//! Invariant: `member/wal-corrupt` is durable before the WAL or the store changes, and is removed last. Until a quorum
//! has responded, nothing is written, so a WAL that was only misread needs only a restart.

use std::path::PathBuf;
use std::sync::OnceLock;

use detcd_core::ids::{Index, Term};
use detcd_core::integrity::{Barrier, Lineage, PastVotes};
use detcd_core::membership::Membership;
use detcd_core::raft::{HardState, LogPosition, Snapshot};
use futures_util::future::join_all;

use super::fetch::{AttemptError, Backoff, FetchedStore, fetch, responsive_first, try_peers};
use super::same_history::SameHistory;
use super::{FetchError, FetchRequest, HARDWARE_HINT, PeerState, Repair, StateRequest, StoreSource, install, peers};
use crate::boot::execute::BootError;
use crate::boot::force_new_cluster::force_log;
use crate::boot::options::Recovery;
use crate::boot::{forced_out, import, marker, received};
use crate::disk::{Disk, exists};
use crate::fault::Fault;
use crate::marks::Mark;
use crate::mutants::mutated;
use crate::snap;
use crate::store::backend::Backend;
use crate::store::load::{has_revision_after, load_membership};
use crate::store::snapshot_metadata::read_metadata;
use crate::wal::{self, DecodeErrorKind, Keep, Metadata, WalError, Watermark};

const WAITING_HINT: &str = "the other members must form a quorum without this one. If they are lost for good, start \
    the best survivor with --force-new-cluster and without --auto-cluster. If they run etcd or an earlier detcd, run \
    detcdctl member remove and detcdctl member add, and start this member with an empty data directory";
const COPIED_WAL_HINT: &str = "this data directory is a copy. If it was copied while the member ran, as with tar or \
    rsync, its WAL lacks writes that the member has acknowledged, so it waits for a quorum of the others. If most \
    members start from such copies, stop all of them, choose one with detcdutl survivors, and start it once with \
    --force-new-cluster and without --auto-cluster. Then add the others with empty data directories";

impl<D: Disk, B: Backend, F: Future<Output = Result<B, Fault>>, O: Fn(PathBuf) -> F, S: StoreSource>
    Repair<'_, D, O, S>
{
    /// Fails with `error` if the WAL cannot be replaced.
    pub(super) async fn replace_wal(&self, error: BootError, can_rejoin: bool) -> Result<(), BootError> {
        let Self { disk, config, .. } = *self;
        let Some(owner) = wal::read_owner(disk, &config.paths.wal_dir).await? else { return Err(error) };
        if config.options.recovery == Recovery::ForceNewCluster {
            return self.salvage_wal(owner, error).await;
        }
        let (mut urls, lineage) = self.find_peers(owner).await?;
        if urls.is_empty() {
            return self.accept_short_wal(owner, error).await;
        }
        let is_copy = self.is_copy().await;
        let hint = if is_copy { COPIED_WAL_HINT } else { HARDWARE_HINT };
        tracing::error!(error = describe(&error), hint, "repairing the WAL");
        let hint = if is_copy { COPIED_WAL_HINT } else { WAITING_HINT };
        let history = self.begin(&error).await;
        let source = SameHistory { source: self.source, requester: owner, lineage, log: None };
        // The member stays out of Raft, so one barrier serves all attempts. The others may lose their quorum after it.
        let passed = OnceLock::new();
        let mut backoff = Backoff::FIRST;
        let (from, (copy, hard_state)) = loop {
            urls = responsive_first(&urls, |url| source.state(url, StateRequest::Current)).await;
            match try_peers(&urls, |url| self.fetch_after_barrier(&source, url, &passed)).await? {
                Ok(fetched) => break fetched,
                Err(_) if can_rejoin && are_peers_too_old(&source, &urls).await => return Err(error),
                Err(errors) => tracing::warn!(errors, hint, "cannot repair the WAL yet; retrying"),
            }
            backoff.wait().await;
        };
        let (barrier, _) = passed.get().expect("a store is fetched only after the barrier");
        assert!(barrier.applied <= copy.snapshot.mark.index, "the store must cover every entry that the WAL has lost");
        assert!(barrier.term <= hard_state.term, "the member must not return in a term that it may have voted in");
        let paths = &config.paths;
        let base = install::save_snap_file(disk, paths, &copy.snapshot, &copy.membership).await?;
        wal::replace(disk, &config.wal_options(), owner, &base, &[], hard_state, Keep::Damaged).await?;
        install::set_aside(disk, paths, copy.has_reserve).await?;
        install::stage(disk, paths, base.position).await?;
        received::install(disk, paths, base.position).await?;
        history.record(disk, paths, self.limit).await;
        marker::remove(disk, paths).await?;
        marker::remove_wal(disk, paths).await?;
        Mark::WalRepaired.hit();
        tracing::info!(from, index = base.position.index.0, term = hard_state.term.0, "repaired the WAL");
        Ok(())
    }

    /// A single member starts, as etcd does, on a WAL that ends early without damage: tar or rsync copied it while the
    /// member ran, or etcd crashed with its store ahead.
    async fn accept_short_wal(&self, owner: Metadata, error: BootError) -> Result<(), BootError> {
        let Self { disk, config, .. } = *self;
        let dir = &config.paths.wal_dir;
        let BootError::Wal(WalError::Corrupt(cause)) = &error else { return Err(error) };
        let is_explained = match (&cause.kind, Watermark::read(disk, dir).await?) {
            (DecodeErrorKind::BehindStore { applied, .. }, None) => {
                import::last_imported(disk, &config.paths).await == Some(Index(*applied))
            }
            (DecodeErrorKind::BehindStore { .. } | DecodeErrorKind::BehindWatermark { .. }, Some(watermark)) => {
                watermark.is_copy(disk, dir).await && !watermark.is_misread(cause)
            }
            _ => false,
        };
        let is_behind_store = matches!(cause.kind, DecodeErrorKind::BehindStore { .. });
        if !is_explained || !wal::is_at_end(disk, cause).await {
            return Err(error);
        }
        let hint = "the newest writes may be missing; for consistent backups, use detcdctl snapshot save";
        tracing::warn!(error = %cause, hint, "the WAL ends early, as in a live copy or after a crash of etcd");
        if is_behind_store { self.salvage_wal(owner, error).await } else { Ok(Watermark::remove(disk, dir).await?) }
    }

    /// The position and members of the local store, unless it is missing or corrupt.
    async fn read_store(&self) -> Result<Option<(Snapshot, Membership)>, Fault> {
        self.with_store(|store| Ok((read_metadata(&store.freeze()?)?, load_membership(store)?))).await
    }

    async fn with_store<T>(&self, read: impl FnOnce(&B) -> Result<T, Fault>) -> Result<Option<T>, Fault> {
        let directory = self.config.paths.store();
        let file = directory.join("data.mdb");
        if !exists(self.disk, &file).await.map_err(Fault::disk("look for", &file))? {
            return Ok(None);
        }
        match (self.open)(directory).await.and_then(|store| read(&store)) {
            Err(fault) if fault.is_store_corrupt() => Ok(None),
            result => result.map(Some),
        }
    }

    /// The peer URLs to ask, which are empty if this is the only member, and what the files show about its history.
    async fn find_peers(&self, owner: Metadata) -> Result<(Vec<String>, Lineage), Fault> {
        let Self { disk, config, .. } = *self;
        let snapshot_members = peers::snapshot_members(disk, config).await?;
        let snapshot = snap::newest_position(disk, &config.paths.snap()).await?.unwrap_or(LogPosition::ZERO);
        let store = self.read_store().await?.filter(|(store, _)| snapshot.index <= store.mark.index);
        // Members may have joined since the snapshot, so without a store, `--initial-cluster` is always worth asking.
        let has_store = store.is_some();
        let (position, members) = match store {
            Some((store, members)) => {
                (store.mark, members.iter().map(|member| (member.id, member.peer_urls.clone())).collect())
            }
            None => (snapshot, snapshot_members),
        };
        // The bootstrap entries, which have term 1, add the members one by one.
        let is_complete = Term(1) < position.term && members.contains_key(&owner.member);
        let others = match wal::read_intact(disk, &config.paths.wal_dir, owner, position, 0).await {
            Ok(intact) => peers::others_after(members, &intact),
            // The operator may have asked for this repair because of an unreadable sector.
            Err(_) => members.into_iter().filter(|(id, _)| *id != owner.member).collect(),
        };
        let lineage = Lineage::new(others.keys().copied(), forced_out::read(disk, &config.paths).await?);
        let is_alone = has_store && is_complete && others.is_empty();
        let urls = if is_alone { Vec::new() } else { peers::with_initial_cluster(config, others) };
        Ok((urls, lineage))
    }

    /// Peers that were wiped or restored have this cluster's IDs, but another history.
    async fn check_not_behind(&self, peer: &PeerState) -> Result<(), AttemptError> {
        let is_ahead = |store: &B| {
            let local = read_metadata(&store.freeze()?)?.mark;
            Ok(peer.applied < local.index.0
                || peer.term < local.term.0
                || peer.revision.map_or(Ok(false), |revision| has_revision_after(store, revision))?)
        };
        if self.with_store(is_ahead).await? == Some(true) {
            let cause = "its index, term or revision is behind this member's store; was it wiped or restored?";
            return Err(AttemptError::Retry(cause.to_owned()));
        }
        Ok(())
    }

    async fn fetch_after_barrier(
        &self,
        source: &SameHistory<'_, S>,
        url: &str,
        passed: &OnceLock<(Barrier, PastVotes)>,
    ) -> Result<(FetchedStore, HardState), AttemptError> {
        let Self { disk, config, open, .. } = *self;
        // Checked first, because each barrier would bring a cluster with another history one entry closer.
        self.check_not_behind(&source.state(url, StateRequest::Current).await?).await?;
        let (barrier, past) = match passed.get() {
            Some(passed) => *passed,
            None => self.pass_barrier(source, url).await.map(|new| *passed.get_or_init(|| new))?,
        };
        // On a full disk, the fetch deletes the store, whose applied index may be the only proof of the damage.
        marker::write_wal(disk, &config.paths).await?;
        let request = FetchRequest { applied_min: barrier.applied, ..FetchRequest::new(source.requester) };
        let copy = fetch(disk, &config.paths, open, source, url, request).await?;
        let hard_state = barrier.admit(copy.snapshot.mark, past).expect("the fetch checks the applied index");
        Ok((copy, hard_state))
    }

    async fn pass_barrier(&self, source: &SameHistory<'_, S>, url: &str) -> Result<(Barrier, PastVotes), AttemptError> {
        let Self { disk, config, .. } = *self;
        let mut request = StateRequest::AfterBarrier;
        if mutated!(WalRepairWithoutBarrier) {
            request = StateRequest::Current;
        }
        let state = source.state(url, request).await?;
        let barrier = Barrier { applied: Index(state.applied), term: Term(state.term) };
        let past = match Watermark::read(disk, &config.paths.wal_dir).await? {
            Some(watermark) => PastVotes::Copy(watermark.ballot),
            None => PastVotes::AtMost(highest_term(source, &state).await?),
        };
        Ok((barrier, past))
    }

    /// Continues from the store and the intact entries after it. Later entries are lost.
    async fn salvage_wal(&self, owner: Metadata, error: BootError) -> Result<(), BootError> {
        let Self { disk, config, .. } = *self;
        let paths = &config.paths;
        let unsalvageable = || {
            let cause = format!("{}; there is no usable store either: restore a backup", describe(&error));
            BootError::from(Fault::Inconsistent { path: paths.member(), cause })
        };
        let Some((snapshot, membership)) = self.read_store().await? else { return Err(unsalvageable()) };
        let mut intact = wal::read_intact(disk, &paths.wal_dir, owner, snapshot.mark, u64::MAX).await?;
        let last = intact.last(snapshot.mark);
        if last == LogPosition::ZERO {
            return Err(unsalvageable());
        }
        let watermark = Watermark::read(disk, &paths.wal_dir).await?;
        // In a new term, new entries differ from the lost ones with the same index.
        let term = watermark.map_or(intact.hard_state.term, |watermark| watermark.ballot.term).max(last.term).next();
        intact.hard_state = HardState { term, vote: None, commit: intact.hard_state.commit.min(last.index) };
        // The new WAL removes the other members at once. A start without the flag must not rejoin them.
        force_log(&paths.wal_dir, &mut intact, snapshot.mark, snapshot.mark.index, membership.clone())?;
        marker::write_wal(disk, paths).await?;
        let base = install::save_snap_file(disk, paths, &snapshot, &membership).await?;
        wal::replace(disk, &config.wal_options(), owner, &base, &intact.entries, intact.hard_state, Keep::All).await?;
        let synced = watermark.map(|watermark| watermark.last.0);
        tracing::warn!(
            error = describe(&error),
            last_intact = last.index.0,
            synced,
            "salvaged the WAL; later entries are lost"
        );
        Ok(marker::remove_wal(disk, paths).await?)
    }
}

/// Asks every other voter that `peer` knows.
async fn highest_term(source: &SameHistory<'_, impl StoreSource>, peer: &PeerState) -> Result<Term, AttemptError> {
    let mut highest = peer.term;
    for (&id, urls) in &peer.voters {
        if id == source.requester.member.0 {
            continue;
        }
        let mut term = None;
        for url in urls {
            let state = source.state(url, StateRequest::Current).await;
            term = term.or_else(|| state.ok().filter(|state| state.id == id).map(|state| state.term));
        }
        let cause = || format!("this member has lost its vote and needs every voter's term, but {id:x} reports none");
        highest = highest.max(term.ok_or_else(|| AttemptError::Retry(cause()))?);
    }
    Ok(Term(highest))
}

async fn are_peers_too_old(source: &SameHistory<'_, impl StoreSource>, urls: &[String]) -> bool {
    let requests: Vec<_> = urls.iter().map(|url| source.state(url, StateRequest::Current)).collect();
    let states = join_all(requests).await;
    states.iter().all(Result::is_err) && states.iter().any(|state| matches!(state, Err(FetchError::Unsupported)))
}

/// The text of a [`BootError::Wal`] is etcd's, which says that there is no repair.
fn describe(error: &BootError) -> String {
    if let BootError::Wal(cause) = error { cause.to_string() } else { error.to_string() }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use detcd_core::ids::MemberId;
    use tokio::sync::mpsc;

    use super::*;

    /// The URL of each peer says how it responds.
    struct Peers;

    impl StoreSource for Peers {
        async fn fetch(&self, _: &str, _: FetchRequest) -> Result<mpsc::Receiver<Bytes>, FetchError> {
            unreachable!("only states are requested")
        }

        async fn state(&self, url: &str, _: Metadata, _: StateRequest) -> Result<PeerState, FetchError> {
            let voters = [1, 2, 3].map(|id| (id, Vec::new())).into();
            match url {
                "etcd" => Err(FetchError::Unsupported),
                "down" => Err(FetchError::Unavailable("connection refused".to_owned())),
                _ => Ok(PeerState { id: 2, term: 2, applied: 9, revision: None, voters, member_ids: None }),
            }
        }

        fn on_repair_started(&self, _: &BootError) {}
    }

    /// A member that gives up joins under a new ID. Peers that are merely down are no reason for that.
    #[tokio::test]
    async fn peers_are_too_old_only_if_one_says_so_and_none_can_help() {
        let requester = Metadata { member: MemberId(1), cluster: 1 };
        let lineage = Lineage::new([MemberId(2), MemberId(3)], Default::default());
        let source = SameHistory { source: &Peers, requester, lineage, log: None };
        for (urls, expected) in [(["etcd", "down"], true), (["down", "down"], false), (["etcd", "detcd"], false)] {
            assert_eq!(are_peers_too_old(&source, &urls.map(str::to_owned)).await, expected, "{urls:?}");
        }
    }
}
