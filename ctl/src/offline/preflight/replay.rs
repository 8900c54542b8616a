//! Applies etcd's WAL to an earlier snapshot, and compares the result with the database that etcd computed.
//!
//! The replay removes no compacted rows. So it must have each of etcd's rows, and etcd each of its rows that a read can
//! still see.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use detcd_core::ids::{Index, Revision};
use detcd_core::mvcc::View as _;
use detcd_io::fault::Fault;
use detcd_io::store::Store;
use detcd_io::store::buckets::{self, Bucket, RevisionKey};
use detcd_io::store::leases::decode_lease;
use detcd_io::store::lmdb::Lmdb;
use detcd_io::workers::replay::replay;

use super::data::Database;
use super::report::{Finding, Level, Report};
use crate::offline::continuation::Defect;
use crate::offline::restore::forward::read_wal_after;
use crate::offline::source::{Format, Source};
use crate::offline::{ToolError, block_on};
use crate::output::progress::Progress;
use crate::text;

/// Members raise a shorter TTL to a minimum that depends on their election timeout.
const RAISED_TTL_MAX: i64 = 75;
const HINT: &str = "compare etcdctl endpoint hashkv --cluster; if etcd's members agree, report this as a bug in detcd";

pub(super) fn check(
    earlier: &Database,
    later: &Database,
    shows_keys: bool,
    report: &mut Report,
) -> Result<(), Finding> {
    let wal_dir = later.wal_dir.as_ref().expect("the later database is in a data directory");
    let (start, end) = (earlier.source.applied()?.index, later.source.applied()?.index);
    if end < start {
        let message = format!("the snapshot, at entry {start}, is newer than the data directory, at entry {end}");
        return Err(Level::Error.finding(message).hint("save the snapshot first, and copy the directory later"));
    }
    let segments = std::fs::read_dir(wal_dir).map_err(Fault::disk("read", wal_dir))?;
    let store = earlier.import(segments.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum())?;
    let (first, first_compacted) = (store.current(), store.compacted());
    apply_until(&store, wal_dir, end)?;
    let (ours, last) = (Source::from_store(&earlier.source.path, store.backend().clone()), store.current());
    report.figure("replayedRevisions", last - first);
    let (rows, difference) = compare_history(&store, &ours, &later.source, first_compacted)?;
    if let Some(Difference { key, row, cause }) = difference {
        let revision = ours.revision(&key)?;
        report.figure("differentRevision", revision);
        let key = if shows_keys {
            format!("key {}", text::quoted(ours.decode_key_row(&key, &row)?.1.key))
        } else {
            "--show-keys prints its key".to_owned()
        };
        return Err(Level::Blocker.finding(format!("revision {revision} {cause} ({key})")).hint(HINT));
    }
    let tables = [
        (Bucket::Lease, "leases"),
        (Bucket::AuthUsers, "users"),
        (Bucket::AuthRoles, "roles"),
        (Bucket::Alarm, "alarms"),
    ];
    for (bucket, name) in tables {
        if table(&ours, bucket)? != table(&later.source, bucket)? {
            return Err(Level::Blocker.finding(format!("the {name} differ at revision {last}")).hint(HINT));
        }
    }
    let is_auth_enabled = later.source.row(Bucket::Auth, buckets::AUTH_ENABLED)?.is_some_and(|row| *row == [1]);
    if (ours.compacted()?, store.is_auth_enabled()) != (later.source.compacted()?, is_auth_enabled) {
        return Err(Level::Blocker
            .finding(format!("the compact revision or the auth status differs at revision {last}"))
            .hint(HINT));
    }
    report.add(match last - first {
        0 => Level::Warning
            .finding("no key has changed since the snapshot")
            .hint("use an older snapshot, so that there is something to replay"),
        count => Level::Ok.finding(format!(
            "after {count} replayed revisions, all {rows} rows of history, leases, users and roles equal etcd's"
        )),
    });
    Ok(())
}

fn apply_until(store: &Store<Lmdb>, wal_dir: &Path, end: Index) -> Result<(), ToolError> {
    // The membership is not compared, because it depends on this setting.
    store.limit_learners(usize::MAX);
    let (start, mut continuation) = (store.applied().index, read_wal_after(store, wal_dir, None)?);
    let cause = match continuation.defect.take() {
        Some(Defect::Corrupt(damage)) => return Err(damage.into()),
        Some(defect @ Defect::Snapshot(_)) => format!("{defect}: use a newer snapshot, or another member"),
        _ => format!("the WAL ends before the database's entry {end}: copy the directory again"),
    };
    let mut progress = Progress::new("replaying");
    while store.applied().index < end {
        progress.bar(store.applied().index.0 - start.0, end.0 - start.0);
        let mut entries = continuation.batch_after(store.applied().index)?;
        if entries.is_empty() {
            return Err(ToolError::Refused { path: wal_dir.to_owned(), cause });
        }
        entries.retain(|entry| entry.index <= end);
        block_on(replay(store, entries, i64::MAX))?;
    }
    Ok(())
}

struct Difference {
    key: Vec<u8>,
    row: Vec<u8>,
    cause: &'static str,
}

/// Returns the number of equal rows, and the first difference. The snapshot was compacted at `first_compacted`.
fn compare_history(
    store: &Store<Lmdb>,
    ours: &Source,
    etcd: &Source,
    first_compacted: i64,
) -> Result<(u64, Option<Difference>), Fault> {
    let Format::Bbolt(reader) = &etcd.format else { unreachable!("a `Database` has etcd's format") };
    let bucket = block_on(reader.buckets())?.into_iter().find(|bucket| bucket.name == Bucket::Key.name());
    let mut cursor = reader.rows(&bucket.ok_or_else(|| etcd.corrupt("there is no key bucket"))?);
    let (mut next, mut equal, mut difference) = (block_on(cursor.next())?, 0, None);
    let mut differs = |key: &[u8], row: &[u8], cause| {
        difference.get_or_insert_with(|| Difference { key: key.into(), row: row.into(), cause });
    };
    // The snapshot may come from a member that was quicker to remove compacted rows.
    let swept = etcd.row(Bucket::Meta, buckets::FINISHED_COMPACTION)?.map_or(Ok(0), |row| etcd.revision(&row))?;
    let (view, compacted, mut progress) = (store.view(), store.compacted(), Progress::new("comparing"));
    ours.scan(Bucket::Key.name(), &mut |key, row| {
        while let Some((key, row)) = next.take_if(|(other, _)| **other < *key) {
            let (kind, kv) = etcd.decode_key_row(&key, &row)?;
            if first_compacted < kv.modified || first_compacted <= swept && kind == buckets::RowKind::Put {
                differs(&key, &row, "has a row only in etcd's database");
            }
            next = block_on(cursor.next())?;
        }
        let (revision, _) = RevisionKey::parse(key).expect("the store has loaded");
        progress.bar(revision.main.unsigned_abs(), store.current().unsigned_abs());
        if let Some((_, other)) = next.take_if(|(other, _)| *other == key) {
            if other == row {
                equal += 1
            } else {
                differs(key, row, "differs between etcd and detcd")
            }
            next = block_on(cursor.next())?;
        } else if compacted < revision.main
            || view
                .key_at(&ours.decode_key_row(key, row)?.1.key, Revision::end_of(compacted))
                .is_some_and(|live| live.modified == revision)
        {
            differs(key, row, "has a row that etcd's database lacks");
        }
        Ok(())
    })?;
    if let Some((key, row)) = next {
        differs(&key, &row, "has a row only in etcd's database");
    }
    Ok((equal, difference))
}

/// Of a lease, only the granted TTL counts: members may differ in whether they persist the remaining one.
fn table(source: &Source, bucket: Bucket) -> Result<BTreeMap<Bytes, Vec<u8>>, Fault> {
    let mut rows = BTreeMap::new();
    source.scan(bucket.name(), &mut |key, value| {
        let value = match bucket {
            Bucket::Lease => decode_lease(key, value)
                .map_err(|cause| source.corrupt(&cause))?
                .ttl
                .max(RAISED_TTL_MAX)
                .to_be_bytes()
                .into(),
            _ => value.to_vec(),
        };
        rows.insert(Bytes::copy_from_slice(key), value);
        Ok(())
    })?;
    Ok(rows)
}
