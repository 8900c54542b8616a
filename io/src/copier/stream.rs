//! A snapshot that is encoded while it is read, and ahead of a slow reader into a file.
//!
//! Invariant: the reader gets each encoded byte once and in order, or an error. The file is a queue, and the reader
//! takes bytes from the encoder only while that queue is empty.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::Format;
use crate::clock::Instant;
use crate::disk::{Access, Disk, File};
use crate::fault::Fault;
use crate::pacing::Pace;
use crate::store::backend::Frozen;
use crate::store::export_stream::ExportStream;
use crate::store::online_copy::ChunkLimits;
use crate::store::row_stream::RowEncoder;

pub(super) enum Encoder<R> {
    Bbolt(Box<ExportStream<R>>),
    Rows(RowEncoder<R>),
    /// Spilling failed. The next read takes the fault.
    Failed(Option<Fault>),
}

pub(super) struct Stream<R, F> {
    encoder: Encoder<R>,
    encoded_bytes: u64,
    /// When the next chunk is spilled.
    pub(super) spill_at: Instant,
    pub(super) spill_pace: Option<Pace>,
    file: Option<F>,
    /// The unread part of the file.
    queued: std::ops::Range<u64>,
}

impl<R: Frozen, F: File> Stream<R, F> {
    pub(super) const fn new(encoder: Encoder<R>, spill_at: Instant) -> Self {
        Self { encoder, encoded_bytes: 0, spill_at, spill_pace: None, file: None, queued: 0..0 }
    }

    pub(super) const fn format(&self) -> Format {
        if matches!(self.encoder, Encoder::Rows(_)) { Format::Rows } else { Format::Bbolt }
    }

    /// Whether it still holds its read transaction.
    pub(super) fn is_reading(&self) -> bool {
        match &self.encoder {
            Encoder::Bbolt(export) => export.is_reading(),
            Encoder::Rows(rows) => rows.is_reading(),
            Encoder::Failed(_) => false,
        }
    }

    pub(super) const fn has_file(&self) -> bool {
        self.file.is_some()
    }

    pub(super) fn into_file(self) -> Option<F> {
        self.file
    }

    fn encode(&mut self, bytes: usize, chunk: ChunkLimits) -> Result<Bytes, Fault> {
        let data = match &mut self.encoder {
            Encoder::Bbolt(export) => export.read(self.encoded_bytes, bytes, chunk)?,
            Encoder::Rows(rows) => rows.read(bytes, chunk)?,
            Encoder::Failed(fault) => {
                let repeated = || Fault::Store { action: "copy", cause: "the snapshot has already failed".to_owned() };
                return Err(fault.take().unwrap_or_else(repeated));
            }
        };
        self.encoded_bytes += data.len() as u64;
        Ok(data)
    }

    /// Injected bug: continues with a later view of the store.
    #[cfg(mutants)]
    pub(super) fn replace_view(&mut self, later: R) {
        if let Encoder::Bbolt(export) = &mut self.encoder {
            export.replace_view(later);
        }
    }

    /// Returns up to `bytes` more bytes. An empty result means the end.
    pub(super) async fn read(&mut self, bytes: usize, chunk: ChunkLimits, directory: &Path) -> Result<Bytes, Fault> {
        let Some(file) = self.file.as_ref().filter(|_| !self.queued.is_empty()) else {
            return self.encode(bytes, chunk);
        };
        let data = read(file, self.queued.start, bytes).await.map_err(Fault::disk("read", directory))?;
        self.queued.start += data.len() as u64;
        Ok(data)
    }

    /// Encodes one chunk into the file, which the first call creates at `path`.
    pub(super) async fn spill<D: Disk<File = F>>(&mut self, disk: &D, path: PathBuf, chunk: ChunkLimits) {
        if let Err(fault) = self.try_spill(disk, path, chunk).await {
            (self.encoder, self.queued) = (Encoder::Failed(Some(fault)), 0..0);
        }
    }

    async fn try_spill<D: Disk<File = F>>(&mut self, disk: &D, path: PathBuf, chunk: ChunkLimits) -> Result<(), Fault> {
        let data = self.encode(usize::MAX, chunk)?;
        let file = match &mut self.file {
            Some(file) => file,
            absent => {
                tracing::info!("a snapshot is read slowly; buffering the rest on disk");
                absent.insert(create_unlinked(disk, &path).await?)
            }
        };
        file.write_all_at(&data, self.queued.end).await.map_err(Fault::disk("write", &path))?;
        file.sync_data().await.map_err(Fault::disk("sync", &path))?;
        self.queued.end += data.len() as u64;
        Ok(())
    }
}

/// Creates an unlinked file, which disappears when the process exits.
async fn create_unlinked<D: Disk>(disk: &D, path: &Path) -> Result<D::File, Fault> {
    let file = disk.open(path, Access::WriteOrCreate).await.map_err(Fault::disk("create", path))?;
    disk.remove_file(path).await.map_err(Fault::disk("remove", path))?;
    file.set_size(0).await.map_err(Fault::disk("truncate", path))?;
    Ok(file)
}

async fn read<F: File>(file: &F, offset: u64, bytes: usize) -> io::Result<Bytes> {
    let mut buffer = vec![0; bytes];
    let mut filled = 0;
    while filled < bytes {
        match file.read_at(&mut buffer[filled..], offset + filled as u64).await? {
            0 => break,
            count => filled += count,
        }
    }
    buffer.truncate(filled);
    Ok(buffer.into())
}
