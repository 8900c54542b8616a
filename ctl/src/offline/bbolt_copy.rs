//! Copies a source's rows into a new bbolt file, optionally with edits, in one pass and in bounded memory.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use detcd_io::bbolt::write::{METAS_BYTES, Writer};
use detcd_io::fault::Fault;
use detcd_io::store::buckets::Bucket;

use super::direct_writer::DirectWriter;
use super::inherit_owner;
use super::source::Source;
use crate::new_file::NewFile;
use crate::output::progress::Progress;

/// Bytes to buffer before passing them to the file writer. This is small enough to stay in the CPU cache.
const WRITE_BYTES: usize = 128 << 10;

/// Changes to one bucket, by key: `Some` inserts or replaces a row, `None` drops it.
pub(super) type Edits = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

pub(super) struct BboltCopy<'a> {
    source: &'a Source,
    writer: Writer,
    file: NewFile,
    pages: DirectWriter,
    path: &'a Path,
    progress: Progress,
}

/// Replaces an etcd database with a compacted copy.
pub(super) fn replace(source: &Source, meta: &Edits) -> Result<(), Fault> {
    let path = &source.path;
    let mut copy = BboltCopy::create(source, &source.path)?;
    fs::metadata(path)
        .and_then(|old| inherit_owner(copy.file.file(), &old))
        .map_err(Fault::disk("keep the owner of", path))?;
    for bucket_name in source.bucket_names()? {
        copy.copy_bucket(&bucket_name, if bucket_name == Bucket::Meta.name() { meta.clone() } else { Edits::new() })?;
    }
    copy.finish()
}

impl<'a> BboltCopy<'a> {
    pub(super) fn create(source: &'a Source, path: &'a Path) -> Result<Self, Fault> {
        let file = NewFile::create(path).map_err(Fault::disk("create", path))?;
        let pages = DirectWriter::start(file.file(), METAS_BYTES).map_err(Fault::disk("write", path))?;
        Ok(Self { source, writer: Writer::new(), file, pages, path, progress: Progress::new("copying") })
    }

    /// Starts the next bucket, initially empty.
    pub(super) fn begin_bucket(&mut self, bucket_name: &[u8]) {
        self.writer.bucket(bucket_name);
    }

    /// Copies the next bucket, applying `edits`.
    pub(super) fn copy_bucket(&mut self, copy_bucket: &[u8], mut edits: Edits) -> Result<(), Fault> {
        self.begin_bucket(copy_bucket);
        self.source.scan(copy_bucket, &mut |key, value| {
            let later = edits.split_off(key);
            self.write_rows(std::mem::replace(&mut edits, later))?;
            if edits.contains_key(key) { Ok(()) } else { self.write_row(key, value) }
        })?;
        self.write_rows(edits)
    }

    pub(super) fn write_rows(&mut self, edits: Edits) -> Result<(), Fault> {
        edits.into_iter().try_for_each(|(key, value)| value.map_or(Ok(()), |value| self.write_row(&key, &value)))
    }

    pub(super) fn write_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        if !self.writer.accepts(key) {
            return Err(self.source.corrupt("rows are out of order"));
        }
        self.writer.row(key, value);
        if self.writer.pending_bytes() < WRITE_BYTES { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> Result<(), Fault> {
        let (offset, pages) = self.writer.take();
        self.progress.bytes(offset, self.source.size()?);
        self.pages.append(&pages).map_err(Fault::disk("write", self.path))
    }

    /// Syncs the file and renames it into place.
    pub(super) fn finish(self) -> Result<(), Fault> {
        let path = self.path;
        self.into_staged()?.commit().map_err(Fault::disk("sync", path))
    }

    /// Completes the file under its temporary name.
    pub(super) fn into_staged(mut self) -> Result<NewFile, Fault> {
        let finished = self.writer.finish();
        self.flush()?;
        let result = self.pages.finish().and_then(|()| self.file.file().write_all_at(&finished.metas, 0));
        result.map_err(Fault::disk("write", self.path))?;
        Ok(self.file)
    }
}
