//! Rewrites a backup's rows into the new cluster's database, in one pass.
//!
//! The members and the applied log position are replaced, and revisions after the requested one are dropped. Everything
//! else is copied unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use detcd_core::ids::{LeaseId, Revision};
use detcd_core::lease::LeaseRow;
use detcd_core::raft::LogPosition;
use detcd_io::fault::Fault;
use detcd_io::store::buckets::{self, Bucket, RevisionKey};
use detcd_io::store::leases::{decode_lease, encode_lease, lease_key};

use super::Restore;
use crate::offline::bbolt_copy::{BboltCopy, Edits};
use crate::offline::source::{Format, Source, bucket, unfit};
use crate::output::note;

/// TTL in seconds for a lease that ended after the restored revision. Its original TTL was deleted with it.
const REVIVED_TTL: i64 = 300;

/// Writes the database of a member that has applied everything up to `mark`. Returns the revision of its newest row.
pub(super) fn database(source: &Source, restore: &Restore, mark: LogPosition, path: &Path) -> Result<i64, Fault> {
    let tables = source.tables()?;
    for needed in [Bucket::Key, Bucket::Members, Bucket::Meta].map(Bucket::name) {
        if !tables.iter().any(|table| table == needed) {
            return Err(unfit(&source.path, format!("is no backup of etcd or detcd: it has no table {needed}")));
        }
    }
    let (mut copy, mut revision, mut needed_leases) = (BboltCopy::create(source, path)?, 0, BTreeSet::new());
    // Buckets are in name order, so keys are processed before leases and metadata.
    for table in &tables {
        match bucket(table) {
            Some(Bucket::Key) => (revision, needed_leases) = keys(source, restore, &mut copy)?,
            Some(Bucket::Lease) => copy.table(table, leases(source, std::mem::take(&mut needed_leases))?)?,
            Some(Bucket::Members) => {
                let founders = restore.cluster.founders.iter();
                copy.begin(table);
                copy.rows(founders.map(|one| (buckets::member_key(one.id).into(), Some(one.context()))).collect())?;
            }
            Some(Bucket::MembersRemoved) => copy.begin(table),
            Some(Bucket::Meta) => copy.table(table, meta(mark, (restore.bump > 0).then_some(revision)))?,
            _ => copy.table(table, Edits::new())?,
        }
    }
    copy.finish().map(|()| revision)
}

/// Copies the key history and, as etcd does, appends an empty row `bump` revisions later. Returns the last revision
/// and, if history is truncated, the leases of the keys that exist at that point.
fn keys(source: &Source, restore: &Restore, copy: &mut BboltCopy<'_>) -> Result<(i64, BTreeSet<LeaseId>), Fault> {
    let (compacted, last) = (source.compacted()?, restore.revision.unwrap_or(i64::MAX));
    if last < compacted {
        return Err(unfit(
            &source.path,
            format!("is compacted up to revision {compacted}: for {last}, take an older backup"),
        ));
    }
    let (mut revision, mut newest, mut leased) = (0, compacted.max(1), BTreeMap::new());
    copy.begin(Bucket::Key.name().as_bytes());
    source.scan(Bucket::Key.name(), &mut |key, value| {
        let own = source.revision(key)?;
        newest = newest.max(own);
        if last < own {
            return Ok(());
        }
        if restore.revision.is_some() {
            let (_, kv) = source.change(key, value)?;
            match kv.lease {
                LeaseId(0) => leased.remove(&kv.key[..]),
                lease => leased.insert(kv.key.to_vec(), lease),
            };
        }
        revision = own;
        copy.row(key, value)
    })?;
    if restore.revision > Some(newest) {
        let more = if restore.log.is_some() {
            "and the log has no more"
        } else {
            "for later ones name a member's log by --from-data-dir"
        };
        return Err(unfit(&source.path, format!("ends at revision {newest}, before {last}; {more}")));
    }
    if restore.bump > 0 {
        revision =
            revision.checked_add(restore.bump).ok_or_else(|| source.damaged("its revision is near the largest"))?;
        copy.row(first_of(revision).as_slice(), &[])?;
    }
    Ok((revision, leased.into_values().collect()))
}

/// Recreates the `missing` leases that the backup lacks. Leases have no history, and a key restored without its lease
/// would never expire.
fn leases(source: &Source, mut missing: BTreeSet<LeaseId>) -> Result<Edits, Fault> {
    let mut rows = Vec::new();
    source.scan(Bucket::Lease.name(), &mut |key, value| {
        let row = decode_lease(key, value).map_err(|cause| source.damaged(&cause))?;
        missing.remove(&row.id);
        // Clear the TTL checkpoint, as an export does: etcd would otherwise renew the lease only for the remaining TTL.
        if row.remaining != 0 && matches!(source.format, Format::Lmdb(_)) {
            rows.push(LeaseRow { remaining: 0, ..row });
        }
        Ok(())
    })?;
    if !missing.is_empty() {
        note(format!("Note: leases that ended later are back with a TTL of {REVIVED_TTL} s: {}", missing.len()));
    }
    rows.extend(missing.into_iter().map(|id| LeaseRow { id, ttl: REVIVED_TTL, remaining: 0 }));
    Ok(rows.iter().map(|row| (lease_key(row.id).into(), Some(encode_lease(row).into()))).collect())
}

fn meta(mark: LogPosition, compacted: Option<i64>) -> Edits {
    let place = [(buckets::APPLIED_INDEX, mark.index.0), (buckets::APPLIED_TERM, mark.term.0)];
    let mut rows = Edits::from(place.map(|(key, number)| (key.into(), Some(number.to_be_bytes().into()))));
    rows.extend(compacted.map(|main| (buckets::SCHEDULED_COMPACTION.into(), Some(first_of(main).as_slice().into()))));
    rows
}

fn first_of(main: i64) -> RevisionKey {
    RevisionKey::put(Revision { main, sub: 0 })
}
