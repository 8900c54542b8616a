//! An in-memory backend, used by tests and as the durable state of the simulator's crashable store.

use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use super::backend::{Backend, CommitOutcome, Frozen, RawRow, ScanRange, Size, Visit};
use super::batch::Batch;
use super::buckets::Bucket;
use crate::disk::{Access, Disk, File as _, exists, read_all};
use crate::fault::Fault;

/// All tables in one ordered map.
pub type Tables = BTreeMap<(Bucket, Bytes), Bytes>;

/// A backend whose commits cannot fail. Clones share the same tables.
#[derive(Clone, Debug, Default)]
pub struct MemoryBackend {
    tables: Arc<Mutex<Tables>>,
}

impl MemoryBackend {
    #[must_use]
    pub fn with_tables(tables: Tables) -> Self {
        Self { tables: Arc::new(Mutex::new(tables)) }
    }

    /// Returns a copy of all tables.
    #[must_use]
    pub fn tables(&self) -> Tables {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock().expect("lock poisoned")
    }
}

/// A set of in-memory stores. As with LMDB, each is tied to a file, so it is renamed and deleted with its directory.
#[derive(Clone, Debug, Default)]
pub struct MemoryStores {
    stores: Arc<Mutex<Vec<MemoryBackend>>>,
}

impl MemoryStores {
    /// Creates a set whose first store contains `tables`. Any file that this set did not create opens that store.
    #[must_use]
    pub fn with_tables(tables: Tables) -> Self {
        Self { stores: Arc::new(Mutex::new(vec![MemoryBackend::with_tables(tables)])) }
    }

    /// Opens the store in `directory`, creating it if it does not exist.
    ///
    /// # Errors
    /// A disk operation failed.
    pub async fn open<D: Disk>(&self, disk: &D, directory: &Path) -> Result<MemoryBackend, Fault> {
        let path = directory.join("data.mdb");
        if exists(disk, &path).await.map_err(Fault::disk("stat", &path))? {
            let bytes = read_all(disk, &path, u64::MAX).await.map_err(Fault::disk("read", &path))?;
            let store_index = bytes
                .strip_prefix(STORE_FILE_PREFIX)
                .and_then(|store_index| std::str::from_utf8(store_index).ok()?.parse().ok());
            let stores = self.stores.lock().expect("lock poisoned");
            return Ok(store_index
                .and_then(|store_index: usize| stores.get(store_index))
                .or_else(|| stores.first())
                .cloned()
                .unwrap_or_default());
        }
        let backend = MemoryBackend::default();
        let store_index = {
            let mut stores = self.stores.lock().expect("lock poisoned");
            stores.push(backend.clone());
            stores.len() - 1
        };
        let bytes = [STORE_FILE_PREFIX, store_index.to_string().as_bytes()].concat();
        let file = disk.open(&path, Access::WriteOrCreate).await.map_err(Fault::disk("create", &path))?;
        file.write_all_at(&bytes, 0).await.map_err(Fault::disk("write", &path))?;
        Ok(backend)
    }
}

/// A placeholder file contains this prefix, followed by the index of its store.
const STORE_FILE_PREFIX: &[u8] = b"store in memory ";

pub fn apply_batch(tables: &mut Tables, batch: &Batch) {
    for row in &batch.rows {
        let mut value = Vec::new();
        row.encode_value(&mut value);
        let previous = tables.insert((Bucket::Key, Bytes::copy_from_slice(row.key().as_slice())), value.into());
        assert!(previous.is_none(), "revision written twice");
    }
    for key in &batch.compacted_rows {
        let removed = tables.remove(&(Bucket::Key, Bytes::copy_from_slice(key.as_slice())));
        assert!(removed.is_some(), "row removed twice");
    }
    for (bucket, key, value) in batch.table_changes() {
        let table_key = (bucket, Bytes::copy_from_slice(key));
        match value {
            Some(value) => drop(tables.insert(table_key, value)),
            None => drop(tables.remove(&table_key)),
        }
    }
}

/// Visits the rows of `slice` in key order.
pub fn scan_tables(tables: &Tables, slice: ScanRange<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) {
    for ((bucket, key), value) in tables {
        let in_range =
            *bucket == slice.bucket && RangeBounds::<[u8]>::contains(&(slice.start, slice.end), key.as_ref());
        if in_range && visit(key, value) == Visit::Stop {
            return;
        }
    }
}

/// A point-in-time copy of the tables.
#[derive(Debug)]
pub struct MemoryFrozen(Tables);

impl Frozen for MemoryFrozen {
    fn scan(&self, slice: ScanRange<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault> {
        scan_tables(&self.0, slice, visit);
        Ok(())
    }
}

impl Backend for MemoryBackend {
    type Frozen = MemoryFrozen;

    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        Ok(self.lock().get(&(bucket, Bytes::copy_from_slice(key))).cloned())
    }

    fn scan(&self, slice: ScanRange<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault> {
        scan_tables(&self.lock(), slice, visit);
        Ok(())
    }

    async fn commit(&self, batch: &Batch) -> Result<CommitOutcome, Fault> {
        apply_batch(&mut self.lock(), batch);
        Ok(CommitOutcome::Done)
    }

    async fn size(&self) -> Result<Size, Fault> {
        let bytes: usize = self.lock().iter().map(|((_, key), value)| key.len() + value.len()).sum();
        Ok(Size { allocated: bytes as u64, in_use: bytes as u64 })
    }

    fn freeze(&self) -> Result<MemoryFrozen, Fault> {
        Ok(MemoryFrozen(self.tables()))
    }

    async fn load(&self, rows: &[RawRow]) -> Result<CommitOutcome, Fault> {
        let mut tables = self.lock();
        for RawRow { bucket, key, value } in rows {
            match value {
                Some(value) => drop(tables.insert((*bucket, key.clone()), value.clone())),
                None => drop(tables.remove(&(*bucket, key.clone()))),
            }
        }
        Ok(CommitOutcome::Done)
    }

    async fn create_sibling(&self) -> Result<Self, Fault> {
        Ok(Self::default())
    }

    async fn replace(&self, copy: Self) -> Result<(), Fault> {
        self.switch_to(copy);
        Ok(())
    }

    fn switch_to(&self, copy: Self) {
        let tables = copy.tables();
        *self.lock() = tables;
    }

    async fn detach(&self, _: &Self, to: &Path) -> Result<(), Fault> {
        // There is no file to rename.
        Err(Fault::disk("rename", to)(std::io::ErrorKind::Unsupported.into()))
    }

    async fn discard(&self, _: Self) {}
}
