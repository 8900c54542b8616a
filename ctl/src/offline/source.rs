//! Reads the rows of any store: a backup, a detcd or etcd data directory, or a store file copied from one.
//!
//! Invariant: no member runs on a source while it is open.

use std::fs::{self, File, TryLockError};
use std::io::Read as _;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use detcd_core::mvcc::KeyValue;
use detcd_io::bbolt::read::Reader;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::boot::rollback;
use detcd_io::disk::{Access, Disk as _, File as _, Lock, RealDisk, RealFile};
use detcd_io::fault::Fault;
use detcd_io::store::backend::{Backend as _, Slice, Visit};
use detcd_io::store::buckets::{self, Bucket, RevisionKey, RowKind};
use detcd_io::store::lmdb::Lmdb;
use tempfile::TempDir;

use super::now;
use crate::output::note;

pub(super) const LMDB_FILE: &str = "data.mdb";
const LMDB_MAGIC: [u8; 4] = 0xBEEF_C0DE_u32.to_ne_bytes();
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

pub(super) struct Source {
    /// The file that contains the rows.
    pub(super) path: PathBuf,
    pub(super) format: Format,
    _guard: Guard,
}

pub(super) enum Format {
    Bbolt(Reader<RealFile>),
    Lmdb(Lmdb),
}

/// The locks and temporary files that must live as long as the source.
#[derive(Default)]
struct Guard {
    /// The lock on a detcd data directory.
    _member: Option<RealFile>,
    /// The lock on an etcd database file.
    _database: Option<File>,
    _copy: Option<TempDir>,
}

/// A callback that receives the key and value of each row.
pub(super) type OnRow<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), Fault> + 'a;

impl Source {
    /// Opens a backup, store file or data directory. Waits up to `patience` for a running member to exit; zero waits
    /// indefinitely.
    pub(super) fn open(path: &Path, patience: Duration) -> Result<Self, Fault> {
        if path.is_dir() {
            return Self::directory(path, patience);
        }
        let absolute = fs::canonicalize(path).map_err(Fault::disk("open", path))?;
        // A running member may be writing this file, and the lock is in its data directory.
        if let Some(data_dir) = absolute.ancestors().nth(3).filter(|_| absolute.ends_with("member/lmdb/data.mdb")) {
            return Self::directory(data_dir, patience);
        }
        let (file, mut head) = (File::open(path).map_err(Fault::disk("open", path))?, Vec::new());
        file.take(20).read_to_end(&mut head).map_err(Fault::disk("read", path))?;
        if head.starts_with(GZIP_MAGIC) {
            return Err(unfit(path, "is compressed: unpack it with gunzip first"));
        }
        if !head.ends_with(&LMDB_MAGIC) {
            return Self::bbolt(path, patience, File::try_lock_shared, None);
        }
        // LMDB opens only directories and writes to them, so work on a temporary copy.
        let copy = tempfile::tempdir().map_err(Fault::disk("make a copy in", &std::env::temp_dir()))?;
        let store = copy.path().join("lmdb");
        let copied = fs::create_dir(&store)
            .and_then(|()| std::io::copy(&mut File::open(path)?, &mut File::create(store.join(LMDB_FILE))?));
        copied.map_err(Fault::disk("make a copy in", copy.path()))?;
        let format = Format::Lmdb(Lmdb::open(&store)?);
        Ok(Self { path: path.to_owned(), format, _guard: Guard { _copy: Some(copy), ..Guard::default() } })
    }

    /// Opens the store of a data directory with an exclusive lock, so that it may be modified.
    pub(super) fn directory(data_dir: &Path, patience: Duration) -> Result<Self, Fault> {
        let places = MemberPaths::new(data_dir.to_owned(), None);
        let exists = |path: &Path| path.try_exists().map_err(Fault::disk("look for", path));
        let (path, lock_path, mut member) = (places.store().join(LMDB_FILE), places.lock(), None);
        if exists(&lock_path)? {
            let file =
                now(RealDisk::default().open(&lock_path, Access::Write)).map_err(Fault::disk("open", &lock_path))?;
            wait_for_lock(&lock_path, patience, || now(file.lock()).map(|lock| lock == Lock::Taken))?;
            member = Some(file);
        }
        let has_store = exists(&path)?;
        let is_exported = || has_store && now(rollback::is_unused(&RealDisk::default(), &places));
        match (has_store, exists(&places.etcd_store())? && !is_exported()) {
            (true, false) => Ok(Self {
                path,
                format: Format::Lmdb(Lmdb::open(&places.store())?),
                _guard: Guard { _member: member, ..Guard::default() },
            }),
            (false, true) => Self::bbolt(&places.etcd_store(), patience, File::try_lock, member),
            (true, true) => Err(unfit(
                data_dir,
                "has two stores, member/lmdb and member/snap/db: start detcd on it, which says what to do",
            )),
            (false, false) => {
                Err(unfit(data_dir, "is no data directory: it has neither member/lmdb nor member/snap/db"))
            }
        }
    }

    fn bbolt(
        path: &Path,
        patience: Duration,
        lock: fn(&File) -> Result<(), TryLockError>,
        member: Option<RealFile>,
    ) -> Result<Self, Fault> {
        let locked = File::open(path).map_err(Fault::disk("open", path))?;
        // Ignore other lock errors: etcd cannot run on a file system without locks.
        wait_for_lock(path, patience, || Ok(!matches!(lock(&locked), Err(TryLockError::WouldBlock))))?;
        let file = now(RealDisk::default().open(path, Access::Read)).map_err(Fault::disk("open", path))?;
        let format = Format::Bbolt(now(Reader::open(file, path.to_owned()))?);
        Ok(Self {
            path: path.to_owned(),
            format,
            _guard: Guard { _member: member, _database: Some(locked), _copy: None },
        })
    }

    /// Wraps a store that this process built from the file at `path`.
    pub(super) fn made_of(path: &Path, store: Lmdb) -> Self {
        Self { path: path.to_owned(), format: Format::Lmdb(store), _guard: Guard::default() }
    }

    /// The size in bytes of all pages ever allocated.
    pub(super) fn size(&self) -> Result<u64, Fault> {
        match &self.format {
            Format::Bbolt(reader) => Ok(reader.meta().high_water * u64::from(reader.meta().page_bytes)),
            Format::Lmdb(store) => Ok(now(store.size())?.allocated),
        }
    }

    /// The bucket names, sorted.
    pub(super) fn tables(&self) -> Result<Vec<Bytes>, Fault> {
        match &self.format {
            Format::Bbolt(reader) => Ok(now(reader.buckets())?.into_iter().map(|table| table.name).collect()),
            Format::Lmdb(_) => Ok(Bucket::ALL.map(|bucket| bucket.name().into()).into()),
        }
    }

    /// Visits the rows of a bucket in key order. A missing bucket has no rows.
    pub(super) fn scan(&self, table: impl AsRef<[u8]>, on_row: &mut OnRow<'_>) -> Result<(), Fault> {
        match &self.format {
            Format::Bbolt(reader) => {
                let Some(table) = now(reader.buckets())?.into_iter().find(|found| found.name == table.as_ref()) else {
                    return Ok(());
                };
                let mut rows = reader.rows(&table);
                while let Some((key, value)) = now(rows.next())? {
                    on_row(&key, &value)?;
                }
                Ok(())
            }
            Format::Lmdb(store) => {
                let Some(bucket) = bucket(table.as_ref()) else { return Ok(()) };
                let mut shown = Ok(());
                store.scan(Slice { bucket, start: Bound::Unbounded, end: Bound::Unbounded }, &mut |key, value| {
                    shown = on_row(key, value);
                    if shown.is_ok() { Visit::More } else { Visit::Enough }
                })?;
                shown
            }
        }
    }

    /// Looks up one row by scanning the bucket, so it suits only small buckets.
    pub(super) fn row(&self, bucket: Bucket, wanted: &[u8]) -> Result<Option<Bytes>, Fault> {
        let mut found = None;
        self.scan(bucket.name(), &mut |key, value| {
            if key == wanted {
                found = Some(Bytes::copy_from_slice(value));
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// The compaction revision, or zero if nothing was compacted.
    pub(super) fn compacted(&self) -> Result<i64, Fault> {
        let mut newest = 0;
        for name in [buckets::SCHEDULED_COMPACTION, buckets::FINISHED_COMPACTION] {
            newest = newest.max(self.row(Bucket::Meta, name)?.map_or(Ok(0), |row| self.revision(&row))?);
        }
        Ok(newest)
    }

    pub(super) fn revision(&self, key: &[u8]) -> Result<i64, Fault> {
        RevisionKey::parse(key)
            .map(|(revision, _)| revision.main)
            .ok_or_else(|| self.damaged("a row is under no revision"))
    }

    /// Decodes a row of the key bucket. The modification revision is set for tombstones too.
    pub(super) fn change(&self, key: &[u8], value: &[u8]) -> Result<(RowKind, KeyValue), Fault> {
        let (revision, kind) = RevisionKey::parse(key).ok_or_else(|| self.damaged("a row is under no revision"))?;
        let kv = buckets::decode_key_value(Bytes::copy_from_slice(value))
            .map_err(|error| self.damaged(&error.to_string()))?;
        Ok((kind, KeyValue { modified: revision.main, ..kv }))
    }

    pub(super) fn damaged(&self, cause: &str) -> Fault {
        unfit(&self.path, format!("{cause}: the file is damaged, take another one"))
    }
}

pub(super) fn bucket(table: &[u8]) -> Option<Bucket> {
    Bucket::ALL.into_iter().find(|bucket| bucket.name().as_bytes() == table)
}

pub(super) fn unfit(path: &Path, cause: impl Into<String>) -> Fault {
    Fault::Unfit { path: path.to_owned(), cause: cause.into() }
}

fn wait_for_lock(path: &Path, patience: Duration, take: impl Fn() -> std::io::Result<bool>) -> Result<(), Fault> {
    let mut waiting = None;
    while !take().map_err(Fault::disk("lock", path))? {
        let since = waiting.get_or_insert_with(|| {
            note(format!("Waiting for the process that has {} to end", path.display()));
            Instant::now()
        });
        if !patience.is_zero() && patience <= since.elapsed() {
            return Err(Fault::Locked { path: path.to_owned() });
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}
