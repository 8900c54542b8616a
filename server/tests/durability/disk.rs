//! An in-memory disk whose data syncs the test can block. It records what each sync made durable, and counts
//! operations.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use detcd_io::disk::{Access, Disk, File, Lock, MemoryDisk, MemoryFile, Stat};
use tokio::sync::Semaphore;

#[derive(Clone)]
pub(crate) struct GatedDisk {
    pub(crate) memory: MemoryDisk,
    gate: Arc<Gate>,
}

struct Gate {
    is_closed: AtomicBool,
    fails_writes: AtomicBool,
    permits: Semaphore,
    syncs_started: AtomicU64,
    writes: AtomicU64,
    /// The contents of each file at the start of its latest completed sync.
    durable: Mutex<BTreeMap<PathBuf, Vec<u8>>>,
}

pub(crate) struct GatedFile {
    file: MemoryFile,
    path: PathBuf,
    disk: GatedDisk,
}

impl GatedDisk {
    pub(crate) fn new() -> Self {
        let gate = Gate {
            is_closed: AtomicBool::new(false),
            fails_writes: AtomicBool::new(false),
            permits: Semaphore::new(0),
            syncs_started: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            durable: Mutex::default(),
        };
        Self { memory: MemoryDisk::new(), gate: Arc::new(gate) }
    }

    /// Blocks every later data sync until a call to [`Self::release_one_sync`].
    pub(crate) fn block_syncs(&self) {
        self.gate.is_closed.store(true, Ordering::SeqCst);
    }

    pub(crate) fn fail_writes(&self) {
        self.gate.fails_writes.store(true, Ordering::SeqCst);
    }

    pub(crate) fn release_one_sync(&self) {
        self.gate.permits.add_permits(1);
    }

    /// The number of data syncs that have started.
    pub(crate) fn syncs_started(&self) -> u64 {
        self.gate.syncs_started.load(Ordering::SeqCst)
    }

    /// The number of writes and syncs that were issued.
    pub(crate) fn operations(&self) -> u64 {
        self.gate.writes.load(Ordering::SeqCst) + self.memory.syncs()
    }

    /// Whether any file would contain these bytes after a power loss.
    pub(crate) fn has_durable(&self, bytes: &[u8]) -> bool {
        let durable = self.gate.durable.lock().unwrap();
        durable.values().any(|file| file.windows(bytes.len()).any(|window| window == bytes))
    }
}

impl Disk for GatedDisk {
    type File = GatedFile;

    async fn open(&self, path: &Path, access: Access) -> io::Result<GatedFile> {
        Ok(GatedFile { file: self.memory.open(path, access).await?, path: path.to_owned(), disk: self.clone() })
    }

    async fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.memory.create_dir_all(path).await
    }

    async fn list(&self, path: &Path) -> io::Result<Vec<OsString>> {
        self.memory.list(path).await
    }

    async fn rename(&self, source: &Path, target: &Path) -> io::Result<()> {
        self.memory.rename(source, target).await
    }

    async fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.memory.remove_file(path).await
    }

    async fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.memory.remove_dir_all(path).await
    }

    async fn stat(&self, path: &Path) -> io::Result<Stat> {
        self.memory.stat(path).await
    }

    async fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.memory.sync_dir(path).await
    }
}

impl File for GatedFile {
    async fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset).await
    }

    async fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.gate.writes.fetch_add(1, Ordering::SeqCst);
        if self.disk.gate.fails_writes.load(Ordering::SeqCst) {
            return Err(io::Error::other("injected write error"));
        }
        self.file.write_all_at(bytes, offset).await
    }

    async fn sync_data(&self) -> io::Result<()> {
        let gate = &self.disk.gate;
        gate.syncs_started.fetch_add(1, Ordering::SeqCst);
        let contents = self.disk.memory.bytes(&self.path).unwrap_or_default();
        if gate.is_closed.load(Ordering::SeqCst) {
            gate.permits.acquire().await.unwrap().forget();
        }
        self.file.sync_data().await?;
        gate.durable.lock().unwrap().insert(self.path.clone(), contents);
        Ok(())
    }

    async fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all().await
    }

    async fn size(&self) -> io::Result<u64> {
        self.file.size().await
    }

    async fn set_size(&self, size_bytes: u64) -> io::Result<()> {
        self.file.set_size(size_bytes).await
    }

    async fn allocate(&self, size_bytes: u64) -> io::Result<()> {
        self.file.allocate(size_bytes).await
    }

    async fn lock(&self) -> io::Result<Lock> {
        self.file.lock().await
    }
}
