//! Saves the key index to a file on clean shutdown, so that the next start need not scan every row.
//!
//! The file is only a cache. It is not synced, and if anything is wrong with it, the rows are scanned instead. It is
//! valid only for the exact store state that it was written from. The format is in `docs/reference/store-format.md`.

use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::path::Path;

use bytes::{Buf as _, BufMut as _, Bytes};
use detcd_core::ids::{LeaseId, Revision};
use detcd_core::mvcc::KeyIndex;
use detcd_core::mvcc::index::IndexUnpacker;

use super::Store;
use super::backend::{Backend, ScanRange, Visit};
use super::buckets::{Bucket, RevisionKey};
use super::crc::Crc32c;
use crate::clock::Instant;
use crate::disk::{Access, Disk, File};
use crate::fault::Fault;

/// The target size of a chunk. Its last key, with all of its history, may exceed it.
const CHUNK_BYTES: usize = 256 << 10;
/// Keys of a lease that are fetched per lookup.
const LEASE_KEYS: usize = 64;
/// Rows per bucket that go into a fingerprint.
const FINGERPRINT_ROWS: usize = 100;

/// Chunk types, in file order. A new format must use different numbers.
const HEAD: u8 = 1;
const KEYS: u8 = 2;
const ATTACHED: u8 = 3;
const END: u8 = 4;
/// The chunk header: its type, its length, and the running CRC-32C of all types and payloads so far.
const FRAME_BYTES: usize = 1 + 8 + 4;

/// The result of a full row scan, loaded from the file instead.
pub struct SavedIndex {
    pub(super) index: KeyIndex,
    pub(super) attached: Vec<(LeaseId, Bytes)>,
    pub(super) revision: i64,
    /// When loading started.
    pub(super) started: Instant,
    fingerprint: Bytes,
}

impl SavedIndex {
    /// Loads the file. `None` if it is missing or invalid.
    pub async fn read<D: Disk>(disk: &D, path: &Path) -> Option<Self> {
        let load = async { Self::from_chunks(ChunkFile::new(disk.open(path, Access::Read).await?)).await };
        match load.await {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(%error, path = %path.display(), "failed to load the saved key index; scanning all rows");
                None
            }
            result => result.ok(),
        }
    }

    async fn from_chunks<F: File>(mut chunks: ChunkFile<F>) -> io::Result<Self> {
        let (started, size) = (Instant::now(), chunks.file.size().await?);
        let (HEAD, mut head) = chunks.read(size).await? else { return Err(invalid_file()) };
        let (revision, fingerprint) = (head.try_get_i64()?, head);
        let (mut keys, mut attached) = (IndexUnpacker::default(), Vec::new());
        loop {
            match chunks.read(size).await? {
                (KEYS, chunk) => keys = keys.with_chunk(&chunk).ok_or_else(invalid_file)?,
                (ATTACHED, mut chunk) => {
                    while !chunk.is_empty() {
                        let (lease, len) = (LeaseId(chunk.try_get_i64()?), chunk.try_get_u32()? as usize);
                        attached
                            .push((lease, (len <= chunk.len()).then(|| chunk.split_to(len)).ok_or_else(invalid_file)?));
                    }
                }
                (END, _) => return Ok(Self { index: keys.finish(), attached, revision, started, fingerprint }),
                _ => return Err(invalid_file()),
            }
        }
    }

    /// Whether it was saved from this store in its current state.
    pub(super) fn matches_store<B: Backend>(&self, backend: &B) -> Result<bool, Fault> {
        Ok(fingerprint(backend, self.revision)? == self.fingerprint)
    }
}

impl<B: Backend> Store<B> {
    /// Saves the key index after apply has stopped. Skipped if the store is small enough to scan quickly, or if the
    /// index is ahead of the committed rows.
    pub async fn save_index<D: Disk>(&self, disk: &D, path: &Path) {
        if !self.is_worth_saving() {
            return;
        }
        let started = Instant::now();
        let save = async {
            let file = disk.open(path, Access::WriteOrCreate).await?;
            file.set_size(0).await?;
            self.write_index(ChunkFile::new(file)).await
        };
        match save.await {
            Ok(bytes) => tracing::info!(bytes, took = ?started.elapsed(), "saved the key index"),
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "failed to save the key index; the next start scans all rows");
                // The disk may be full. If the file remains, it lacks the end chunk and is ignored.
                let _ = disk.remove_file(path).await;
            }
        }
    }

    fn is_worth_saving(&self) -> bool {
        let state = self.read();
        let revisions = state.current.abs_diff(state.compactions.compacted().max(1));
        let is_large = (self.shared.index_batch_rows as u64) < revisions.max(state.index.indexed() as u64);
        is_large && state.indexed_ahead == 0 && state.overlay.pending().0 == 0 && state.compactions.is_idle()
    }

    async fn write_index<F: File>(&self, mut chunks: ChunkFile<F>) -> io::Result<u64> {
        let revision = self.current();
        let fingerprint = fingerprint(self.backend(), revision).map_err(io::Error::other)?;
        chunks.write(HEAD, &mut [&revision.to_be_bytes()[..], &fingerprint].concat()).await?;
        let (mut chunk, mut from) = (Vec::new(), None);
        loop {
            from = self.read().index.pack(from.as_deref(), CHUNK_BYTES, &mut chunk);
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

/// Identifies a store's state without a full scan: the `meta` bucket, which has the applied index and the compaction
/// revisions, plus a checksum of the members and the newest rows.
fn fingerprint<B: Backend>(backend: &B, revision: i64) -> Result<Vec<u8>, Fault> {
    let newest = RevisionKey::put(Revision::new(revision.max(0), 0));
    let from = |bucket, start| ScanRange { bucket, start, end: Bound::Unbounded };
    let (mut bytes, mut crc) = (Vec::new(), Crc32c::of(&[]));
    backend.scan(from(Bucket::Meta, Bound::Unbounded), &mut |key, value| {
        bytes.extend([key, value].concat());
        Visit::Continue
    })?;
    for slice in [from(Bucket::Members, Bound::Unbounded), from(Bucket::Key, Bound::Included(newest.as_slice()))] {
        let mut rows = 0;
        backend.scan(slice, &mut |key, value| {
            crc.add(key);
            crc.add(value);
            rows += 1;
            if rows < FINGERPRINT_ROWS { Visit::Continue } else { Visit::Stop }
        })?;
    }
    bytes.put_u32(crc.crc());
    Ok(bytes)
}

fn invalid_file() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the file is truncated, corrupt, or from another version")
}

/// A file of chunks, read or written sequentially.
struct ChunkFile<F> {
    file: F,
    offset: u64,
    crc: u32,
}

impl<F: File> ChunkFile<F> {
    const fn new(file: F) -> Self {
        Self { file, offset: 0, crc: 0 }
    }

    fn add_to_crc(&mut self, kind: u8, chunk: &[u8]) -> u32 {
        self.crc = crc32c::crc32c_append(crc32c::crc32c_append(self.crc, &[kind]), chunk);
        self.crc
    }

    /// Leaves `chunk` empty.
    async fn write(&mut self, kind: u8, chunk: &mut Vec<u8>) -> io::Result<()> {
        let mut framed = Vec::with_capacity(FRAME_BYTES + chunk.len());
        framed.put_u8(kind);
        framed.put_u64(chunk.len() as u64);
        framed.put_u32(self.add_to_crc(kind, chunk));
        framed.append(chunk);
        self.file.write_all_at(&framed, self.offset).await?;
        self.offset += framed.len() as u64;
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
        let (mut bytes, mut filled) = (vec![0; len], 0);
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
