//! Reads what a member could contribute to a recovery from quorum loss, and explains a ranking to the operator.

use std::path::PathBuf;

use detcd_core::membership::Membership;
use detcd_core::membership::auto_cluster::recovery::{Loss, Survivor};
use detcd_core::raft::{Configuration, LogPosition};

use super::execute::{BootConfig, BootError, boot, lock_and_plan};
use super::force_new_cluster::select_kept_changes;
use super::inspect::MemberPaths;
use super::survivor_archive::{self, ArchiveReport};
use super::volume;
use crate::disk::{Disk, exists};
use crate::fault::Fault;
use crate::store::backend::{Backend, ScanRange, Visit};
use crate::store::buckets::Bucket;
use crate::store::load::load_membership;
use crate::store::snapshot_metadata::read_metadata;
use crate::wal::{self, WalError};

/// Boots the member without starting Raft, which finishes interrupted installs and finds corruption. `None` if a new
/// cluster cannot be forced from it.
pub async fn inspect<B: Backend, F: Future<Output = Result<B, Fault>>>(
    disk: &impl Disk,
    config: &BootConfig,
    open: impl Fn(PathBuf) -> F,
) -> Result<Option<Survivor>, BootError> {
    let result = async {
        let is_damaged = match Box::pin(boot(disk, config, &open)).await {
            Ok(booted) => !booted.corrupt_values.is_empty(),
            Err(error) if error.needs_new_wal() || error.needs_new_store() => {
                tracing::warn!(%error, "the fenced data is damaged");
                true
            }
            Err(error) => return Err(error),
        };
        let _lock = lock_and_plan(disk, config).await?;
        let file = config.paths.store().join("data.mdb");
        if !exists(disk, &file).await.map_err(Fault::disk("look for", &file))? {
            return Ok(None);
        }
        let store = open(config.paths.store()).await?;
        let is_damaged = is_damaged || has_corrupt_history(&store)?;
        let applied = read_metadata(&store.freeze()?)?.mark;
        let survivor = read(disk, &config.paths, applied, load_membership(&store)?).await?;
        Ok(survivor.map(|survivor| Survivor { is_damaged, ..survivor }))
    };
    result.await.or_else(|error| match error {
        // This may pass, and the data must not be ruled out because of it.
        BootError::Fault(Fault::Disk { .. }) | BootError::Wal(WalError::Fault(_)) => Err(error),
        error => {
            tracing::warn!(%error, "cannot force a new cluster from the fenced data");
            Ok(None)
        }
    })
}

/// A boot skips the rows before the index checkpoint, but a forced member has no peer to restore them from.
fn has_corrupt_history(store: &impl Backend) -> Result<bool, Fault> {
    match store.scan(ScanRange::all(Bucket::Key), &mut |_, _| Visit::Continue) {
        Err(error) if error.is_store_corrupt() => {
            tracing::warn!(%error, "the fenced data is damaged");
            Ok(true)
        }
        result => result.map(|()| false),
    }
}

/// Reads the WAL beside a store that has this position and membership. Does not look for damage.
pub async fn read(
    disk: &impl Disk,
    paths: &MemberPaths,
    applied: LogPosition,
    membership: Membership,
) -> Result<Option<Survivor>, Fault> {
    let Some(owner) = wal::read_owner(disk, &paths.wal_dir).await? else { return Ok(None) };
    let log = wal::read_intact(disk, &paths.wal_dir, owner, applied, 0).await?;
    let changes = log.changes();
    let (_, membership) =
        select_kept_changes(&changes, owner.member, log.hard_state.commit, applied.index, membership)?;
    let is_settled = changes.iter().all(|change| change.index <= log.hard_state.commit);
    let survivor = Survivor {
        id: owner.member,
        cluster: owner.cluster,
        generation: volume::origin(disk, paths).await?.generation,
        term: log.last(applied).term,
        index: log.last(applied).index,
        is_damaged: false,
        voters: Configuration::of(&membership).voters.into_iter().filter(|_| is_settled).collect(),
    };
    Ok(membership.get(owner.member).map(|_| survivor))
}

/// One member in a ranking.
pub struct Candidate<'a> {
    pub name: &'a str,
    /// The error says why the member is no survivor.
    pub survivor: Result<&'a Survivor, &'a str>,
    /// The recovery record that forces it, if any.
    pub record: String,
}

/// A table with the best survivor first, and the verdict. Scripts read this text.
#[must_use]
pub fn ranking(candidates: Vec<Candidate<'_>>) -> String {
    ranking_with_archive(candidates, None)
}

/// Like [`ranking`]. The archive's row precedes the first survivor that may lack some of its entries.
#[must_use]
pub fn ranking_with_archive(mut candidates: Vec<Candidate<'_>>, archive: Option<&ArchiveReport>) -> String {
    candidates.sort_by_key(|candidate| candidate.survivor.map(Survivor::rank));
    let archive_end = archive.and_then(ArchiveReport::own_end);
    let names = candidates.iter().map(|candidate| candidate.name);
    let names = names.chain(archive_end.map(|_| survivor_archive::ROW_NAME));
    let width = names.map(str::len).fold("NAME".len(), usize::max);
    let record = if candidates.iter().all(|candidate| candidate.record.is_empty()) { "" } else { "  RECORD" };
    let mut lines =
        vec![format!("{:width$}  STATE    {:16}  GENERATION   TERM       INDEX{record}", "NAME", "CLUSTER")];
    for Candidate { name, survivor, record } in &candidates {
        let columns =
            survivor.map_or_else(str::to_owned, |Survivor { cluster, generation, term, index, is_damaged, .. }| {
                let state = if *is_damaged { "damaged" } else { "intact" };
                format!("{state:7}  {cluster:016x}  {generation:10}  {:5}  {:10}  {record}", term.0, index.0)
            });
        lines.push(format!("{name:width$}  {}", columns.trim_end()));
    }
    if let Some(end) = archive_end {
        let has_all = |candidate: &&Candidate<'_>| {
            candidate.survivor.is_ok_and(|it| end.is_covered_by(LogPosition::new(it.index, it.term)))
        };
        let rows_above = 1 + candidates.iter().take_while(has_all).count();
        let name = survivor_archive::ROW_NAME;
        let LogPosition { term, index } = end.position;
        lines.insert(
            rows_above,
            format!("{name:width$}  archive  {:16}  {:>10}  {:5}  {:10}", "-", "-", term.0, index.0),
        );
    }
    format!("{}\n\n{}\n", lines.join("\n"), verdict(&candidates, archive))
}

fn verdict(ranked: &[Candidate<'_>], archive: Option<&ArchiveReport>) -> String {
    let survivors: Vec<_> = ranked.iter().filter_map(|candidate| candidate.survivor.ok()).collect();
    let Some(best) = survivors.first() else { return "There is no survivor. Restore a backup.".to_owned() };
    if survivors.iter().any(|other| other.cluster != best.cluster) {
        return "The survivors belong to different clusters. Take those of the unwanted cluster away.".to_owned();
    }
    let last = best.index;
    let loss = match best.loss(&survivors) {
        _ if archive.is_some_and(|archive| archive.is_ahead_of(best)) => {
            format!("loses any writes after entry {last}: the backup has later entries")
        }
        Loss::Nothing => "loses no acknowledged write".to_owned(),
        Loss::NothingUnlessForced => "loses acknowledged writes only if a missing member was forced before".to_owned(),
        Loss::OfVoters(missing) => format!(
            "loses any writes after entry {last}: {missing} of {} voters are missing or damaged, and may have some",
            best.voters.len()
        ),
        Loss::Unknown => format!("loses any writes after entry {last}: missing or damaged members may have some"),
    };
    let name = ranked[0].name;
    let backup = archive.map(|archive| format!("\n{}", archive.verdict(name, best))).unwrap_or_default();
    format!("Best survivor: {name}\nForcing it {loss}.{backup}")
}
