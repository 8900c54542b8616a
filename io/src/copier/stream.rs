//! A snapshot that is encoded while a peer reads it, and ahead of the peer into a file if the peer is slow.
//!
//! Invariant: the reader gets each encoded byte once and in order, or an error. The file is a queue, and the reader
//! takes bytes from the encoder only while that queue is empty.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::{Format, create_unlinked, read};
use crate::clock::Instant;
use crate::disk::{Disk, File};
use crate::fault::Fault;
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
    file: Option<F>,
    /// The unread part of the file.
    queued: std::ops::Range<u64>,
}

impl<R: Frozen, F: File> Stream<R, F> {
    pub(super) const fn new(encoder: Encoder<R>, spill_at: Instant) -> Self {
        Self { encoder, encoded_bytes: 0, spill_at, file: None, queued: 0..0 }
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
                tracing::info!("a peer reads the snapshot slowly; buffering the rest on disk");
                absent.insert(create_unlinked(disk, path.clone()).await?.0)
            }
        };
        file.write_all_at(&data, self.queued.end).await.map_err(Fault::disk("write", &path))?;
        file.sync_data().await.map_err(Fault::disk("sync", &path))?;
        self.queued.end += data.len() as u64;
        Ok(())
    }
}
