//! Writes a large file sequentially on a dedicated thread, bypassing the page cache.
//!
//! Such a file is not read soon, and on many machines going through the page cache is slower than the disk itself. The
//! caller fills the next chunk while the previous one is being written.
//!
//! This module provides no durability: the caller must sync the file.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use detcd_io::platform;
use nix::fcntl::{FcntlArg, OFlag, fcntl};

/// The size of one write.
const CHUNK_BYTES: usize = 4 << 20;
/// One chunk is being written, one is being filled, and one absorbs differences in speed.
const CHUNK_COUNT: usize = 3;
/// The alignment of addresses, offsets and lengths that `O_DIRECT` requires on nearly all disks.
const ALIGNMENT: usize = 4096;

pub(super) struct DirectWriter {
    current: Chunk,
    full: SyncSender<Chunk>,
    empty: Receiver<Chunk>,
    /// `None` once the thread has been joined.
    thread: Option<JoinHandle<io::Result<()>>>,
}

/// A buffer whose payload starts at an aligned address.
struct Chunk {
    buffer: Vec<u8>,
    start: usize,
}

impl Chunk {
    fn new() -> Self {
        let mut buffer = Vec::<u8>::with_capacity(ALIGNMENT + CHUNK_BYTES);
        let start = buffer.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        buffer.resize(start, 0);
        Self { buffer, start }
    }

    fn bytes(&self) -> &[u8] {
        &self.buffer[self.start..]
    }
}

impl DirectWriter {
    /// Starts writing at `offset`. The caller must not use the file until [`Self::finish`] returns.
    pub(super) fn start(file: &File, offset: u64) -> io::Result<Self> {
        let ((full, to_write), (written, empty)) = (sync_channel(CHUNK_COUNT), sync_channel(CHUNK_COUNT));
        for _ in 1..CHUNK_COUNT {
            written.send(Chunk::new()).expect("the receiver is still in scope");
        }
        let file = file.try_clone()?;
        let thread = thread::Builder::new().spawn(move || write_all(&file, offset, &to_write, &written))?;
        Ok(Self { current: Chunk::new(), full, empty, thread: Some(thread) })
    }

    /// Appends bytes. An error may come from an earlier append.
    pub(super) fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while let Some((last, rest)) = bytes.split_at_checked(CHUNK_BYTES - self.current.bytes().len()) {
            self.current.buffer.extend_from_slice(last);
            let Ok(empty) = self.empty.recv() else { return join(self.thread.take()) };
            if self.full.send(std::mem::replace(&mut self.current, empty)).is_err() {
                return join(self.thread.take());
            }
            bytes = rest;
        }
        self.current.buffer.extend_from_slice(bytes);
        Ok(())
    }

    /// Waits until everything is written and the file's original flags are restored.
    pub(super) fn finish(self) -> io::Result<()> {
        // If the send fails, the thread has exited and the join returns its error.
        let _ = self.full.send(self.current);
        drop(self.full);
        join(self.thread)
    }
}

fn join(thread: Option<JoinHandle<io::Result<()>>>) -> io::Result<()> {
    let thread = thread.ok_or_else(|| io::Error::other("an earlier write failed"))?;
    thread.join().expect("writer thread panicked")
}

fn write_all(file: &File, mut offset: u64, full: &Receiver<Chunk>, empty: &SyncSender<Chunk>) -> io::Result<()> {
    let original_flags = OFlag::from_bits_retain(fcntl(file, FcntlArg::F_GETFL)?);
    let set_flags = |flags| fcntl(file, FcntlArg::F_SETFL(flags)).map(drop);
    // Not every file system supports `O_DIRECT`.
    let mut is_direct = platform::DIRECT_IO.is_some_and(|direct| set_flags(original_flags | direct).is_ok());
    for mut chunk in full {
        match file.write_all_at(chunk.bytes(), offset) {
            // This disk requires a different alignment, so fall back to buffered I/O.
            Err(error) if is_direct && error.kind() == ErrorKind::InvalidInput => {
                set_flags(original_flags)?;
                is_direct = false;
                file.write_all_at(chunk.bytes(), offset)?;
            }
            result => result?,
        }
        if !is_direct {
            platform::start_writeback(file, offset);
        }
        offset += chunk.bytes().len() as u64;
        chunk.buffer.truncate(chunk.start);
        // The caller may have dropped the writer.
        let _ = empty.send(chunk);
    }
    Ok(set_flags(original_flags)?)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn aligned_and_unaligned_writes_reach_the_file() {
        for (offset, len) in [(8192, 0), (8192, CHUNK_BYTES), (8192, 4 * CHUNK_BYTES + 4096), (3, CHUNK_BYTES + 5)] {
            let bytes: Vec<u8> = (0..len).map(|index| (index % 251) as u8).collect();
            let mut file = tempfile::tempfile().expect("create temp file");
            let mut writer = DirectWriter::start(&file, offset as u64).expect("start writer");
            for part in bytes.chunks(3 * CHUNK_BYTES / 2 - 1) {
                writer.append(part).expect("append");
            }
            writer.finish().expect("finish");
            file.write_all_at(&vec![7; offset][1..], 1).expect("unaligned write after finish");
            let mut contents = Vec::new();
            file.read_to_end(&mut contents).expect("unaligned read after finish");
            assert!(contents[offset..] == bytes, "{len} bytes at {offset}");
        }
    }

    #[test]
    fn full_disk_is_reported_by_finish_or_a_later_append() {
        let full = File::options().write(true).open("/dev/full").expect("open /dev/full");
        let start = || DirectWriter::start(&full, 0).expect("start writer");
        let mut writer = start();
        writer.append(b"little").expect("a small append is only buffered");
        assert_eq!(writer.finish().map_err(|error| error.kind()), Err(ErrorKind::StorageFull));
        let mut writer = start();
        let result = writer.append(&vec![0; (CHUNK_COUNT + 1) * CHUNK_BYTES]);
        assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::StorageFull));
        assert!(writer.finish().is_err());
    }
}
