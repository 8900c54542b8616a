//! Snapshot oracle: a snapshot is an etcd database file that holds one point in the history, no older than its request.

use std::path::PathBuf;

use bytes::Bytes;
use detcd_io::bbolt::read::Reader;
use detcd_io::disk::{Access, Disk as _, MemoryDisk};
use detcd_io::fault::Fault;
use detcd_io::store::buckets::{self, Bucket, RevisionKey};
use sha2::{Digest as _, Sha256};

use super::replay::poll_once;
use super::rows::{RowInfo, Table, row_infos};
use super::{Invariant, Violation};
use crate::machine::store::Tables;
use crate::record::snapshots::DownloadedSnapshot;

/// The contents of a downloaded snapshot.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The highest revision known to exist when the snapshot was requested.
    pub(super) known_revision: i64,
    pub tables: Tables,
}

/// Parses the downloaded snapshot files.
///
/// # Errors
/// A file is not a valid database, or its chunks or hash are inconsistent.
pub fn read(downloads: &[DownloadedSnapshot]) -> Result<Vec<Snapshot>, Violation> {
    let parse = |download: &DownloadedSnapshot| {
        let tables = poll_once(read_tables(assemble_file(download)?))
            .map_err(|fault| format!("failed to read snapshot: {fault}"))?;
        Ok(Snapshot { known_revision: download.min_revision, tables })
    };
    downloads.iter().map(parse).collect::<Result<_, _>>().map_err(violation)
}

/// Checks each snapshot's `key` bucket against the uncompacted history. The replay oracle checks the other buckets as
/// it passes each snapshot's applied index.
///
/// # Errors
/// A snapshot is stale or does not match the history.
pub fn check(snapshots: &[Snapshot], history: &Table) -> Result<(), Violation> {
    if snapshots.is_empty() {
        return Ok(());
    }
    let infos = row_infos(history);
    let history_rows: Vec<HistoryRow<'_>> =
        history.iter().zip(&infos).map(|((key, value), info)| (key, value, info)).collect();
    snapshots
        .iter()
        .try_for_each(|snapshot| check_key_rows(&snapshot.tables, &history_rows, snapshot.known_revision))
        .map_err(violation)
}

/// A row of the history: revision key, value, and compaction metadata.
type HistoryRow<'a> = (&'a Bytes, &'a Bytes, &'a RowInfo);

fn violation(message: String) -> Violation {
    Violation::new(Invariant::Snapshot, message)
}

/// Concatenates the chunks into the file, verifying `remaining_bytes` and the trailing hash.
fn assemble_file(download: &DownloadedSnapshot) -> Result<Vec<u8>, String> {
    let Some((hash, chunks)) = download.chunks.split_last() else { return Err("snapshot has no chunks".to_owned()) };
    let file: Vec<u8> = chunks.iter().map(|chunk| chunk.blob.as_ref()).collect::<Vec<&[u8]>>().concat();
    let mut remaining = file.len() as u64;
    for chunk in chunks {
        remaining -= chunk.blob.len() as u64;
        if chunk.remaining_bytes != remaining {
            return Err(format!("remaining_bytes is {}, expected {remaining}", chunk.remaining_bytes));
        }
    }
    if hash.blob.as_ref() != Sha256::digest(&file).as_slice() {
        return Err("snapshot hash does not match the file".to_owned());
    }
    Ok(file)
}

async fn read_tables(file: Vec<u8>) -> Result<Tables, Fault> {
    let disk = MemoryDisk::new();
    let path = PathBuf::from("db");
    disk.put(&path, file);
    let handle = disk.open(&path, Access::Read).await.map_err(Fault::disk("open", &path))?;
    let reader = Reader::open(handle, path).await?;
    let mut tables = Tables::new();
    for file_bucket in reader.buckets().await? {
        let Some(bucket) = Bucket::ALL.into_iter().find(|bucket| bucket.name().as_bytes() == file_bucket.name) else {
            continue;
        };
        let mut rows = reader.rows(&file_bucket);
        while let Some((key, value)) = rows.next().await? {
            tables.entry(bucket).or_default().insert(key, value);
        }
    }
    Ok(tables)
}

fn check_key_rows(tables: &Tables, history: &[HistoryRow<'_>], known_revision: i64) -> Result<(), String> {
    let (empty_rows, empty_meta) = (Table::new(), Table::new());
    let rows = tables.get(&Bucket::Key).unwrap_or(&empty_rows);
    let meta = tables.get(&Bucket::Meta).unwrap_or(&empty_meta);
    let main_revision = |key: &Bytes| RevisionKey::parse(key).map_or(0, |(revision, _)| revision.main);
    let current = rows.keys().next_back().map_or(1, main_revision);
    let compacted = meta.get(buckets::SCHEDULED_COMPACTION).map_or(-1, main_revision);
    let finished = meta.get(buckets::FINISHED_COMPACTION).map_or(-1, main_revision);
    if current < known_revision {
        return Err(format!("snapshot ends at {current}, but {known_revision} was known at request time"));
    }
    // A compaction always keeps a row at its own revision.
    if current < compacted.max(finished) {
        return Err(format!(
            "snapshot ends at {current}, before its compaction at {compacted}, finished at {finished}"
        ));
    }
    // Both tables are sorted by revision.
    let mut rows = rows.iter().peekable();
    for (key, value, info) in history.iter().take_while(|(key, _, _)| main_revision(key) <= current) {
        if rows.next_if(|row| *row == (*key, *value)).is_some() {
            if finished > 0 && !info.survives_compaction(finished) {
                return Err(format!("row {key:?} is present although the compaction at {finished} finished"));
            }
        } else if let Some((unexpected, _)) = rows.peek().filter(|(unexpected, _)| unexpected <= key) {
            return Err(format!("row {unexpected:?} was never written"));
        } else if info.survives_compaction(compacted) {
            // The latest compaction may still be sweeping, as may the one before it, so only rows that it keeps are
            // required.
            return Err(format!("row {key:?} is missing; compacted at {compacted}, current {current}"));
        }
    }
    match rows.next() {
        Some((unexpected, _)) => Err(format!("row {unexpected:?} was never written")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use detcd_core::ids::Revision;
    use detcd_proto::mvccpb::KeyValue;
    use prost::Message as _;

    use super::*;

    /// Revisions 2 to 6: put `a`, put `b`, put `a`, delete `b`, put `c`.
    fn history() -> Table {
        let row = |main, key: &'static [u8], is_deleted: bool| {
            let revision = Revision::new(main, 0);
            let revision_key = if is_deleted { RevisionKey::tombstone(revision) } else { RevisionKey::put(revision) };
            let kv = KeyValue { key: Bytes::from_static(key), mod_revision: main, ..KeyValue::default() };
            (Bytes::copy_from_slice(revision_key.as_slice()), Bytes::from(kv.encode_to_vec()))
        };
        [(2, &b"a"[..], false), (3, b"b", false), (4, b"a", false), (5, b"b", true), (6, b"c", false)]
            .map(|(main, key, is_deleted)| row(main, key, is_deleted))
            .into()
    }

    /// Checks a snapshot that holds `revisions` and has the given scheduled and finished compactions.
    fn check_revisions(
        revisions: &[i64],
        (compacted, finished): (i64, i64),
        known_revision: i64,
    ) -> Result<(), String> {
        let history = history();
        let main_revision = |key: &Bytes| RevisionKey::parse(key).unwrap().0.main;
        let rows: Table =
            history.clone().into_iter().filter(|(key, _)| revisions.contains(&main_revision(key))).collect();
        let encode_revision = |main| Bytes::copy_from_slice(RevisionKey::put(Revision::new(main, 0)).as_slice());
        let compactions = [(buckets::SCHEDULED_COMPACTION, compacted), (buckets::FINISHED_COMPACTION, finished)];
        let meta = compactions.into_iter().filter(|(_, revision)| *revision > 0);
        let meta: Table = meta.map(|(name, revision)| (Bytes::from_static(name), encode_revision(revision))).collect();
        check_snapshot(&[(Bucket::Key, rows), (Bucket::Meta, meta)].into(), &history, known_revision)
    }

    fn check_snapshot(tables: &Tables, history: &Table, known_revision: i64) -> Result<(), String> {
        let snapshot = Snapshot { known_revision, tables: tables.clone() };
        check(&[snapshot], history).map_err(|violation| violation.to_string())
    }

    #[test]
    fn snapshot_of_one_point_in_history_passes() {
        for (revisions, compactions) in [
            (&[2, 3, 4, 5, 6][..], (-1, -1)),
            (&[2, 3], (-1, -1)),
            // Compactions that are finished, not yet started, and partly done.
            (&[4, 5, 6], (5, 5)),
            (&[4, 6], (6, 6)),
            (&[2, 3, 4, 5, 6], (5, -1)),
            (&[3, 4, 5, 6], (5, 3)),
        ] {
            let known_revision = *revisions.last().unwrap();
            assert_eq!(
                check_revisions(revisions, compactions, known_revision),
                Ok(()),
                "{revisions:?}, {compactions:?}"
            );
        }
    }

    #[test]
    fn stale_or_inconsistent_snapshot_is_detected() {
        for (revisions, compactions, known_revision, expected) in [
            (&[2, 3][..], (-1, -1), 4, "ends at 3, but 4 was known"),
            (&[2, 4, 5], (-1, -1), 5, "is missing"),
            (&[4, 6], (5, 5), 6, "is missing"),
            (&[5, 6], (6, -1), 6, "is missing"),
            (&[3, 4, 5, 6], (5, 5), 6, "although the compaction at 5 finished"),
            (&[2, 3], (4, -1), 3, "before its compaction at 4"),
            (&[2, 3], (-1, 4), 3, "finished at 4"),
            (&[], (6, 6), 6, "ends at 1, but 6 was known"),
        ] {
            let error = check_revisions(revisions, compactions, known_revision).unwrap_err();
            assert!(error.contains(expected), "{revisions:?}, {compactions:?}: {error}");
        }
    }

    #[test]
    fn rows_that_were_never_written_are_detected() {
        let history = history();
        let (key, value) = history.first_key_value().unwrap();
        let with_row = |row: (Bytes, Bytes)| {
            let mut rows = history.clone();
            rows.insert(row.0, row.1);
            [(Bucket::Key, rows)].into()
        };
        let revision_key = |main, sub| Bytes::copy_from_slice(RevisionKey::put(Revision::new(main, sub)).as_slice());
        for bad_row in [
            (key.clone(), Bytes::from_static(b"other")),
            (revision_key(2, 1), value.clone()),
            (revision_key(7, 0), value.clone()),
        ] {
            let error = check_snapshot(&with_row(bad_row.clone()), &history, 2).unwrap_err();
            assert!(error.contains("was never written"), "{bad_row:?}: {error}");
        }
    }
}
