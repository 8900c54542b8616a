//! One LMDB environment: its file, memory map and tables.
//!
//! The store switches to a new generation after a defragmentation or after installing a leader's snapshot. Readers of
//! the old generation keep it alive.

use std::fs;
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use heed::{Env, EnvFlags, EnvOpenOptions, FlagSetMode, MdbError, RoTxn, RwTxn, WithoutTls};

use super::super::backend::{RawRow, Reserve, Size};
use super::super::batch::{Batch, Change, Row};
use super::super::buckets::Bucket;
use super::super::checked::{self, Format};
use super::super::meta;
use super::access::AccessGuard;
use super::map;
use super::tables::{self, Table, Tables};
use super::transaction::Transaction;
use crate::blocking;
use crate::disk;
use crate::failpoints::Failpoint;
use crate::fault::Fault;
use crate::platform;

/// Maximum number of concurrent read transactions. Each lasts for one bounded call on one of a few threads.
const READERS_MAX: u32 = 512;
/// Size of LMDB's lock file: a header plus one cache line per reader.
const LOCK_FILE_BYTES: u64 = 128 + 64 * READERS_MAX as u64;
/// Reserve that remains during a defragmentation whose copy would not fit otherwise.
const LAST_RESORT_BYTES: u64 = 1 << 20;
/// Upper bound on the pages in a root-to-leaf path, including those freed and allocated when the path changes.
const PATH_PAGES: u64 = 8;
/// Per-row overhead in addition to the key and value.
const ROW_OVERHEAD_BYTES: u64 = 144;
/// Overhead of a tombstone, which has no revisions, version or lease.
const TOMBSTONE_OVERHEAD_BYTES: u64 = 56;

/// Subdirectory in which a new environment is created before it is renamed into place.
const STAGING_DIR: &str = "new";

/// The LMDB environment in one directory.
pub(super) struct Generation {
    pub(super) env: Env<WithoutTls>,
    pub(super) tables: Tables,
    /// The sequence number of the last committed summary.
    sequence: AtomicU64,
    /// From the same summary, so that `/metrics` reads no page.
    pub(super) saved_bytes: AtomicU64,
    file: fs::File,
    page_bytes: u64,
    /// Length up to which the file is known to be preallocated, in bytes.
    reserved: AtomicU64,
    /// The part of the reserve that puts must leave, in bytes.
    put_floor: AtomicU64,
    /// The directory in which the environment was opened.
    pub(super) directory: PathBuf,
    /// Whether commits skip fsync.
    pub(super) skips_fsync: bool,
    /// Whether commits only write their pages back, because this is an unfinished copy.
    defers_syncs: AtomicBool,
    pub(super) reserve: Reserve,
    /// How far the memory map should reach beyond the file, in bytes.
    map_slack: usize,
}

impl Generation {
    /// Opens the environment in `directory`, which must exist. Creates an empty store if it has none.
    pub(super) fn open(directory: &Path, skips_fsync: bool, reserve: Reserve) -> Result<Self, Fault> {
        let path = directory.join("data.mdb");
        if !is_nonempty_file(&path)? {
            create_env(directory, &path)?;
        }
        meta::check(&path)?;
        preallocate_lock_file(directory)?;
        let _access = AccessGuard::enter();
        let (env, map_slack) = open_env(directory, skips_fsync)?;
        let to_fault = |action| move |error| fault(directory, action, error);
        let tables = tables::open(&env).map_err(to_fault("open"))?;
        let file = fs::File::options().read(true).write(true).open(&path).map_err(Fault::disk("open", &path))?;
        let page_bytes = u64::from(env.unnamed_database_stat().page_size);
        let reserved = AtomicU64::new(0);
        let directory = directory.to_owned();
        let put_floor = AtomicU64::new(0);
        let sequence = AtomicU64::new(0);
        let this = Self {
            env,
            tables,
            sequence,
            saved_bytes: AtomicU64::new(0),
            file,
            page_bytes,
            reserved,
            put_floor,
            directory,
            skips_fsync,
            defers_syncs: AtomicBool::new(false),
            reserve,
            map_slack,
        };
        this.put_floor.store(this.minimum_reserve(), Ordering::Relaxed);
        if let Some(summary) = this.read(|transaction| checked::summary(transaction))? {
            this.sequence.store(summary.sequence, Ordering::Release);
            this.saved_bytes.store(summary.saved_bytes, Ordering::Relaxed);
            this.check_length(&path)?;
        }
        Ok(this)
    }

    /// Every format 2 commit allocates its pages first, so a shorter file was truncated.
    fn check_length(&self, path: &Path) -> Result<(), Fault> {
        let length = self.file.metadata().map_err(Fault::disk("stat", path))?.len();
        let used = self.used_bytes();
        if length < used {
            let path = path.display();
            return Err(Fault::store_corrupt(format!("{path} is truncated: it has {length} of {used} bytes")));
        }
        Ok(())
    }

    /// The lowest sequence number that a transaction opened after this call may see.
    pub(super) fn sequence(&self) -> u64 {
        self.sequence.load(Ordering::Acquire)
    }

    /// Runs `work` in a read transaction.
    pub(super) fn read<T>(
        &self,
        work: impl FnOnce(&Transaction<'_, &RoTxn<'_, WithoutTls>>) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        blocking::read(|| {
            let _access = AccessGuard::enter();
            let sequence_min = self.sequence();
            let inner = self.env.read_txn().map_err(self.fault("read"))?;
            work(&Transaction { generation: self, inner: &inner, sequence_min })
        })
    }

    /// Runs `work`, which returns the new sequence number, in a write transaction, and commits it.
    pub(super) fn write(
        &self,
        work: impl FnOnce(&mut Transaction<'_, RwTxn<'_>>) -> Result<u64, Fault>,
    ) -> Result<(), Fault> {
        let _access = AccessGuard::enter();
        let sequence_min = self.sequence();
        Failpoint::BeforeStartDBTxn.hit();
        let inner = self.env.write_txn().map_err(self.fault("write"))?;
        Failpoint::AfterStartDBTxn.hit();
        let mut transaction = Transaction { generation: self, inner, sequence_min };
        let sequence = work(&mut transaction)?;
        let summary = checked::summary(&transaction)?;
        Failpoint::BeforeCommit.hit();
        transaction.inner.commit().map_err(self.fault("write"))?;
        if self.defers_syncs() {
            // An fsync of the WAL must not find many dirty pages ahead of it.
            platform::write_back(&self.file).map_err(|error| self.fault("write")(error.into()))?;
        }
        Failpoint::AfterCommit.hit();
        self.saved_bytes.store(summary.map_or(0, |summary| summary.saved_bytes), Ordering::Relaxed);
        self.sequence.fetch_max(sequence, Ordering::AcqRel);
        Ok(())
    }

    pub(super) fn defers_syncs(&self) -> bool {
        self.defers_syncs.load(Ordering::Relaxed)
    }

    pub(super) fn defer_syncs(&self) -> Result<(), Fault> {
        if self.skips_fsync {
            return Ok(());
        }
        self.set_no_sync(FlagSetMode::Enable)?;
        self.defers_syncs.store(true, Ordering::Relaxed);
        Ok(())
    }

    pub(super) fn resume_syncs(&self) -> Result<(), Fault> {
        if !self.defers_syncs() {
            return Ok(());
        }
        self.set_no_sync(FlagSetMode::Disable)?;
        self.env.force_sync().map_err(self.fault("sync"))?;
        self.defers_syncs.store(false, Ordering::Relaxed);
        Ok(())
    }

    #[expect(unsafe_code, reason = "without syncs, a power loss can corrupt an LMDB file")]
    fn set_no_sync(&self, mode: FlagSetMode) -> Result<(), Fault> {
        // SAFETY: only one task uses a copy, and the next start removes a copy that was not synced and renamed.
        unsafe { self.env.set_flags(EnvFlags::NO_SYNC, mode) }.map_err(self.fault("configure"))
    }

    pub(super) fn needs_migration(&self) -> bool {
        self.tables.format == Format::V1
    }

    pub(super) fn has_space_for_copy(&self) -> bool {
        // Headers enlarge small rows by up to a half, and the copy needs a reserve of its own.
        let needed = self.size().map_or(u64::MAX, |size| size.in_use.saturating_mul(3) / 2 + self.reserve.bytes);
        disk::free_bytes(&self.file).is_none_or(|free| needed <= *free.end())
    }

    /// Returns a `map_err` adapter for an LMDB error that occurred during `action`.
    pub(super) fn fault(&self, action: &'static str) -> impl Fn(heed::Error) -> Fault {
        move |error| fault(&self.directory, action, error)
    }

    /// Closes the environment and returns its data file.
    pub(super) fn into_file(self) -> fs::File {
        self.file
    }

    pub(super) fn table(&self, bucket: Bucket) -> &Table {
        &self.tables.buckets[bucket.position()]
    }

    pub(super) fn reserve_for_batch(&self, batch: &Batch) -> std::io::Result<()> {
        let row_size = |row_size: &Row| match &row_size.change {
            Change::Put(kv) => self.stored_bytes((kv.key.len() + kv.value.len()) as u64 + ROW_OVERHEAD_BYTES),
            Change::Tombstone(key) => self.stored_bytes(key.len() as u64 + TOMBSTONE_OVERHEAD_BYTES),
        };
        // Appended rows share one path of pages. Each row of another table may change its own path, but no page is
        // copied twice.
        let values =
            batch.tables.values().flatten().map(|value| self.stored_bytes(value.len() as u64 + ROW_OVERHEAD_BYTES));
        let other_buckets = Bucket::ALL.into_iter().filter(|bucket| *bucket != Bucket::Key);
        let pages = self.changed_pages(other_buckets, batch.tables.len())
            + self.changed_pages([Bucket::Key], batch.compacted_rows.len());
        let row_bytes: u64 = batch.rows.iter().map(|row| row_size(&row)).chain(values).sum();
        // A follower cannot reject the leader's puts, but they must leave space for a delete and a compaction.
        let has_puts = batch.rows.iter().any(|row| matches!(row.change, Change::Put(_)));
        let floor = if has_puts { self.put_floor.load(Ordering::Relaxed) } else { 0 };
        self.reserve(pages * self.page_bytes + row_bytes + floor)
    }

    pub(super) fn reserve_for_rows(&self, rows: &[RawRow]) -> std::io::Result<()> {
        let bytes = |row: &RawRow| row.key.len() as u64 + row.value.as_ref().map_or(0, |value| value.len() as u64);
        let row_bytes: u64 = rows.iter().map(|row| self.stored_bytes(bytes(row) + ROW_OVERHEAD_BYTES)).sum();
        // Removals come from a compaction during a defragmentation.
        let removals = rows.iter().filter(|row| row.value.is_none()).count();
        let pages = Bucket::ALL.len() as u64 * PATH_PAGES + self.changed_pages(Bucket::ALL, removals);
        self.reserve(pages * self.page_bytes + row_bytes)
    }

    /// Upper bound on the space of a row: leaves are at least half full, and a value too large for a leaf wastes less
    /// than a page.
    fn stored_bytes(&self, bytes: u64) -> u64 {
        bytes + bytes.min(self.page_bytes) + bytes / 16 + bytes.min(self.page_bytes) / 4
    }

    /// Upper bound on the pages copied when `rows` scattered rows of these tables change: a path and, for
    /// rebalancing, its siblings.
    fn changed_pages(&self, buckets: impl IntoIterator<Item = Bucket>, rows: usize) -> u64 {
        let rows = rows as u64;
        let from_stats = || {
            let _access = AccessGuard::enter();
            let transaction = self.env.read_txn().ok()?;
            let (mut leaves, mut branches) = (0_u64, 0_u64);
            for bucket in buckets {
                let stat = self.table(bucket).stat(&transaction).ok()?;
                leaves = leaves.checked_add(stat.leaf_pages as u64)?;
                branches = branches.checked_add(stat.branch_pages as u64)?;
            }
            // The fragments of a row may straddle two leaves. Leaves between those are emptied and reused.
            leaves.min(3 * rows).checked_add(branches)
        };
        // Reading the statistics needs a transaction, which is not worth it for a few rows.
        let tighter_bound = if PATH_PAGES < rows { from_stats() } else { None };
        tighter_bound.unwrap_or(u64::MAX).min(rows * PATH_PAGES)
    }

    /// The size to which the memory map should grow for the allocated space, if any.
    pub(super) fn next_map_size(&self) -> Option<usize> {
        map::next_size(self.map_bytes(), self.reserved.load(Ordering::Relaxed), self.map_slack)
    }

    pub(super) fn is_fully_mapped(&self) -> bool {
        self.reserved.load(Ordering::Relaxed) <= self.map_bytes() as u64
    }

    fn map_bytes(&self) -> usize {
        let _access = AccessGuard::enter();
        self.env.info().map_size
    }

    /// Offset of the end of the last page ever used.
    fn used_bytes(&self) -> u64 {
        let _access = AccessGuard::enter();
        // The limit keeps arithmetic on a corrupt meta page from overflowing.
        (self.env.info().last_page_number.min(map::SLACK_BYTES_MAX) as u64 + 1) * self.page_bytes
    }

    fn minimum_reserve(&self) -> u64 {
        self.reserve.minimum(self.used_bytes())
    }

    pub(super) fn fill_reserve(&self) -> Result<bool, Fault> {
        let used = self.used_bytes();
        let headroom = self.reserve.bytes_for(used);
        let target_length = (used + headroom).next_multiple_of(self.reserve.growth_step());
        if target_length <= self.reserved.load(Ordering::Relaxed) {
            return Ok(true);
        }
        let path = self.directory.join("data.mdb");
        match self.allocate(used + headroom).map_err(Fault::disk("grow", &path)) {
            Ok(()) => {
                self.put_floor.store(self.minimum_reserve(), Ordering::Relaxed);
            }
            Err(fault) if fault.is_no_space() => {
                // Claim the space that a defragmentation released before the next WAL segment takes it.
                self.fill_minimum_reserve()?;
                // Count free pages, so that writes resume after a compaction. They may be too fragmented for a given
                // batch, so half of the reserve must lie past the last page.
                let length = self.file.metadata().map_err(Fault::disk("stat", &path))?.len();
                let in_use = self.size()?.in_use;
                let is_reusable = in_use + self.reserve.bytes_for(in_use) + 2 * self.reserve.growth_step() <= length;
                return Ok(is_reusable && disk::allocate(&self.file, used + headroom / 2).is_ok());
            }
            Err(fault) => return Err(fault),
        }
        Ok(true)
    }

    pub(super) fn fill_minimum_reserve(&self) -> Result<bool, Fault> {
        let allocated = disk::allocate(&self.file, self.used_bytes() + self.minimum_reserve());
        match allocated.map_err(Fault::disk("grow", &self.directory.join("data.mdb"))) {
            Err(fault) if fault.is_no_space() => Ok(false),
            result => result.map(|()| true),
        }
    }

    pub(super) fn release_reserve(&self) -> Result<bool, Fault> {
        let path = self.directory.join("data.mdb");
        let length = self.file.metadata().map_err(Fault::disk("stat", &path))?.len();
        let size = self.size()?;
        let new_length =
            disk::free_bytes(&self.file).and_then(|free| length_for_copy(size, self.reserve, length, &free));
        let Some(new_length) = new_length else { return Ok(false) };
        self.reserved.store(0, Ordering::Relaxed);
        // Puts in flight were admitted against the whole reserve. If they stalled, so would all compactions after them.
        self.put_floor.store(self.minimum_reserve() / 2, Ordering::Relaxed);
        self.file.set_len(new_length).map_err(Fault::disk("truncate", &path))?;
        Ok(true)
    }

    /// Allocates `bytes` for a transaction before LMDB writes any of it. LMDB reports a short write on a full disk as
    /// EIO, which is indistinguishable from a disk failure.
    fn reserve(&self, bytes: u64) -> std::io::Result<()> {
        let used = self.used_bytes();
        // The free list takes eight bytes per page and may be rewritten.
        let needed = used + used / self.page_bytes * 8 + 8 * PATH_PAGES * self.page_bytes + bytes;
        if needed <= self.reserved.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.allocate(needed)
    }

    /// Extends the file to the next growth step, or only to `needed` if the disk has no space for the whole step.
    fn allocate(&self, needed: u64) -> std::io::Result<()> {
        let rounded = needed.next_multiple_of(self.reserve.growth_step());
        let allocated = match disk::allocate(&self.file, rounded) {
            Ok(()) => rounded,
            Err(_) => disk::allocate(&self.file, needed).map(|()| needed)?,
        };
        self.reserved.store(allocated, Ordering::Relaxed);
        Ok(())
    }

    pub(super) fn size(&self) -> Result<Size, Fault> {
        let _access = AccessGuard::enter();
        let transaction = self.env.read_txn().map_err(self.fault("read"))?;
        // The two meta pages and the root of the main database.
        let mut pages = 3_usize;
        for table in &self.tables.buckets {
            let stat = table.stat(&transaction).map_err(self.fault("read"))?;
            pages = [stat.branch_pages, stat.leaf_pages, stat.overflow_pages]
                .into_iter()
                .fold(pages, usize::saturating_add);
        }
        let in_use = (pages as u64).saturating_mul(self.page_bytes);
        let allocated = self.used_bytes();
        if allocated < in_use {
            return Err(Fault::store_corrupt(format!("its tables claim {in_use} of {allocated} bytes")));
        }
        Ok(Size { allocated, in_use })
    }
}

/// The length to which the store's file must be truncated for a copy to fit, or `None` if that does not help.
///
/// Another process may take the released space, so the minimum reserve is kept unless the copy needs it too.
fn length_for_copy(size: Size, reserve: Reserve, length: u64, free: &RangeInclusive<u64>) -> Option<u64> {
    let copy_reserve = if size.defrag_frees_reserve(reserve) { 0 } else { reserve.minimum(size.in_use) };
    // A copy has no free space within its pages, so it may be much smaller than what is in use here.
    let needed_min = size.in_use / 4 + copy_reserve;
    let needed_max = size.in_use + copy_reserve + 2 * reserve.growth_step();
    let released = |new_length: u64| length.saturating_sub(new_length);
    let default_length = size.allocated + reserve.minimum(size.allocated);
    let is_last_resort = size.defrag_frees_reserve(reserve) && free.start() + released(default_length) < needed_max;
    let new_length = if is_last_resort { size.allocated + LAST_RESORT_BYTES } else { default_length };
    (*free.start() < needed_max && new_length < length && needed_min <= free.end() + released(new_length))
        .then_some(new_length)
}

/// Whether `path` exists and is not empty.
fn is_nonempty_file(path: &Path) -> Result<bool, Fault> {
    match fs::metadata(path) {
        Ok(metadata) => Ok(metadata.len() > 0),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Fault::disk("stat", path)(error)),
    }
}

/// Creates a durable environment with all tables in a staging directory, then renames its file to `path`.
///
/// LMDB writes the first pages of a new file in place. A power loss at that point would leave a file that startup
/// cannot distinguish from a corrupt one.
fn create_env(directory: &Path, path: &Path) -> Result<(), Fault> {
    let staging_dir = directory.join(STAGING_DIR);
    match fs::remove_dir_all(&staging_dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(Fault::disk("remove", &staging_dir)(error)),
        Ok(()) | Err(_) => {}
    }
    fs::create_dir(&staging_dir).map_err(Fault::disk("create", &staging_dir))?;
    preallocate_lock_file(&staging_dir)?;
    let (env, _) = open_env(&staging_dir, false)?;
    tables::create(&env).map_err(|error| fault(&staging_dir, "create the tables of", error))?;
    // Dropping the last handle closes the environment.
    drop(env);
    fs::rename(staging_dir.join("data.mdb"), path).map_err(Fault::disk("rename", path))?;
    // Only LMDB's lock file remains. If removal fails, the next store created here cleans it up.
    let _ = fs::remove_dir_all(staging_dir);
    Ok(())
}

/// Preallocates LMDB's lock file. LMDB would create it sparse and write it through a memory map, so a full disk would
/// kill the process with a signal instead of returning an error.
fn preallocate_lock_file(directory: &Path) -> Result<(), Fault> {
    let path = directory.join("lock.mdb");
    let mut options = fs::File::options();
    let file = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(&path);
    let file = file.map_err(Fault::disk("open", &path))?;
    disk::allocate(&file, LOCK_FILE_BYTES).map_err(Fault::disk("preallocate", &path))
}

/// Also returns the slack of the memory map, which is halved until the OS accepts it.
#[expect(
    unsafe_code,
    reason = "LMDB maps its file; boot holds the directory's exclusive lock, so there is no other writer"
)]
fn open_env(directory: &Path, skips_fsync: bool) -> Result<(Env<WithoutTls>, usize), Fault> {
    let file_bytes = fs::metadata(directory.join("data.mdb")).map_or(0, |metadata| metadata.len());
    let mut slack = map::initial_slack(file_bytes);
    loop {
        let mut options = EnvOpenOptions::new().read_txn_without_tls();
        options.map_size(map::size(file_bytes, slack)).max_readers(READERS_MAX).max_dbs(Bucket::ALL.len() as u32);
        if skips_fsync {
            // SAFETY: the operator has accepted that a power loss may corrupt the file; the next startup checks it
            // before mapping it.
            unsafe { options.flags(EnvFlags::NO_SYNC) };
        }
        // SAFETY: this process holds the directory lock, and the file's meta pages and length were checked.
        match unsafe { options.open(directory) } {
            Ok(env) => {
                // LMDB lets child processes inherit this file, and heed does not expose its descriptor.
                let path = directory.join("data.mdb");
                platform::close_on_exec(&path).map_err(Fault::disk("open", &path))?;
                // Every read writes to the reader table, and would hang in a page fault on a frozen file system.
                let path = directory.join("lock.mdb");
                // SAFETY: the environment has no transaction yet, and the directory lock keeps other processes out.
                unsafe { platform::unshare_mapping(&path) }.map_err(Fault::disk("map", &path))?;
                return Ok((env, slack));
            }
            Err(error) if slack / 2 >= map::SLACK_BYTES_MIN && is_map_too_large(&error) => slack /= 2,
            Err(error) => return Err(fault(directory, "open", error)),
        }
    }
}

/// Whether the map size was rejected. Linux reports out of memory; Valgrind reports an invalid length.
fn is_map_too_large(error: &heed::Error) -> bool {
    matches!(error, heed::Error::Io(error) if matches!(error.kind(), ErrorKind::OutOfMemory | ErrorKind::InvalidInput))
}

/// Converts an LMDB error into a fault that names the file. Failed system calls are reported as for any other file.
fn fault(directory: &Path, action: &'static str, error: heed::Error) -> Fault {
    let path = directory.join("data.mdb");
    let cause = match error {
        heed::Error::Io(source) => return Fault::Disk { path, op: action, source },
        heed::Error::Mdb(MdbError::MapFull) => {
            "it has outgrown the address space limit of this process; raise the limit (ulimit -v, LimitAS=)".to_owned()
        }
        heed::Error::Mdb(
            error @ (MdbError::Corrupted
            | MdbError::PageNotFound
            | MdbError::CursorFull
            | MdbError::PageFull
            | MdbError::Invalid
            | MdbError::VersionMismatch
            | MdbError::Incompatible
            | MdbError::BadTxn
            | MdbError::Problem
            // A wrong last page number or table record. No other process writes to this file.
            | MdbError::MapResized
            | MdbError::BadDbi
            // A missing table, and a row after the newest revision.
            | MdbError::NotFound
            | MdbError::KeyExist),
        ) => return Fault::store_corrupt(format!("{}: {error}", path.display())),
        error => error.to_string(),
    };
    Fault::Store { action, cause: format!("{}: {cause}", path.display()) }
}
