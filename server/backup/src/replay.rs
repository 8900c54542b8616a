//! Reads a restore point as the rows of a store, in key order. The key history streams through bounded memory.
//!
//! Segments hold rows, not commands, so nothing is applied: the key history is the concatenation of the segments.
//! That can be several times the size of the original store and exceed its quota. A first pass over the changes
//! therefore finds the rows that a compaction removes, and the second pass omits them.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use detcd_core::backup::catalog::RestorePlan;
use detcd_core::backup::segment::Segment;
use detcd_core::ids::{LeaseId, Revision};
use detcd_core::lease::LeaseRow;
use detcd_io::store::buckets::{self, Bucket, RevisionKey, RowHead, RowKind};
use detcd_io::store::checked::row::checksum;
use detcd_io::store::checked::summary::{Digests, TableDigest};
use detcd_io::store::leases::{encode_lease, lease_key};
use futures_util::{StreamExt as _, stream};
use ring::digest::{SHA256, digest};

use crate::archive::{Archive, object_name};
use crate::error::BackupError;
use crate::format::OnRow;
use crate::tables::{CONCURRENT_DOWNLOADS, Tables};

/// TTL in seconds for a lease that a restored key needs, if its own TTL is unknown.
pub const REVIVED_TTL: i64 = 300;
/// About 100 MiB. Further keys keep their history until the restored member compacts it.
const TRACKED_KEYS_MAX: usize = 1_500_000;

/// How much history a restore keeps.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum History {
    /// Everything that the cluster had not compacted.
    Uncompacted,
    /// Only the restored revision. The caller must mark all earlier ones as compacted.
    Discarded,
}

/// A restore point that is open for reading.
pub struct Replay {
    archive: Archive,
    timeline: u64,
    plan: RestorePlan,
    tables: Tables,
    damage: Arc<OnceLock<String>>,
    compacted: i64,
    /// For each changed key, its last change before `compacted`.
    last_changes: BTreeMap<u128, Revision>,
}

struct KeyRow<'a> {
    key: &'a [u8],
    value: &'a [u8],
    revision: Revision,
    kind: RowKind,
    head: RowHead<'a>,
}

/// Cryptographic, because a client that could craft a collision could remove another client's key from a restore.
fn key_hash(key: &[u8]) -> u128 {
    u128::from_le_bytes(*digest(&SHA256, key).as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

impl Replay {
    /// Reads the small tables, and makes the first pass.
    pub async fn open(
        archive: Archive,
        timeline: u64,
        plan: RestorePlan,
        history: History,
    ) -> Result<Self, BackupError> {
        let (damage, last_changes) = Default::default();
        let tables = Tables::read(&archive, timeline, &plan.tables).await?;
        let mut replay = Self { archive, timeline, plan, tables, damage, compacted: 0, last_changes };
        let whole = *replay.plan.last_whole();
        let mut compacted = if history == History::Discarded { replay.plan.revision } else { 0 };
        replay.scan_table(Bucket::Meta, &mut |key, value| {
            if let (buckets::SCHEDULED_COMPACTION, Some((revision, _))) = (key, RevisionKey::parse(value)) {
                compacted = compacted.max(revision.main);
            }
            Ok(())
        })?;
        let (mut last_changes, mut leases) = (BTreeMap::new(), BTreeMap::new());
        let on_row = |row: KeyRow<'_>| {
            // A compaction can keep several rows of one key at its own revision.
            if row.revision.main < compacted {
                let hash = key_hash(row.head.key);
                if last_changes.len() < TRACKED_KEYS_MAX || last_changes.contains_key(&hash) {
                    last_changes.insert(hash, row.revision);
                }
            }
            if whole.revision < row.revision.main && row.head.lease != 0 {
                let lease = LeaseRow { id: LeaseId(row.head.lease), ttl: REVIVED_TTL, remaining: 0 };
                leases.entry(lease_key(lease.id)).or_insert_with(|| encode_lease(&lease));
            }
            Ok(true)
        };
        replay.read_history(1, on_row).await?;
        replay.add_leases(leases).await?;
        Ok(Self { compacted, last_changes, ..replay })
    }

    #[must_use]
    pub const fn plan(&self) -> &RestorePlan {
        &self.plan
    }

    /// The digests that the member recorded for the tables other than the key history.
    #[must_use]
    pub const fn table_digests(&self) -> &Digests {
        &self.tables.digests
    }

    /// Receives the name of the damaged object, if [`Self::scan_keys`] fails on one.
    #[must_use]
    pub fn damage(&self) -> Arc<OnceLock<String>> {
        Arc::clone(&self.damage)
    }

    /// Adds the leases of keys that were written after the tables were captured. Those that still existed at the end of
    /// the last segment get their real rows.
    async fn add_leases(&mut self, mut leases: BTreeMap<Bytes, Bytes>) -> Result<(), BackupError> {
        let known = &mut self.tables.rows[Bucket::Lease.position()];
        leases.retain(|key, _| !known.contains_key(key));
        if !leases.is_empty() {
            let mut last = Tables::read(&self.archive, self.timeline, &self.plan.last_tables).await?;
            for (key, revived) in leases {
                let row = last.rows[Bucket::Lease.position()].remove(&key);
                known.insert(key, row.unwrap_or(revived));
            }
        }
        Ok(())
    }

    /// Visits a table other than the key history.
    pub fn scan_table(&self, table: Bucket, on_row: &mut OnRow<'_>) -> Result<(), BackupError> {
        self.tables.rows[table.position()].iter().try_for_each(|(key, value)| {
            // Without this row, the member repeats the compaction, and removes what the second pass kept.
            let is_dropped = table == Bucket::Meta && **key == *buckets::FINISHED_COMPACTION;
            if is_dropped && 1 < self.plan.segments.len() { Ok(()) } else { on_row(key, value) }
        })
    }

    /// Visits the key history. Returns the digest that the member recorded for it, less the omitted rows.
    pub async fn scan_keys(&self, on_row: &mut OnRow<'_>) -> Result<TableDigest, BackupError> {
        self.read_history(0, |row| {
            let last_change =
                if self.last_changes.is_empty() { None } else { self.last_changes.get(&key_hash(row.head.key)) };
            let is_old_tombstone = row.kind == RowKind::Tombstone && row.revision.main < self.compacted;
            if last_change.is_some_and(|last| row.revision < *last || is_old_tombstone) {
                return Ok(false);
            }
            on_row(row.key, row.value).map(|()| true)
        })
        .await
        .inspect_err(|error| {
            if let Some(name) = error.damaged_object() {
                self.damage.get_or_init(|| name.to_owned());
            }
        })
    }

    /// Visits each row up to the plan's revision once, starting with segment number `first`. Returns the recorded
    /// digest of the rows that `keep` accepts.
    async fn read_history(
        &self,
        first: usize,
        mut keep: impl FnMut(KeyRow<'_>) -> Result<bool, BackupError>,
    ) -> Result<TableDigest, BackupError> {
        let (skipped, segments) = self.plan.segments.split_at(first);
        let parts = segments.iter().flat_map(|segment| (1..=segment.parts).map(move |part| (segment, part)));
        let download = async |(segment, part): (&Segment, u32)| {
            (*segment, part, self.archive.read(object_name(self.timeline, &segment.name(part))).await)
        };
        let mut objects = stream::iter(parts.map(download)).buffered(CONCURRENT_DOWNLOADS);
        let mut reached = skipped.last().map_or(0, |segment| segment.revision);
        let mut last_row = None;
        let (mut kept, mut found) = (TableDigest::default(), TableDigest::default());
        while let Some((segment, part, object)) = objects.next().await {
            let object = object?;
            let corrupt = |cause: &str| BackupError::corrupt(&object.name, cause);
            object.scan(Bucket::Key, &mut |key, value| {
                let ((revision, kind), head) =
                    RevisionKey::parse(key).zip(RowHead::read(value)).ok_or_else(|| corrupt("a row is malformed"))?;
                let checksum = checksum(Bucket::Key, key, value);
                found.add(checksum);
                if reached < revision.main && revision.main <= self.plan.revision {
                    last_row = Some((revision, checksum));
                    if keep(KeyRow { key, value, revision, kind, head })? {
                        return Ok(());
                    }
                } else if last_row.is_some_and(|(last, expected)| last == revision && checksum != expected) {
                    return Err(corrupt("it belongs to another history than the objects before it"));
                }
                kept.remove(checksum);
                Ok(())
            })?;
            if part == segment.parts {
                let recorded = object.digests[Bucket::Key.position()];
                if std::mem::take(&mut found) != recorded {
                    return Err(corrupt("its rows do not match the hash recorded at backup time"));
                }
                kept = TableDigest {
                    rows: kept.rows.wrapping_add(recorded.rows),
                    sum: kept.sum.wrapping_add(recorded.sum),
                };
                reached = segment.revision;
            }
        }
        Ok(kept)
    }
}
