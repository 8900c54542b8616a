//! Snapshot oracle: a snapshot is an etcd database file that holds one point in the history, no older than its request.

use std::path::PathBuf;

use bytes::Bytes;
use detcd_io::bbolt::read::Reader;
use detcd_io::disk::{Access, Disk as _, MemoryDisk};
use detcd_io::fault::Fault;
use detcd_io::store::buckets::{self, Bucket, RevisionKey};
use sha2::{Digest as _, Sha256};

use super::replay::now;
use super::rows::{Place, Table, places};
use super::{Promise, Violation};
use crate::clients::snapshots::Taken;
use crate::store::Tables;

/// The contents of a downloaded snapshot.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The highest revision known to exist when the snapshot was requested.
    known: i64,
    pub tables: Tables,
}

/// Parses the downloaded snapshot files.
///
/// # Errors
/// A file is not a valid database, or its chunks or hash are inconsistent.
pub fn read(taken: &[Taken]) -> Result<Vec<Snapshot>, Violation> {
    let read = |taken: &Taken| {
        let tables = now(tables(file(taken)?)).map_err(|fault| format!("it cannot be read: {fault}"))?;
        Ok(Snapshot { known: taken.known, tables })
    };
    taken.iter().map(read).collect::<Result<_, _>>().map_err(wrong)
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
    let places = places(history);
    let laid: Vec<Laid<'_>> = history.iter().zip(&places).map(|((key, value), place)| (key, value, place)).collect();
    snapshots.iter().try_for_each(|snapshot| judge(&snapshot.tables, &laid, snapshot.known)).map_err(wrong)
}

/// A row of the history: revision key, value, and compaction metadata.
type Laid<'a> = (&'a Bytes, &'a Bytes, &'a Place);

fn wrong(what: String) -> Violation {
    Violation::new(Promise::Snapshot, what)
}

/// Concatenates the chunks into the file, verifying `remaining_bytes` and the trailing hash.
fn file(taken: &Taken) -> Result<Vec<u8>, String> {
    let Some((hash, pieces)) = taken.pieces.split_last() else { return Err("there is no piece".to_owned()) };
    let file: Vec<u8> = pieces.iter().map(|piece| piece.blob.as_ref()).collect::<Vec<&[u8]>>().concat();
    let mut left = file.len() as u64;
    for piece in pieces {
        left -= piece.blob.len() as u64;
        if piece.remaining_bytes != left {
            return Err(format!("{} bytes remain where {left} do", piece.remaining_bytes));
        }
    }
    if hash.blob.as_ref() != Sha256::digest(&file).as_slice() {
        return Err("the hash is not the file's".to_owned());
    }
    Ok(file)
}

async fn tables(file: Vec<u8>) -> Result<Tables, Fault> {
    let (disk, path) = (MemoryDisk::new(), PathBuf::from("db"));
    disk.put(&path, file);
    let opened = disk.open(&path, Access::Read).await.map_err(Fault::disk("open", &path))?;
    let reader = Reader::open(opened, path).await?;
    let mut tables = Tables::new();
    for found in reader.buckets().await? {
        let Some(bucket) = Bucket::ALL.into_iter().find(|bucket| bucket.name().as_bytes() == found.name) else {
            continue;
        };
        let mut rows = reader.rows(&found);
        while let Some((key, value)) = rows.next().await? {
            tables.entry(bucket).or_default().insert(key, value);
        }
    }
    Ok(tables)
}

fn judge(tables: &Tables, history: &[Laid<'_>], known: i64) -> Result<(), String> {
    let (nothing, none) = (Table::new(), Table::new());
    let rows = tables.get(&Bucket::Key).unwrap_or(&nothing);
    let meta = tables.get(&Bucket::Meta).unwrap_or(&none);
    let main = |key: &Bytes| RevisionKey::parse(key).map_or(0, |(revision, _)| revision.main);
    let current = rows.keys().next_back().map_or(1, main);
    let compacted = meta.get(buckets::SCHEDULED_COMPACTION).map_or(-1, main);
    let finished = meta.get(buckets::FINISHED_COMPACTION).map_or(-1, main);
    if current < known {
        return Err(format!("it ends at {current}, and {known} was known when it was asked for"));
    }
    // A compaction always keeps a row at its own revision.
    if current < compacted.max(finished) {
        return Err(format!("it ends at {current}, before its own compaction at {compacted}, swept to {finished}"));
    }
    // Both tables are sorted by revision.
    let mut rows = rows.iter().peekable();
    for (key, value, place) in history.iter().take_while(|(key, _, _)| main(key) <= current) {
        if rows.next_if(|row| *row == (*key, *value)).is_some() {
            if finished > 0 && !place.is_left_by(finished) {
                return Err(format!("row {key:?} is there, although the sweep of {finished} has ended"));
            }
        } else if let Some((odd, _)) = rows.peek().filter(|(odd, _)| odd <= key) {
            return Err(format!("row {odd:?} was never written"));
        } else if place.is_left_by(compacted) {
            // The latest compaction may still be sweeping, as may the one before it, so only rows that it keeps are
            // required.
            return Err(format!("row {key:?} is missing; compacted at {compacted}, current {current}"));
        }
    }
    match rows.next() {
        Some((odd, _)) => Err(format!("row {odd:?} was never written")),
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
            let place = if is_deleted { RevisionKey::tombstone(revision) } else { RevisionKey::put(revision) };
            let kv = KeyValue { key: Bytes::from_static(key), mod_revision: main, ..KeyValue::default() };
            (Bytes::copy_from_slice(place.as_slice()), Bytes::from(kv.encode_to_vec()))
        };
        [(2, &b"a"[..], false), (3, b"b", false), (4, b"a", false), (5, b"b", true), (6, b"c", false)]
            .map(|(main, key, is_deleted)| row(main, key, is_deleted))
            .into()
    }

    /// Checks a snapshot that holds `revisions` and has the given scheduled and finished compactions.
    fn judge_with(revisions: &[i64], (compacted, finished): (i64, i64), known: i64) -> Result<(), String> {
        let history = history();
        let main = |key: &Bytes| RevisionKey::parse(key).unwrap().0.main;
        let rows: Table = history.clone().into_iter().filter(|(key, _)| revisions.contains(&main(key))).collect();
        let mark = |main| Bytes::copy_from_slice(RevisionKey::put(Revision::new(main, 0)).as_slice());
        let marks = [(buckets::SCHEDULED_COMPACTION, compacted), (buckets::FINISHED_COMPACTION, finished)];
        let meta = marks.into_iter().filter(|(_, at)| *at > 0);
        let meta: Table = meta.map(|(name, at)| (Bytes::from_static(name), mark(at))).collect();
        judge_tables(&[(Bucket::Key, rows), (Bucket::Meta, meta)].into(), &history, known)
    }

    fn judge_tables(tables: &Tables, history: &Table, known: i64) -> Result<(), String> {
        let snapshot = Snapshot { known, tables: tables.clone() };
        check(&[snapshot], history).map_err(|violation| violation.to_string())
    }

    #[test]
    fn a_moment_of_the_history_passes() {
        for (revisions, compactions) in [
            (&[2, 3, 4, 5, 6][..], (-1, -1)),
            (&[2, 3], (-1, -1)),
            // Compactions that are finished, not yet started, and partly done.
            (&[4, 5, 6], (5, 5)),
            (&[4, 6], (6, 6)),
            (&[2, 3, 4, 5, 6], (5, -1)),
            (&[3, 4, 5, 6], (5, 3)),
        ] {
            let known = *revisions.last().unwrap();
            assert_eq!(judge_with(revisions, compactions, known), Ok(()), "{revisions:?}, {compactions:?}");
        }
    }

    #[test]
    fn what_is_no_moment_of_the_history_is_found() {
        for (revisions, compactions, known, what) in [
            (&[2, 3][..], (-1, -1), 4, "it ends at 3, and 4 was known"),
            (&[2, 4, 5], (-1, -1), 5, "is missing"),
            (&[4, 6], (5, 5), 6, "is missing"),
            (&[5, 6], (6, -1), 6, "is missing"),
            (&[3, 4, 5, 6], (5, 5), 6, "although the sweep of 5 has ended"),
            (&[2, 3], (4, -1), 3, "before its own compaction at 4"),
            (&[2, 3], (-1, 4), 3, "swept to 4"),
            (&[], (6, 6), 6, "it ends at 1, and 6 was known"),
        ] {
            let found = judge_with(revisions, compactions, known).unwrap_err();
            assert!(found.contains(what), "{revisions:?}, {compactions:?}: {found}");
        }
    }

    #[test]
    fn rows_that_nobody_wrote_are_found() {
        let history = history();
        let (key, value) = history.first_key_value().unwrap();
        let tables = |row: (Bytes, Bytes)| {
            let mut rows = history.clone();
            rows.insert(row.0, row.1);
            [(Bucket::Key, rows)].into()
        };
        let at = |main, sub| Bytes::copy_from_slice(RevisionKey::put(Revision::new(main, sub)).as_slice());
        for odd in [(key.clone(), Bytes::from_static(b"other")), (at(2, 1), value.clone()), (at(7, 0), value.clone())] {
            let found = judge_tables(&tables(odd.clone()), &history, 2).unwrap_err();
            assert!(found.contains("was never written"), "{odd:?}: {found}");
        }
    }
}
