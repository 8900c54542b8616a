//! Recovers snapshots received from the leader before this start. The one recorded in the WAL replaces the current
//! store, and the others are removed.

use std::path::{Path, PathBuf};

use detcd_core::ids::{Index, Term};
use detcd_core::raft::LogPosition;

use super::inspect::MemberPaths;
use crate::disk::{Disk, exists};
use crate::fault::Fault;
use crate::wal;

/// The file name prefix of a received store. The snapshot's index and term follow it.
const PREFIX: &str = "lmdb.received-";

/// The path at which a received store waits to be installed.
pub(crate) fn file(places: &MemberPaths, mark: LogPosition) -> PathBuf {
    places.member().join(format!("{PREFIX}{:016x}-{:016x}", mark.index.0, mark.term.0))
}

fn parse(name: &str) -> Option<LogPosition> {
    let (index, term) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let number = |text: &str| u64::from_str_radix(text, 16).ok();
    Some(LogPosition::new(Index(number(index)?), Term(number(term)?)))
}

/// Installs the received store that matches the WAL's newest snapshot record, and removes all others. The caller holds
/// the directory lock.
///
/// `takes_newest` enables an injected bug: the newest file is installed regardless of the WAL.
pub(crate) async fn settle<D: Disk>(disk: &D, places: &MemberPaths, takes_newest: bool) -> Result<(), Fault> {
    remove_unfinished(disk, &places.snap()).await?;
    let member = places.member();
    let names = disk.list(&member).await.map_err(Fault::disk("list", &member))?;
    let found = names.iter().filter_map(|name| parse(&name.to_string_lossy()));
    let found: Vec<LogPosition> = found.collect();
    let Some(oldest) = found.iter().map(|mark| mark.index).min() else { return Ok(()) };
    // An unreadable WAL is reported later, when it is opened, and nothing is removed until then. So read no more of it
    // here than opening it will.
    let Ok(marks) = wal::marks_from(disk, &places.wal_dir, oldest).await else { return Ok(()) };
    let newest = if takes_newest { found.iter().max().copied() } else { marks.last().map(|marked| marked.mark) };
    for mark in found {
        let waiting = file(places, mark);
        if newest == Some(mark) {
            put_in_place(disk, places, mark).await?;
            tracing::info!(index = mark.index.0, term = mark.term.0, "installed the store that a leader sent");
        } else {
            disk.remove_file(&waiting).await.map_err(Fault::disk("remove", &waiting))?;
        }
    }
    sync(disk, &member).await
}

/// Durably renames a received file to the store's data file.
pub(crate) async fn put_in_place<D: Disk>(disk: &D, places: &MemberPaths, mark: LogPosition) -> Result<(), Fault> {
    let (waiting, store) = (file(places, mark), places.store());
    disk.create_dir_all(&store).await.map_err(Fault::disk("create", &store))?;
    disk.rename(&waiting, &store.join("data.mdb")).await.map_err(Fault::disk("rename", &waiting))?;
    sync(disk, &store).await?;
    sync(disk, &places.member()).await
}

/// Removes partially received snapshots, to which nothing refers.
async fn remove_unfinished<D: Disk>(disk: &D, directory: &Path) -> Result<(), Fault> {
    if !exists(disk, directory).await.map_err(Fault::disk("look for", directory))? {
        return Ok(());
    }
    for name in disk.list(directory).await.map_err(Fault::disk("list", directory))? {
        let text = name.to_string_lossy();
        if text.starts_with("tmp.") && text.ends_with(".snap.db") {
            let path = directory.join(&name);
            disk.remove_file(&path).await.map_err(Fault::disk("remove", &path))?;
        }
    }
    Ok(())
}

async fn sync<D: Disk>(disk: &D, directory: &Path) -> Result<(), Fault> {
    disk.sync_dir(directory).await.map_err(Fault::disk("sync", directory))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use detcd_core::ids::MemberId;
    use detcd_core::raft::snapshot::Snapshot;
    use detcd_core::raft::{Configuration, HardState, Sync, Write};

    use super::*;
    use crate::disk::{MemoryDisk, write_whole};
    use crate::wal::{Metadata, NOTHING, Options, Wal};

    #[test]
    fn a_name_says_where_the_store_stands() {
        let places = MemberPaths::new(PathBuf::from("/d"), None);
        let mark = LogPosition::new(Index(0x12ab), Term(7));
        let path = file(&places, mark);
        assert_eq!(parse(path.file_name().unwrap().to_str().unwrap()), Some(mark));
        assert_eq!(parse("lmdb.received-12"), None);
        assert_eq!(parse("lmdb"), None);
    }

    /// Builds a member whose WAL has a snapshot record at index 10, with a received store at `index`.
    async fn member(index: u64) -> (MemoryDisk, MemberPaths, LogPosition) {
        let (disk, places) = (MemoryDisk::new(), MemberPaths::new(PathBuf::from("/d"), None));
        disk.create_dir_all(&places.member()).await.unwrap();
        let options = Options { segment_bytes: 4096, ..Options::new(places.wal_dir.clone()) };
        let metadata = Metadata { member: MemberId(7), cluster: 3 };
        let mut wal = Wal::create(disk.clone(), options, metadata, &NOTHING).await.unwrap();
        let mark = |index| LogPosition::new(Index(index), Term(2));
        let snapshot = Some(Snapshot { mark: mark(10), configuration: Configuration::of_voters([MemberId(7)]) });
        let hard_state = Some(HardState { term: Term(2), vote: None, commit: Index(10) });
        wal.append(&Write { snapshot, entries: Vec::new(), hard_state, sync: Sync::Required });
        wal.sync().await.unwrap();
        let received = file(&places, mark(index));
        let name = received.file_name().unwrap().to_str().unwrap().to_owned();
        write_whole(&disk, &places.member(), &name, &Bytes::from_static(b"the leader's")).await.unwrap();
        disk.create_dir_all(&places.store()).await.unwrap();
        write_whole(&disk, &places.store(), "data.mdb", &Bytes::from_static(b"the old one")).await.unwrap();
        (disk, places, mark(index))
    }

    #[tokio::test]
    async fn damage_in_a_file_that_no_start_reads_is_in_nobodys_way() {
        let (disk, places, mark) = member(10).await;
        let first = places.wal_dir.join("0000000000000000-0000000000000000.wal");
        let mut bytes = disk.bytes(&first).unwrap();
        // Add a second segment that starts with the snapshot record, then corrupt the first.
        disk.put(&places.wal_dir.join("0000000000000001-000000000000000a.wal"), bytes.clone());
        bytes[30] ^= 1;
        disk.put(&first, bytes);
        assert!(wal::marks(&disk, &places.wal_dir).await.is_err());
        settle(&disk, &places, false).await.unwrap();
        assert!(!exists(&disk, &file(&places, mark)).await.unwrap());
        assert_eq!(disk.bytes(&places.store().join("data.mdb")).unwrap(), b"the leader's"[..]);
    }

    #[tokio::test]
    async fn what_the_log_names_takes_the_stores_place_and_what_it_does_not_goes() {
        for (index, store) in [(10, &b"the leader's"[..]), (11, b"the old one"), (9, b"the old one")] {
            let (disk, places, mark) = member(index).await;
            disk.create_dir_all(&places.snap()).await.unwrap();
            for name in ["tmp.0a.3.snap.db", "kept.snap"] {
                write_whole(&disk, &places.snap(), name, b"-").await.unwrap();
            }
            // Run twice, as after a crash.
            for _ in 0..2 {
                settle(&disk, &places, false).await.unwrap();
                assert_eq!(disk.list(&places.snap()).await.unwrap(), ["kept.snap"]);
                assert!(!exists(&disk, &file(&places, mark)).await.unwrap(), "{index}");
                assert_eq!(disk.bytes(&places.store().join("data.mdb")).unwrap(), store, "{index}");
            }
        }
    }
}
