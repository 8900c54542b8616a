//! Backup oracle: an advertised restore point equals the cluster's history at its revision, and expiry never takes
//! the latest one.
//!
//! It examines the archive before every deletion and at the end. It restores the end of each segment, where all tables
//! and all uncompacted revisions are compared, and a revision within it, where the live keys and their leases are.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use detcd_backup::archive::{Archive, Listed, Storage, StorageFuture};
use detcd_backup::error::BackupError;
use detcd_backup::replay::{History, Replay};
use detcd_core::backup::catalog::{RestorePlan, Target};
use detcd_core::ids::LeaseId;
use detcd_io::store::buckets::{Bucket, RevisionKey, RowKind};
use detcd_io::store::leases::lease_key;
use detcd_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::rows::{Rows, State};
use super::snapshot::Snapshot;
use super::{Invariant, Violation};
use crate::machine::store::Tables;

/// The contents of a bucket at one moment, with their modification times.
#[derive(Clone, Debug, Default)]
pub(crate) struct Objects(pub(crate) BTreeMap<String, (Bytes, u64)>);

impl Objects {
    pub(crate) fn listing(&self, directory: &str, after: &str) -> Vec<Listed> {
        let listed = self.0.iter().rev().filter(|(name, _)| name.starts_with(directory) && after < name.as_str());
        listed
            .map(|(name, (contents, millis))| Listed {
                name: name.clone(),
                bytes: contents.len() as u64,
                stored_millis: *millis,
            })
            .collect()
    }
}

impl Storage for Objects {
    fn put(&self, _: String, _: Bytes) -> StorageFuture<'_, ()> {
        unreachable!("a restore only reads")
    }

    fn get(&self, name: String) -> StorageFuture<'_, Option<Bytes>> {
        Box::pin(ready(Ok(self.0.get(&name).map(|(contents, _)| contents.clone()))))
    }

    fn list(&self, directory: String, after: String) -> StorageFuture<'_, Vec<Listed>> {
        Box::pin(ready(Ok(self.listing(&directory, &after))))
    }

    fn delete(&self, _: Vec<String>) -> StorageFuture<'_, usize> {
        unreachable!("a restore only reads")
    }
}

#[derive(Default)]
pub(crate) struct Restores {
    /// The ends of segments, for the snapshot and replay oracles.
    pub(crate) snapshots: Vec<Snapshot>,
    /// The live keys at other revisions.
    states: Vec<(i64, State)>,
}

pub(crate) fn violation(message: String) -> Violation {
    Violation::new(Invariant::Snapshot, format!("backup: {message}"))
}

/// Runs a future that may yield but never waits.
pub(crate) fn finish<T>(future: impl Future<Output = Result<T, BackupError>>) -> Result<T, Violation> {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return result.map_err(|error| violation(error.to_string()));
        }
    }
}

impl Restores {
    /// Restores from successive states of an archive.
    pub(crate) fn read(states: Vec<Objects>) -> Result<Self, Violation> {
        let (mut restores, mut seen, mut latest) = (Self::default(), BTreeSet::new(), BTreeMap::new());
        for objects in states {
            let archive = Archive { storage: Arc::new(objects), cipher: None };
            let timelines = finish(archive.timelines())?;
            let end = |timeline: &u64| Some(timelines.get(timeline)?.windows().last()?.last.revision);
            if let Some((_, revision)) = latest.iter().find(|(timeline, revision)| end(timeline) < **revision) {
                return Err(violation(format!("the latest restore point, {revision:?}, was deleted")));
            }
            for (timeline, catalog) in &timelines {
                latest.insert(*timeline, end(timeline));
                let windows = catalog.windows();
                let revisions =
                    catalog.complete().flat_map(|segment| [segment.after.midpoint(segment.revision), segment.revision]);
                for revision in revisions {
                    if !windows.iter().any(|window| (window.first.revision..=window.last.revision).contains(&revision))
                    {
                        continue;
                    }
                    let plan = catalog.plan(Target::Revision(revision));
                    let plan = plan.map_err(|error| violation(format!("advertised revision {revision}: {error:?}")))?;
                    if seen.insert((plan.segments.clone(), revision)) {
                        restores.restore(&archive, *timeline, plan)?;
                    }
                }
            }
        }
        Ok(restores)
    }

    fn restore(&mut self, archive: &Archive, timeline: u64, plan: RestorePlan) -> Result<(), Violation> {
        let revision = plan.revision;
        let is_whole = plan.last_whole().revision == plan.revision;
        let history = if is_whole { History::Uncompacted } else { History::Discarded };
        let tables =
            finish(async { read_tables(&Replay::open(archive.clone(), timeline, plan, history).await?).await })?;
        let mut state = State::new();
        for (key, row) in &tables[&Bucket::Key] {
            let kv = KeyValue::decode(row.clone()).map_err(|error| violation(error.to_string()))?;
            match RevisionKey::parse(key) {
                Some((_, RowKind::Put)) => state.insert(kv.key.clone(), kv),
                _ => state.remove(&kv.key),
            };
        }
        let has_lease =
            |kv: &KeyValue| kv.lease == 0 || tables[&Bucket::Lease].contains_key(&lease_key(LeaseId(kv.lease)));
        if let Some(kv) = state.values().find(|kv| !has_lease(kv)) {
            return Err(violation(format!("at revision {revision}, key {:?} lacks its lease", kv.key)));
        }
        self.states.push((revision, state));
        self.snapshots.extend(is_whole.then_some(Snapshot { known_revision: revision, tables }));
        Ok(())
    }

    pub(crate) const fn count(&self) -> usize {
        self.states.len()
    }

    pub(crate) fn check(&self, rows: &Rows) -> Result<(), Violation> {
        match self.states.iter().find(|(revision, state)| *state != rows.state(*revision)) {
            Some((revision, _)) => Err(violation(format!("the keys at revision {revision} differ from the history"))),
            None => Ok(()),
        }
    }
}

pub(crate) async fn read_tables(replay: &Replay) -> Result<Tables, BackupError> {
    let mut tables = Tables::new();
    for bucket in Bucket::ALL {
        let table = tables.entry(bucket).or_default();
        let mut on_row = |key: &[u8], value: &[u8]| {
            assert!(table.last_key_value().is_none_or(|(last, _)| **last < *key), "restored rows are out of order");
            table.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            Ok(())
        };
        match bucket {
            Bucket::Key => replay.scan_keys(&mut on_row).await.map(drop)?,
            _ => replay.scan_table(bucket, &mut on_row)?,
        }
    }
    Ok(tables)
}
