//! Holds the parts of a segment between capture and upload, so that no read transaction waits for the network.
//!
//! The first parts stay in memory, and the rest go to an unlinked file.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::PathBuf;

use detcd_io::Fault;
use detcd_io::disk::shrink::shrink;
use detcd_io::disk::{Access, Disk, File as _};
use detcd_io::store::backend::Reserve;

use crate::error::BackupError;

const PARTS_IN_MEMORY: usize = 4;
/// The file is given up when less than this multiple of the store's reserve is left for the WAL and the store.
const FREE_RESERVES_MIN: u64 = 4;
/// Bounds how long a WAL fsync waits behind one of this file.
const SYNC_BYTES: usize = 256 << 10;

pub(crate) struct Spool<D: Disk> {
    disk: D,
    path: PathBuf,
    free_bytes_min: u64,
    in_memory: VecDeque<Vec<u8>>,
    file: Option<D::File>,
    /// The offset and length of each part in the file.
    on_disk: VecDeque<(u64, usize)>,
}

impl<D: Disk> Spool<D> {
    pub(crate) const fn new(disk: D, path: PathBuf, reserve: Reserve) -> Self {
        let free_bytes_min = FREE_RESERVES_MIN * reserve.bytes;
        Self { disk, path, free_bytes_min, in_memory: VecDeque::new(), file: None, on_disk: VecDeque::new() }
    }

    pub(crate) fn parts(&self) -> u32 {
        (self.in_memory.len() + self.on_disk.len()) as u32
    }

    /// Must not follow a [`Self::pop`].
    pub(crate) async fn push(&mut self, part: Vec<u8>) -> Result<(), BackupError> {
        if self.in_memory.len() < PARTS_IN_MEMORY {
            self.in_memory.push_back(part);
            return Ok(());
        }
        self.check_space().await?;
        let (disk, path) = (&self.disk, &self.path);
        let file = match &mut self.file {
            Some(file) => file,
            none => {
                let file = disk.open(path, Access::WriteOrCreate).await.map_err(Fault::disk("create", path))?;
                disk.remove_file(path).await.map_err(Fault::disk("remove", path))?;
                none.insert(file)
            }
        };
        let start = self.on_disk.back().map_or(0, |(offset, length)| offset + *length as u64);
        for (offset, chunk) in (start..).step_by(SYNC_BYTES).zip(part.chunks(SYNC_BYTES)) {
            file.write_all_at(chunk, offset).await.map_err(Fault::disk("write", path))?;
            file.sync_data().await.map_err(Fault::disk("sync", path))?;
        }
        self.on_disk.push_back((start, part.len()));
        Ok(())
    }

    /// Takes the oldest part. After the last one, releases the disk space.
    pub(crate) async fn pop(&mut self) -> Result<Option<Vec<u8>>, BackupError> {
        if let Some(part) = self.in_memory.pop_front() {
            return Ok(Some(part));
        }
        let (Some(file), Some((offset, length))) = (&self.file, self.on_disk.pop_front()) else {
            if let Some(file) = self.file.take() {
                // On failure, closing the file frees the space.
                let _ = shrink(file).await;
            }
            return Ok(None);
        };
        self.check_space().await?;
        let mut part = vec![0; length];
        let mut filled = 0;
        while filled < length {
            let read = file.read_at(&mut part[filled..], offset + filled as u64).await;
            let read = read.and_then(|bytes| if bytes == 0 { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(bytes) });
            filled += read.map_err(Fault::disk("read", &self.path))?;
        }
        Ok(Some(part))
    }

    async fn check_space(&self) -> Result<(), BackupError> {
        let available = self.disk.available_bytes(&self.path.with_file_name("")).await;
        if available.is_some_and(|bytes| bytes < self.free_bytes_min) { Err(BackupError::NoSpace) } else { Ok(()) }
    }
}
