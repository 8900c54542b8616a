//! Rewrites a backup's rows into the new cluster's database, in one pass.
//!
//! The members and the applied log position are replaced, and revisions after the requested one are dropped. Everything
//! else is copied unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use detcd_backup::replay::REVIVED_TTL;
use detcd_core::command::AlarmKind;
use detcd_core::ids::{LeaseId, Revision};
use detcd_core::lease::LeaseRow;
use detcd_core::raft::LogPosition;
use detcd_io::fault::Fault;
use detcd_io::store::buckets::{self, Bucket, RevisionKey};
use detcd_io::store::leases::{decode_lease, encode_lease, lease_key};

use super::Restore;
use crate::offline::bbolt_copy::{BboltCopy, Edits};
use crate::offline::source::{Format, Source, bucket_by_name, invalid_store};
use crate::text::eprint_line;

/// Writes the database of a member that has applied everything up to `applied`. Returns the revision of its newest row.
pub(super) fn write_database(
    source: &Source,
    restore: &Restore,
    applied: LogPosition,
    path: &Path,
) -> Result<i64, Fault> {
    let bucket_names = source.bucket_names()?;
    for required in [Bucket::Key, Bucket::Members, Bucket::Meta].map(Bucket::name) {
        if !bucket_names.iter().any(|name| name == required) {
            return Err(invalid_store(
                &source.path,
                format!("is not an etcd or detcd backup: it has no bucket {required}"),
            ));
        }
    }
    let mut copy = BboltCopy::create(source, path)?;
    let mut revision = 0;
    let mut needed_leases = BTreeSet::new();
    // Buckets are in name order, so keys are processed before leases and metadata.
    for name in &bucket_names {
        match bucket_by_name(name) {
            Some(Bucket::Key) => (revision, needed_leases) = copy_keys(source, restore, &mut copy)?,
            Some(Bucket::Lease) => copy.copy_bucket(name, lease_edits(source, std::mem::take(&mut needed_leases))?)?,
            Some(Bucket::Members) => {
                warn_of_reused_ids(source, restore);
                let initial_members = restore.cluster.initial_members.iter();
                copy.begin_bucket(name);
                copy.write_rows(
                    initial_members
                        .map(|member| (buckets::member_key(member.id).into(), Some(member.context())))
                        .collect(),
                )?;
            }
            Some(Bucket::Alarm) => copy.copy_bucket(name, alarm_edits(source)?)?,
            Some(Bucket::MembersRemoved) => copy.begin_bucket(name),
            Some(Bucket::Meta) => {
                copy.copy_bucket(name, meta_edits(applied, (restore.bump > 0).then_some(revision)))?
            }
            _ => copy.copy_bucket(name, Edits::new())?,
        }
    }
    copy.finish().map(|()| revision)
}

/// IDs derive from the flags, as in etcd. With the old cluster's flags, the new one accepts an old member, whose longer
/// log can win an election. A backup lacks the cluster ID, so the member IDs stand in for it.
fn warn_of_reused_ids(source: &Source, restore: &Restore) {
    let new_members = &restore.cluster.initial_members;
    let (mut old_members, mut is_reused) = (0, false);
    // The restore replaces these rows, so a corrupt one must not stop it.
    let _ = source.scan(Bucket::Members.name(), &mut |key, _| {
        old_members += 1;
        is_reused |= new_members.iter().any(|member| buckets::member_key(member.id) == key);
        Ok(())
    });
    if is_reused && old_members > 1 {
        eprint_line(
            "Warning: the new cluster reuses the old one's member IDs. A member that starts on its old data directory may join it and corrupt it. Move those directories away, or restore all members with a new --initial-cluster-token",
        );
    }
}

/// Copies the key history and, as etcd does, appends an empty row `bump` revisions later. Returns the last revision
/// and, if history is truncated, the leases of the keys that exist at that point.
fn copy_keys(source: &Source, restore: &Restore, copy: &mut BboltCopy<'_>) -> Result<(i64, BTreeSet<LeaseId>), Fault> {
    let compacted = source.compacted()?;
    let last = restore.revision.unwrap_or(i64::MAX);
    if last < compacted {
        return Err(invalid_store(
            &source.path,
            format!("is compacted up to revision {compacted}: for {last}, use an older backup"),
        ));
    }
    let mut revision = 0;
    let mut newest = compacted.max(1);
    let mut leased = BTreeMap::new();
    copy.begin_bucket(Bucket::Key.name().as_bytes());
    source.scan(Bucket::Key.name(), &mut |key, value| {
        let row_revision = source.revision(key)?;
        newest = newest.max(row_revision);
        if last < row_revision {
            return Ok(());
        }
        if restore.revision.is_some() {
            let (_, kv) = source.decode_key_row(key, value)?;
            match kv.lease {
                LeaseId(0) => leased.remove(&kv.key[..]),
                lease => leased.insert(kv.key.to_vec(), lease),
            };
        }
        revision = row_revision;
        copy.write_row(key, value)
    })?;
    if restore.revision > Some(newest) {
        let hint = if restore.replay_wal.is_some() {
            "that includes the replayed WAL: if its member lagged, use another member's"
        } else {
            "for later revisions, replay a member's WAL with --from-data-dir"
        };
        return Err(invalid_store(&source.path, format!("ends at revision {newest}, before {last}; {hint}")));
    }
    if restore.bump > 0 {
        revision = revision.checked_add(restore.bump).ok_or_else(|| source.corrupt("the bumped revision overflows"))?;
        copy.write_row(revision_key(revision).as_slice(), &[])?;
    }
    Ok((revision, leased.into_values().collect()))
}

/// Recreates the `missing` leases that the backup lacks. Leases have no history, and a key restored without its lease
/// would never expire.
fn lease_edits(source: &Source, mut missing: BTreeSet<LeaseId>) -> Result<Edits, Fault> {
    let mut rows = Vec::new();
    source.scan(Bucket::Lease.name(), &mut |key, value| {
        let row = decode_lease(key, value).map_err(|cause| source.corrupt(&cause))?;
        missing.remove(&row.id);
        // Clear the TTL checkpoint, as an export does: etcd would otherwise renew the lease only for the remaining TTL.
        if row.remaining != 0 && matches!(source.format, Format::Lmdb(_)) {
            rows.push(LeaseRow { remaining: 0, ..row });
        }
        Ok(())
    })?;
    if !missing.is_empty() {
        eprint_line(format!(
            "Note: leases that ended later were recreated with a TTL of {REVIVED_TTL} s: {}",
            missing.len()
        ));
    }
    rows.extend(missing.into_iter().map(|id| LeaseRow { id, ttl: REVIVED_TTL, remaining: 0 }));
    Ok(rows.iter().map(|row| (lease_key(row.id).into(), Some(encode_lease(row).into()))).collect())
}

/// Drops an archive's NOSPACE alarms: the new cluster raises its own if it must. Snapshots keep theirs, as in etcd.
fn alarm_edits(source: &Source) -> Result<Edits, Fault> {
    let (mut edits, mut messages) = (Edits::new(), BTreeSet::new());
    source.scan(Bucket::Alarm.name(), &mut |key, _| {
        messages.insert(match buckets::parse_alarm_key(key).map(|alarm| alarm.kind) {
            Ok(AlarmKind::NoSpace) if matches!(source.format, Format::Archive(_)) => {
                edits.insert(key.into(), None);
                "Note: the backup's NOSPACE alarm is not restored; check that the data fits --quota-backend-bytes"
            }
            Ok(AlarmKind::NoSpace) => {
                "Warning: the backup has a NOSPACE alarm; writes fail until detcdctl alarm disarm"
            }
            Ok(AlarmKind::Corrupt) => {
                "Warning: the backup has a CORRUPT alarm; check the data, and run detcdctl alarm disarm"
            }
            _ => return Ok(()),
        });
        Ok(())
    })?;
    messages.into_iter().for_each(eprint_line);
    Ok(edits)
}

fn meta_edits(applied: LogPosition, compacted: Option<i64>) -> Edits {
    let position = [(buckets::APPLIED_INDEX, applied.index.0), (buckets::APPLIED_TERM, applied.term.0)];
    let mut rows = Edits::from(position.map(|(key, number)| (key.into(), Some(number.to_be_bytes().into()))));
    rows.extend(
        compacted.map(|main| (buckets::SCHEDULED_COMPACTION.into(), Some(revision_key(main).as_slice().into()))),
    );
    rows
}

fn revision_key(main: i64) -> RevisionKey {
    RevisionKey::put(Revision { main, sub: 0 })
}
