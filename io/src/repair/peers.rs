//! Finds the other members without the store, which normally holds the membership.

use std::collections::{BTreeMap, BTreeSet};

use detcd_core::ids::MemberId;
use detcd_core::integrity::Lineage;
use detcd_core::membership::ConfChangeKind;

use super::Log;
use crate::boot::execute::BootConfig;
use crate::boot::forced_out;
use crate::boot::options::parse_members;
use crate::codec::entry::decode_conf_change;
use crate::disk::Disk;
use crate::fault::Fault;
use crate::snap;
use crate::wal::Recovered;

/// Peer URLs by member.
pub(super) type Members = BTreeMap<MemberId, Vec<String>>;

/// The peer URLs to ask for a store, or `None` if this is the only member.
///
/// The list may be out of date, and may lead to members that a forcing has removed. [`lineage`] tells them apart.
pub(super) async fn urls<D: Disk>(disk: &D, config: &BootConfig, log: &Log) -> Result<Option<Vec<String>>, Fault> {
    let mut members: Members = log.members.iter().map(|id| (MemberId(*id), Vec::new())).collect();
    members.extend(snapshot_members(disk, config).await?);
    let others = others_after(members, &log.recovered);
    Ok((!others.is_empty()).then(|| with_initial_cluster(config, others)))
}

/// What the WAL shows about this member's history.
pub(super) async fn lineage<D: Disk>(disk: &D, config: &BootConfig, log: &Log) -> Result<Lineage, Fault> {
    let mut members: Members = log.members.iter().map(|id| (MemberId(*id), Vec::new())).collect();
    // An old etcd did not list the members in its snapshot records. Otherwise those are more reliable, because the
    // newest intact `.snap` file may be from before a forcing.
    if members.is_empty() {
        members = snapshot_members(disk, config).await?;
    }
    let mut forced_out = forced_out::read(disk, &config.paths).await?;
    forced_out.extend(forced_out::in_log(&log.recovered));
    Ok(Lineage::new(others_after(members, &log.recovered).into_keys(), forced_out))
}

/// The members in the newest `.snap` file.
pub(super) async fn snapshot_members<D: Disk>(disk: &D, config: &BootConfig) -> Result<Members, Fault> {
    let snap_dir = config.paths.snap();
    disk.create_dir_all(&snap_dir).await.map_err(Fault::disk("create", &snap_dir))?;
    let snapshot = snap::newest(disk, &snap_dir).await?;
    Ok(snapshot.iter().flat_map(|snapshot| snap::membership::peer_urls(&snapshot.data)).collect())
}

/// The members other than the WAL's owner, after the changes in that WAL.
pub(super) fn others_after(mut members: Members, recovered: &Recovered) -> Members {
    for entry in recovered.changes() {
        let Ok(change) = decode_conf_change(entry.payload) else { continue };
        match change.kind {
            ConfChangeKind::AddVoter(member) | ConfChangeKind::AddLearner(member) => {
                members.entry(change.node).or_default().extend(member.peer_urls);
            }
            ConfChangeKind::Update { peer_urls } => {
                members.entry(change.node).and_modify(|urls| urls.extend(peer_urls));
            }
            ConfChangeKind::Remove if entry.index <= recovered.hard_state.commit => {
                members.remove(&change.node);
            }
            ConfChangeKind::Remove | ConfChangeKind::Promote => {}
        }
    }
    members.remove(&recovered.metadata.member);
    members
}

/// The operator can name a member that this one has never heard of.
pub(super) fn with_initial_cluster(config: &BootConfig, members: Members) -> Vec<String> {
    let initial = parse_members(&config.options.initial_cluster).unwrap_or_default();
    let initial = initial.into_iter().filter(|(name, _)| *name != config.options.name).flat_map(|(_, urls)| urls);
    let urls: BTreeSet<String> = members.into_values().flatten().chain(initial.map(|url| url.to_string())).collect();
    urls.into_iter().collect()
}
