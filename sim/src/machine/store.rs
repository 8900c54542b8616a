//! A simulated store backend, whose changes are guaranteed durable only once a commit has returned.
//!
//! A commit is atomic: a crash leaves all of it or none. The tables live in the machine and belong to the inode of a
//! file in the store directory, not to its name. As with LMDB, they are lost if a power cut undoes the file's creation,
//! and the previous file's tables come back if it undoes a rename.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use detcd_io::disk::{Access, Disk as _};
use detcd_io::fault::{Fault, UNREADABLE_PAGE};
use detcd_io::store::backend::{Backend, CommitOutcome, Frozen, HealthVisitor, RawRow, ScanRange, Size, Visit};
use detcd_io::store::batch::Batch;
use detcd_io::store::buckets::{self, Bucket};
use detcd_io::store::checked;
use detcd_io::store::checked::map::MapTables;
use detcd_io::store::checked::summary::Digests;

use crate::machine::disk::image::Inode;
use crate::machine::disk::{SimDisk, device_error};
use crate::machine::{CallKind, Incarnation, MachineState};
use crate::random::chance;

/// Name prefix of a copy's directory. A number follows it.
const COPY_PREFIX: &str = "lmdb.copy-";

/// The size that each row contributes to the store size.
pub const ROW_BYTES: u64 = 128;

/// Tables by bucket.
pub type Tables = BTreeMap<Bucket, BTreeMap<Bytes, Bytes>>;

/// The contents of every store file, by inode.
#[derive(Default)]
pub struct Stores {
    /// What was written. The oracles read this.
    pub tables: BTreeMap<Inode, Tables>,
    /// The stored bytes, which the member reads: with checksums and compression, as in production.
    pub checked: BTreeMap<Inode, MapTables>,
    /// Whether a fault has been injected.
    pub was_corrupted: bool,
    /// The removed history rows that a fault has brought back. The member cannot tell that it removes them again.
    pub revived_rows: BTreeSet<Bytes>,
    /// Whether reads fail, although the stored bytes are intact.
    pub is_unreadable: bool,
}

impl Stores {
    fn read(&mut self, inode: Inode) -> Result<&mut MapTables, Fault> {
        if self.is_unreadable { Err(Fault::store_corrupt(UNREADABLE_PAGE)) } else { Ok(self.checked(inode)) }
    }

    fn checked(&mut self, inode: Inode) -> &mut MapTables {
        self.checked.entry(inode).or_default()
    }
}

/// The store as seen by one incarnation of a member. Clones share the same store.
#[derive(Clone)]
pub struct SimBackend {
    process: Incarnation,
    directory: PathBuf,
    /// The file that holds the tables.
    inode: Arc<AtomicU64>,
    next_copy_id: Arc<AtomicU64>,
    /// Whether the [`detcd_io::mutants::Mutant::ReceivedNameNotSynced`] bug is injected.
    #[cfg(mutants)]
    pub skips_dir_sync: bool,
}

/// A point-in-time copy of the tables.
pub struct SimFrozen(MapTables);

impl SimBackend {
    /// Opens the store in `directory`.
    ///
    /// # Errors
    /// A disk operation failed.
    pub async fn open(process: Incarnation, directory: PathBuf) -> Result<Self, Fault> {
        let path = directory.join("data.mdb");
        let disk = SimDisk::new(process.clone());
        let result = disk.open(&path, Access::WriteOrCreate).await;
        let inode = result.map_err(Fault::disk("open", &path))?.inode();
        let backend = Self::new(process, directory, inode);
        backend.remove_copies().await?;
        {
            let mut machine = backend.process.lock_machine();
            let stored = machine.stores.checked(inode);
            // A new process does not know what the previous one committed.
            stored.sequence_min = 0;
            stored.sequence_min = checked::summary(stored)?.map_or(0, |summary| summary.sequence);
        }
        Ok(backend)
    }

    fn new(process: Incarnation, directory: PathBuf, inode: Inode) -> Self {
        Self {
            process,
            directory,
            inode: Arc::new(inode.into()),
            next_copy_id: Arc::default(),
            #[cfg(mutants)]
            skips_dir_sync: false,
        }
    }

    /// Removes copies left by an earlier process.
    async fn remove_copies(&self) -> Result<(), Fault> {
        let Some(parent) = self.directory.parent() else { return Ok(()) };
        let disk = SimDisk::new(self.process.clone());
        for name in disk.list(parent).await.map_err(Fault::disk("list", parent))? {
            if name.to_string_lossy().starts_with(COPY_PREFIX) {
                let path = parent.join(name);
                disk.remove_dir_all(&path).await.map_err(Fault::disk("remove", &path))?;
            }
        }
        Ok(())
    }

    fn inode(&self) -> Inode {
        self.inode.load(Ordering::Relaxed)
    }

    /// Commits a change to the tables, if the disk has `bytes` of free space.
    async fn commit_change(
        &self,
        name: impl FnOnce() -> String,
        bytes: usize,
        change: impl FnOnce(&mut Tables),
        change_checked: impl FnOnce(&mut MapTables) -> Result<u64, Fault>,
    ) -> Result<CommitOutcome, Fault> {
        let inode = self.inode();
        let call = self.process.call(CallKind::Commit, name, |inner| {
            if inner.check_store_space(bytes as u64).is_err() {
                return Ok(CommitOutcome::NoSpace);
            }
            let fails = inner.should_fail(|failing| &mut failing.commits);
            // A failed commit may still have written the page that makes the transaction visible.
            if !fails || chance(&mut inner.rngs.data_loss, 500) {
                let stored = inner.stores.checked(inode);
                stored.sequence_min = change_checked(stored)?;
                change(inner.stores.tables.entry(inode).or_default());
            }
            if fails { Err(Fault::disk("commit", &self.directory)(device_error())) } else { Ok(CommitOutcome::Done) }
        });
        call.await
    }
}

/// Reads a big-endian `u64` from the `meta` table. Returns zero if it is missing.
#[must_use]
pub fn meta_u64(tables: &Tables, key: &[u8]) -> u64 {
    let bytes = tables.get(&Bucket::Meta).and_then(|meta| meta.get(key));
    bytes.and_then(|bytes| bytes.as_ref().try_into().ok()).map_or(0, u64::from_be_bytes)
}

/// Applies `batch` to `tables`.
///
/// # Panics
/// If a row is written or removed twice. No backend could handle that correctly.
fn apply_batch(tables: &mut Tables, batch: &Batch, revived_rows: &BTreeSet<Bytes>) {
    let rows = tables.entry(Bucket::Key).or_default();
    for row in &batch.rows {
        let mut value = Vec::new();
        row.encode_value(&mut value);
        let previous = rows.insert(Bytes::copy_from_slice(row.key().as_slice()), value.into());
        assert!(previous.is_none(), "revision {} is written twice", row.revision);
    }
    for key in &batch.compacted_rows {
        let existed = rows.remove(key.as_slice()).is_some() || revived_rows.contains(key.as_slice());
        assert!(existed, "removed a row that does not exist");
    }
    for (bucket, key, value) in batch.table_changes() {
        let table = tables.entry(bucket).or_default();
        match value {
            Some(value) => drop(table.insert(Bytes::copy_from_slice(key), value)),
            None => drop(table.remove(key)),
        }
    }
}

impl Backend for SimBackend {
    type Frozen = SimFrozen;

    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        checked::get(self.process.lock_machine().stores.read(self.inode())?, bucket, key)
    }

    fn scan(&self, slice: ScanRange<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault> {
        let mut inner = self.process.lock_machine();
        let mut rows = 0;
        let is_history = is_history_scan(&slice);
        let mut visit = |key: &[u8], value: &[u8]| {
            rows += 1;
            visit(key, value)
        };
        checked::scan(inner.stores.read(self.inode())?, slice, &mut visit)?;
        if is_history {
            inner.counts.max_rows_per_read = inner.counts.max_rows_per_read.max(rows);
        }
        Ok(())
    }

    fn scan_history_tolerantly(&self, visit: &mut HealthVisitor<'_>) -> Result<(), Fault> {
        checked::scan_history_tolerantly(self.process.lock_machine().stores.read(self.inode())?, visit)
    }

    fn digests(&self) -> Result<Option<Digests>, Fault> {
        checked::digests(self.process.lock_machine().stores.checked(self.inode()))
    }

    async fn commit(&self, batch: &Batch) -> Result<CommitOutcome, Fault> {
        let name = || format!("commit {} rows at {}", batch.rows.len(), batch.applied.index);
        let change_checked = |stored: &mut MapTables| checked::write_batch(stored, batch);
        let revived_rows = self.process.lock_machine().stores.revived_rows.clone();
        let change = |tables: &mut Tables| apply_batch(tables, batch, &revived_rows);
        self.commit_change(name, batch.row_bytes, change, change_checked).await
    }

    async fn size(&self) -> Result<Size, Fault> {
        let inode = self.inode();
        let measure = |inner: &mut MachineState| {
            let tables = inner.stores.tables.get(&inode);
            let rows = tables.map_or(0, |tables| tables.values().map(BTreeMap::len).sum::<usize>()) as u64;
            let bytes = rows * ROW_BYTES;
            inner.recorder.record_size(tables.map_or(0, |tables| meta_u64(tables, buckets::APPLIED_INDEX)), bytes);
            Size { allocated: bytes, in_use: bytes }
        };
        Ok(self.process.call(CallKind::Read, || "size of the store".to_owned(), measure).await)
    }

    fn freeze(&self) -> Result<SimFrozen, Fault> {
        Ok(SimFrozen(self.process.lock_machine().stores.checked(self.inode()).clone()))
    }

    async fn load(&self, rows: &[RawRow]) -> Result<CommitOutcome, Fault> {
        let bytes = rows.iter().map(|row| row.value.as_ref().map_or(0, Bytes::len)).sum();
        let change = |tables: &mut Tables| {
            for RawRow { bucket, key, value } in rows {
                let table = tables.entry(*bucket).or_default();
                match value {
                    Some(value) => drop(table.insert(key.clone(), value.clone())),
                    None => drop(table.remove(key)),
                }
            }
        };
        self.commit_change(
            || format!("load {} rows", rows.len()),
            bytes,
            change,
            |stored| checked::write_rows(stored, rows),
        )
        .await
    }

    async fn create_sibling(&self) -> Result<Self, Fault> {
        let copy_id = self.next_copy_id.fetch_add(1, Ordering::Relaxed);
        let directory = self.directory.with_file_name(format!("{COPY_PREFIX}{copy_id}"));
        let path = directory.join("data.mdb");
        let disk = SimDisk::new(self.process.clone());
        disk.create_dir_all(&directory).await.map_err(Fault::disk("create", &directory))?;
        let result = disk.open(&path, Access::CreateNew).await;
        let inode = result.map_err(Fault::disk("open", &path))?.inode();
        Ok(Self::new(self.process.clone(), directory, inode))
    }

    async fn replace(&self, copy: Self) -> Result<(), Fault> {
        let file = copy.directory.join("data.mdb");
        let disk = SimDisk::new(self.process.clone());
        let result = disk.rename(&file, &self.directory.join("data.mdb")).await;
        result.map_err(Fault::disk("rename", &file))?;
        disk.sync_dir(&self.directory).await.map_err(Fault::disk("sync", &self.directory))?;
        self.inode.store(copy.inode(), Ordering::Relaxed);
        let _ = disk.remove_dir_all(&copy.directory).await;
        Ok(())
    }

    fn switch_to(&self, copy: Self) {
        self.inode.store(copy.inode(), Ordering::Relaxed);
    }

    async fn detach(&self, copy: &Self, to: &Path) -> Result<(), Fault> {
        let file = copy.directory.join("data.mdb");
        let disk = SimDisk::new(self.process.clone());
        disk.rename(&file, to).await.map_err(Fault::disk("rename", &file))?;
        let parent = to.parent().unwrap_or(to);
        #[cfg(mutants)]
        if self.skips_dir_sync {
            let _ = disk.remove_dir_all(&copy.directory).await;
            return Ok(());
        }
        disk.sync_dir(parent).await.map_err(Fault::disk("sync", parent))?;
        let _ = disk.remove_dir_all(&copy.directory).await;
        Ok(())
    }

    async fn discard(&self, copy: Self) {
        let _ = SimDisk::new(self.process.clone()).remove_dir_all(&copy.directory).await;
    }
}

impl Frozen for SimFrozen {
    fn scan(&self, slice: ScanRange<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault> {
        checked::scan(&self.0, slice, visit)
    }

    fn digests(&self) -> Result<Option<Digests>, Fault> {
        checked::digests(&self.0)
    }
}

/// Whether this is a watcher's scan of the history, from one revision to another. Hashing and startup scan from the
/// first row.
const fn is_history_scan(slice: &ScanRange<'_>) -> bool {
    matches!((slice.bucket, slice.start, slice.end), (Bucket::Key, Bound::Included(_), Bound::Excluded(_)))
}

#[cfg(test)]
mod tests {
    use detcd_core::ids::Revision;
    use detcd_io::store::buckets::RevisionKey;

    use super::*;

    fn sweep_of_one_row() -> Batch {
        Batch { compacted_rows: vec![RevisionKey::put(Revision { main: 2, sub: 0 })], ..Batch::default() }
    }

    /// A lost write brings back a row that an interrupted sweep had removed, and the resumed sweep removes it again.
    #[test]
    fn sweep_may_remove_a_row_that_corruption_has_revived() {
        let sweep = sweep_of_one_row();
        let revived_rows = BTreeSet::from([Bytes::copy_from_slice(sweep.compacted_rows[0].as_slice())]);
        let mut tables = Tables::new();
        apply_batch(&mut tables, &sweep, &revived_rows);
        assert!(tables[&Bucket::Key].is_empty());
    }

    #[test]
    #[should_panic(expected = "removed a row that does not exist")]
    fn sweep_must_not_remove_another_missing_row() {
        apply_batch(&mut Tables::new(), &sweep_of_one_row(), &BTreeSet::new());
    }
}
