//! Exports a stopped member's data directory in a format that etcd 3.7 can start on.
//!
//! The store is written as `member/snap/db`. WAL and `.snap` files are already in etcd's format and are copied
//! unchanged. Entries that the store has not applied yet are in the WAL, and etcd replays them.
//!
//! Only lock files are written in the member's own directory. The output appears in one rename, complete and durable,
//! or not at all.

use std::path::Path;

use detcd_io::boot::data_dir::{DataDir, MemberDir, Presence};
use detcd_io::boot::inspect::{MemberPaths, inspect};
use detcd_io::boot::{lock_log, rollback};
use detcd_io::disk::{Access, Disk, File as _, Lock, RealDisk, exists};
use detcd_io::fault::Fault;
use detcd_io::store::backend::Backend as _;
use detcd_io::store::buckets::{self, Bucket};
use detcd_io::store::lmdb::Lmdb;
use detcd_io::wal;

use crate::offline::database::{self, Digest};
use crate::offline::{ToolError, appear, inherit_owner, refused};

const HAS_DATABASE: &str = "holds a database of etcd (member/snap/db) already";

/// Summary of an export.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Exported {
    /// Row count and hash of the database.
    pub digest: Digest,
    /// The last entry applied to the database; etcd replays the rest from the WAL.
    pub applied: u64,
    /// Number of WAL segments copied.
    pub logs: usize,
    /// Number of `.snap` files copied.
    pub snaps: usize,
}

/// Exports the member at `places` into `output`, which must be absent or empty.
///
/// # Errors
/// Returns a [`ToolError`] and leaves nothing in the output directory.
pub async fn export(places: &MemberPaths, output: &Path) -> Result<Exported, ToolError> {
    let disk = RealDisk::default();
    expect_outside(places, output)?;
    let _claim = claim(&disk, places).await?;
    if !rollback::is_unused(&disk, places).await {
        expect_one_store(&disk, places).await?;
    }
    let backend = Lmdb::open(&places.store())?;
    let applied = applied(&backend, places)?;
    let marks = wal::marks(&disk, &places.wal_dir).await?;
    if let Some(mark) = marks.last().filter(|marked| applied < marked.mark.index.0) {
        let mark = mark.mark.index;
        return Err(refused(
            &places.store(),
            format!("the store ends at entry {applied}, before the log's newest mark at {mark}"),
        ));
    }
    expect_nothing(&disk, output).await?;
    let staged = output.join("member.tmp");
    match write(&disk, places, &backend, &staged).await {
        Ok((digest, logs, snaps)) => {
            appear(&disk, &staged, &output.join("member")).await?;
            Ok(Exported { digest, applied, logs, snaps })
        }
        Err(error) => {
            // Cleanup is best effort; report the original error.
            let _ = disk.remove_dir_all(&staged).await;
            Err(error)
        }
    }
}

/// Writes the member's store as `member/snap/db`, so that etcd can start on the same directory.
///
/// # Errors
/// Returns a [`ToolError`] if the export fails.
pub async fn export_in_place(places: &MemberPaths) -> Result<Digest, ToolError> {
    let disk = RealDisk::default();
    let _claim = claim(&disk, places).await?;
    let failed = |error| refused(&places.data_dir, format!("not exported: {error}"));
    let _wal = lock_log(&disk, &places.wal_dir).await.map_err(failed)?;
    rollback::retire_unused(&disk, places).await?;
    expect_one_store(&disk, places).await?;
    let digest = rollback::export(&disk, places, &Lmdb::open(&places.store())?).await.map_err(failed)?;
    let data = places.store().join("data.mdb");
    let owner = data.metadata().map_err(Fault::disk("stat", &data))?;
    for path in [places.etcd_store(), rollback::marker(places)] {
        let inherited = std::fs::File::open(&path).and_then(|file| inherit_owner(&file, &owner));
        inherited.map_err(Fault::disk("set the owner of", &path))?;
    }
    Ok(digest)
}

/// Locks the data directory, and checks that it belongs to a stopped detcd member.
async fn claim(disk: &RealDisk, places: &MemberPaths) -> Result<<RealDisk as Disk>::File, ToolError> {
    let path = places.lock();
    if !exists(disk, &path).await.map_err(Fault::disk("look for", &path))? {
        let database = places.etcd_store();
        let is_etcds = exists(disk, &database).await.map_err(Fault::disk("look for", &database))?;
        let cause = if is_etcds {
            "holds a database of etcd (member/snap/db): it needs no export"
        } else {
            "no member of detcd has run here"
        };
        return Err(refused(&places.data_dir, cause.to_owned()));
    }
    let lock = disk.open(&path, Access::Write).await.map_err(Fault::disk("open", &path))?;
    if lock.lock().await.map_err(Fault::disk("lock", &path))? == Lock::Elsewhere {
        return Err(Fault::Locked { path }.into());
    }
    let cause = match inspect(disk, places).await {
        DataDir::Member(MemberDir { import_marker: Presence::Present, .. }) => {
            "the import of etcd's database is not finished; start the member once"
        }
        DataDir::Member(MemberDir { etcd_store: Presence::Present, store: Presence::Absent, .. }) => HAS_DATABASE,
        DataDir::Member(MemberDir { store: Presence::Absent, .. }) => "there is no store (member/lmdb)",
        DataDir::Member(MemberDir { log: Presence::Absent, .. }) => "there is no log; is --wal-dir missing?",
        DataDir::Member(_) => return Ok(lock),
        _ => "is no data directory of a member",
    };
    Err(refused(&places.data_dir, cause.to_owned()))
}

async fn expect_one_store(disk: &RealDisk, places: &MemberPaths) -> Result<(), ToolError> {
    let has_database =
        exists(disk, &places.etcd_store()).await.map_err(Fault::disk("look for", &places.etcd_store()))?;
    if has_database { Err(refused(&places.data_dir, HAS_DATABASE.to_owned())) } else { Ok(()) }
}

fn applied(backend: &Lmdb, places: &MemberPaths) -> Result<u64, ToolError> {
    let Some(bytes) = backend.get(Bucket::Meta, buckets::APPLIED_INDEX)? else { return Ok(0) };
    let number = bytes.as_ref().try_into().map(u64::from_be_bytes);
    number.map_err(|_| refused(&places.store(), "consistent_index: not eight bytes".to_owned()))
}

/// Rejects an output directory inside the member's data or WAL directory.
fn expect_outside(places: &MemberPaths, output: &Path) -> Result<(), ToolError> {
    let absolute = |path: &Path| std::path::absolute(path).map_err(Fault::disk("find", path));
    let inside = absolute(output)?;
    for place in [&places.data_dir, &places.wal_dir] {
        if inside.starts_with(absolute(place)?) {
            return Err(refused(output, format!("lies in {}", place.display())));
        }
    }
    Ok(())
}

async fn expect_nothing(disk: &RealDisk, output: &Path) -> Result<(), ToolError> {
    if !exists(disk, output).await.map_err(Fault::disk("look for", output))? {
        return Ok(());
    }
    let names = disk.list(output).await.map_err(Fault::disk("list", output))?;
    if names.is_empty() { Ok(()) } else { Err(refused(output, "is not empty".to_owned())) }
}

/// Durably writes the export under `staged`. Returns the database digest and the numbers of WAL segments and `.snap`
/// files.
async fn write(
    disk: &RealDisk,
    places: &MemberPaths,
    backend: &Lmdb,
    staged: &Path,
) -> Result<(Digest, usize, usize), ToolError> {
    let (log, snap) = (staged.join("wal"), staged.join("snap"));
    for directory in [&log, &snap] {
        disk.create_dir_all(directory).await.map_err(Fault::disk("create", directory))?;
    }
    let digest = database::write(disk, backend, &snap.join("db")).await?;
    let logs = wal::names(disk, &places.wal_dir).await?;
    for name in &logs {
        database::copy(disk, &places.wal_dir.join(name.to_string()), &log.join(name.to_string())).await?;
    }
    let mut snaps = 0;
    let from = places.snap();
    for name in disk.list(&from).await.map_err(Fault::disk("list", &from))? {
        if name.to_str().is_some_and(|name| name.ends_with(".snap")) {
            database::copy(disk, &from.join(&name), &snap.join(&name)).await?;
            snaps += 1;
        }
    }
    for directory in [&log, &snap, &staged.to_owned()] {
        disk.sync_dir(directory).await.map_err(Fault::disk("sync", directory))?;
    }
    Ok((digest, logs.len(), snaps))
}
