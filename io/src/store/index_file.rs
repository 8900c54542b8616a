//! Checkpoints the key index in a file, so that a start reads only the rows that were written since.
//!
//! The file is only a cache. If anything is wrong with it, all rows are scanned instead. Apply continues while it is
//! written, but no sweep may run. The format is in `docs/reference/store-format.md`.

#[cfg(any(test, fuzzing))]
pub mod fuzz;

use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::path::{Path, PathBuf};

use bytes::{Buf as _, BufMut as _, Bytes};
use detcd_core::ids::{LeaseId, Revision};
use detcd_core::mvcc::KeyIndex;
use detcd_core::mvcc::checkpoint::{Checkpoint, CheckpointPolicy};
use detcd_core::mvcc::index::IndexUnpacker;

use super::Store;
use super::backend::{Backend, Frozen, ScanRange, Visit};
use super::buckets::{self, Bucket, RevisionKey};
use super::checked::row::checksum;
use super::crc::Crc32c;
use super::load::read_revision;
use crate::clock::Instant;
use crate::coop;
use crate::disk::{Access, Disk, File};
use crate::fault::Fault;

/// The target size of a chunk, which is packed under the store's lock. Its last key may exceed it.
const CHUNK_BYTES: usize = 32 << 10;
/// Bytes between two syncs, so that a WAL fsync never waits behind many dirty pages.
const SYNC_BYTES: u64 = 1 << 20;
/// Keys of a lease that are fetched per lookup.
const LEASE_KEYS: usize = 64;
/// Rows per bucket that go into a fingerprint.
const FINGERPRINT_ROWS: usize = 100;

/// Chunk types, in file order. A new format must start with a different number.
const HEAD: u8 = 5;
const KEYS: u8 = 2;
const ATTACHED: u8 = 3;
const END: u8 = 4;
/// The chunk header: its type, its length, and the running CRC-32C of all types and payloads so far.
const FRAME_BYTES: usize = 1 + 8 + 4;

/// The result of a row scan up to some revision, loaded from the file instead.
pub struct SavedIndex {
    pub(super) index: KeyIndex,
    /// Each key's lease at some revision up to `revision_at_end`. The later rows correct it.
    pub(super) attached: Vec<(LeaseId, Bytes)>,
    pub(super) checkpoint: Checkpoint,
    /// The last compaction whose rows the index lacks.
    pub(super) swept: i64,
    /// The store's revision when the file was complete.
    pub(super) revision_at_end: i64,
    /// When loading started.
    pub(super) started: Instant,
    fingerprint: u32,
    /// The sum of the checksums of the rows up to the checkpoint. `None` if the file lacks it.
    pub(super) rows_sum: Option<u64>,
    /// Whether the file was saved beside this very store directory.
    pub(super) is_local: bool,
}

impl SavedIndex {
    /// Loads the file. `None` if it is missing or invalid.
    pub async fn read<D: Disk>(disk: &D, path: &Path) -> Option<Self> {
        let load = async {
            Self::from_chunks(ChunkFile::open(disk, path, Access::Read).await?, store_identity(disk, path).await).await
        };
        match load.await {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(%error, path = %path.display(), "failed to load the saved key index; scanning all rows");
                None
            }
            result => result.ok(),
        }
    }

    async fn from_chunks<F: File>(mut chunks: ChunkFile<F>, identity: u64) -> io::Result<Self> {
        let started = Instant::now();
        let size = chunks.file.size().await?;
        let (HEAD, mut head) = chunks.read(size).await? else { return Err(invalid_file()) };
        let (revision, swept, fingerprint) = (head.try_get_i64()?, head.try_get_i64()?, head.try_get_u32()?);
        let is_local = head.try_get_u64() == Ok(identity);
        let rows_sum = head.try_get_u64().ok();
        let (mut keys, mut attached) = (IndexUnpacker::default(), Vec::new());
        loop {
            match chunks.read(size).await? {
                (KEYS, chunk) => keys = keys.with_chunk(&chunk).ok_or_else(invalid_file)?,
                (ATTACHED, mut chunk) => {
                    while !chunk.is_empty() {
                        let lease = LeaseId(chunk.try_get_i64()?);
                        let len = chunk.try_get_u32()? as usize;
                        attached
                            .push((lease, (len <= chunk.len()).then(|| chunk.split_to(len)).ok_or_else(invalid_file)?));
                    }
                }
                (END, mut end) => {
                    let index = keys.finish();
                    let checkpoint = Checkpoint { revision, bytes: size };
                    let revision_at_end = end.try_get_i64()?;
                    return Ok(Self {
                        index,
                        attached,
                        checkpoint,
                        swept,
                        revision_at_end,
                        started,
                        fingerprint,
                        rows_sum,
                        is_local,
                    });
                }
                _ => return Err(invalid_file()),
            }
        }
    }

    /// Whether it was saved from this store, and the store still has every row that was written since.
    pub(super) fn matches_store<B: Backend>(&self, backend: &B) -> Result<bool, Fault> {
        let scheduled = read_revision(backend, buckets::SCHEDULED_COMPACTION)?.unwrap_or(-1);
        let finished = finished_compaction(backend)?;
        let revision = self.checkpoint.revision;
        Ok(self.swept <= finished
            && scheduled.max(finished) <= revision
            && fingerprint(backend, revision)? == self.fingerprint)
    }
}

pub(super) fn finished_compaction(backend: &impl Backend) -> Result<i64, Fault> {
    Ok(read_revision(backend, buckets::FINISHED_COMPACTION)?.unwrap_or(-1))
}

impl<B: Backend> Store<B> {
    pub(crate) fn checkpoint_policy(&self) -> CheckpointPolicy {
        self.read().checkpoints
    }

    /// Saves the key index after apply has stopped. Skipped if the store is small enough to scan quickly, or if the
    /// index is ahead of the committed rows.
    pub async fn save_index<D: Disk>(&self, disk: &D, path: &Path) {
        if self.checkpoint_policy().is_due_at_shutdown()
            && self.pending().0 == 0
            && let Err(fault) = self.checkpoint_index(disk, path, || async { Ok::<_, Fault>(()) }).await
        {
            tracing::warn!(%fault, "failed to save the key index");
        }
    }

    /// Replaces the checkpoint at `path`. `flush` commits everything that has been applied.
    pub(crate) async fn checkpoint_index<D: Disk, E: From<Fault>, F: Future<Output = Result<(), E>>>(
        &self,
        disk: &D,
        path: &Path,
        flush: impl Fn() -> F,
    ) -> Result<(), E> {
        let started = Instant::now();
        let revision = self.current();
        let swept = self.swept();
        // After an interrupted sweep, the index and the backend disagree on which dead rows are left.
        if finished_compaction(self.backend())? != swept {
            return Ok(());
        }
        self.write().checkpoints.on_started(revision);
        flush().await?;
        let mut head = [revision.to_be_bytes(), swept.to_be_bytes()].concat();
        head.put_u32(fingerprint(self.backend(), revision)?);
        head.put_u64(store_identity(disk, path).await);
        if let Some(sum) = rows_sum(&self.backend().freeze()?, revision)? {
            head.put_u64(sum);
        }
        let staged = path.with_extension("tmp");
        let mut result = self.write_index(disk, &staged, revision, head).await;
        if let Ok(bytes) = result {
            flush().await?;
            result = disk.rename(&staged, path).await.map(|()| bytes);
        }
        match result {
            Ok(bytes) => {
                self.write().checkpoints.on_saved(Checkpoint { revision, bytes });
                tracing::info!(revision, bytes, took = ?started.elapsed(), "saved the key index");
            }
            Err(error) => {
                let _ = disk.remove_file(&staged).await;
                let error = match error.downcast::<Fault>() {
                    Ok(failed_sync) => return Err(failed_sync.into()),
                    Err(error) => error,
                };
                tracing::warn!(%error, path = %path.display(), "failed to save the key index; the next start reads more rows");
            }
        }
        Ok(())
    }

    async fn write_index<D: Disk>(&self, disk: &D, path: &Path, revision: i64, mut head: Vec<u8>) -> io::Result<u64> {
        let mut chunks = ChunkFile::open(disk, path, Access::WriteOrCreate).await?;
        chunks.file.set_size(0).await?;
        chunks.write(HEAD, &mut head).await?;
        let mut chunk = Vec::new();
        let mut from = None;
        loop {
            from = self.read().index.pack(revision, from.as_deref(), CHUNK_BYTES, &mut chunk);
            chunks.write(KEYS, &mut chunk).await?;
            if from.is_none() {
                break;
            }
        }
        let leases: Vec<LeaseId> = self.read().leases.rows().map(|row| row.id).collect();
        for lease in leases {
            let mut after = None;
            while let Some(last) = self.pack_attached(lease, after.as_deref(), &mut chunk) {
                after = Some(last);
                if CHUNK_BYTES <= chunk.len() {
                    chunks.write(ATTACHED, &mut chunk).await?;
                }
            }
        }
        chunks.write(ATTACHED, &mut chunk).await?;
        chunk.put_i64(self.current());
        chunks.write(END, &mut chunk).await?;
        Ok(chunks.offset)
    }

    /// Appends the next keys of a lease to `chunk`, and returns the last of them.
    fn pack_attached(&self, lease: LeaseId, after: Option<&[u8]>, chunk: &mut Vec<u8>) -> Option<Bytes> {
        let mut keys = self.lease_keys(lease, after, LEASE_KEYS);
        for key in &keys {
            chunk.put_i64(lease.0);
            chunk.put_u32(u32::try_from(key.len()).expect("a key is shorter than a request"));
            chunk.put_slice(key);
        }
        keys.pop()
    }
}

/// Identifies a history without a full scan: a checksum of the members and of the rows at `revision`.
fn fingerprint<B: Backend>(backend: &B, revision: i64) -> Result<u32, Fault> {
    let first = RevisionKey::put(Revision::new(revision, 0));
    let last = RevisionKey::put(Revision::end_of(revision));
    let (start, end) = (Bound::Included(first.as_slice()), Bound::Included(last.as_slice()));
    let mut crc = Crc32c::of(&[]);
    for slice in [ScanRange::all(Bucket::Members), ScanRange { bucket: Bucket::Key, start, end }] {
        let mut rows = 0;
        backend.scan(slice, &mut |key, value| {
            crc.add(key);
            crc.add(value);
            rows += 1;
            if rows < FINGERPRINT_ROWS { Visit::Continue } else { Visit::Stop }
        })?;
    }
    Ok(crc.crc())
}

/// The directory outlives a defragmentation, unlike the store's file.
async fn store_identity(disk: &impl Disk, index_path: &Path) -> u64 {
    disk.stat(&index_path.with_file_name("lmdb")).await.map_or(0, |stat| stat.identity)
}

/// Sums the checksums of the rows up to `revision`, by reading only the later ones. `None` without checksums.
fn rows_sum(store: &impl Frozen, revision: i64) -> Result<Option<u64>, Fault> {
    let Some(mut digest) = store.digests()?.map(|digests| digests[Bucket::Key.position()]) else { return Ok(None) };
    let last = RevisionKey::put(Revision::end_of(revision));
    let later = ScanRange { bucket: Bucket::Key, start: Bound::Excluded(last.as_slice()), end: Bound::Unbounded };
    store.scan(later, &mut |key, value| {
        digest.remove(checksum(Bucket::Key, key, value));
        Visit::Continue
    })?;
    Ok(Some(digest.sum))
}

fn invalid_file() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the file is truncated, corrupt, or from another version")
}

/// A file of chunks, read or written sequentially.
struct ChunkFile<F> {
    file: F,
    path: PathBuf,
    offset: u64,
    crc: u32,
}

impl<F: File> ChunkFile<F> {
    async fn open(disk: &impl Disk<File = F>, path: &Path, access: Access) -> io::Result<Self> {
        Ok(Self { file: disk.open(path, access).await?, path: path.to_owned(), offset: 0, crc: 0 })
    }

    fn add_to_crc(&mut self, kind: u8, chunk: &[u8]) -> u32 {
        self.crc = crc32c::crc32c_append(crc32c::crc32c_append(self.crc, &[kind]), chunk);
        self.crc
    }

    /// Leaves `chunk` empty. The error of a failed sync wraps a [`Fault`], because it must stop the member.
    async fn write(&mut self, kind: u8, chunk: &mut Vec<u8>) -> io::Result<()> {
        let mut framed = Vec::with_capacity(FRAME_BYTES + chunk.len());
        framed.put_u8(kind);
        framed.put_u64(chunk.len() as u64);
        framed.put_u32(self.add_to_crc(kind, chunk));
        framed.append(chunk);
        self.file.write_all_at(&framed, self.offset).await?;
        self.offset += framed.len() as u64;
        if kind == END || self.offset % SYNC_BYTES < framed.len() as u64 {
            self.file.sync_data().await.map_err(Fault::disk("sync", &self.path)).map_err(io::Error::other)?;
        }
        coop::yield_cpu();
        Ok(())
    }

    async fn read(&mut self, file_bytes: u64) -> io::Result<(u8, Bytes)> {
        let mut frame = self.read_exactly(FRAME_BYTES as u64, file_bytes).await?;
        let (kind, len, crc) = (frame.get_u8(), frame.get_u64(), frame.get_u32());
        let chunk = self.read_exactly(len, file_bytes).await?;
        if self.add_to_crc(kind, &chunk) == crc { Ok((kind, chunk)) } else { Err(invalid_file()) }
    }

    async fn read_exactly(&mut self, len: u64, file_bytes: u64) -> io::Result<Bytes> {
        let len = usize::try_from(len).ok().filter(|_| len <= file_bytes - self.offset).ok_or_else(invalid_file)?;
        let mut bytes = vec![0; len];
        let mut filled = 0;
        while filled < len {
            match self.file.read_at(&mut bytes[filled..], self.offset + filled as u64).await? {
                0 => return Err(invalid_file()),
                count => filled += count,
            }
        }
        self.offset += len as u64;
        Ok(bytes.into())
    }
}
