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

use nix::fcntl::{FcntlArg, OFlag, PosixFadviseAdvice, fcntl, posix_fadvise};

/// The size of one write.
const PIECE_BYTES: usize = 4 << 20;
/// One chunk is being written, one is being filled, and one absorbs differences in speed.
const PIECES: usize = 3;
/// The alignment of addresses, offsets and lengths that `O_DIRECT` requires on nearly all disks.
const ALIGNMENT: usize = 4096;

pub(super) struct DirectWriter {
    open: Piece,
    full: SyncSender<Piece>,
    empty: Receiver<Piece>,
    /// `None` once the thread has been joined.
    thread: Option<JoinHandle<io::Result<()>>>,
}

/// A buffer whose payload starts at an aligned address.
struct Piece {
    buffer: Vec<u8>,
    start: usize,
}

impl Piece {
    fn new() -> Self {
        let mut buffer = Vec::<u8>::with_capacity(ALIGNMENT + PIECE_BYTES);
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
        let ((full, to_write), (written, empty)) = (sync_channel(PIECES), sync_channel(PIECES));
        for _ in 1..PIECES {
            written.send(Piece::new()).expect("its receiver is here");
        }
        let file = file.try_clone()?;
        let thread = thread::Builder::new().spawn(move || write_all(&file, offset, &to_write, &written))?;
        Ok(Self { open: Piece::new(), full, empty, thread: Some(thread) })
    }

    /// Appends bytes. An error may come from an earlier append.
    pub(super) fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while let Some((last, rest)) = bytes.split_at_checked(PIECE_BYTES - self.open.bytes().len()) {
            self.open.buffer.extend_from_slice(last);
            let Ok(empty) = self.empty.recv() else { return join(self.thread.take()) };
            if self.full.send(std::mem::replace(&mut self.open, empty)).is_err() {
                return join(self.thread.take());
            }
            bytes = rest;
        }
        self.open.buffer.extend_from_slice(bytes);
        Ok(())
    }

    /// Waits until everything is written and the file's original flags are restored.
    pub(super) fn finish(self) -> io::Result<()> {
        // If the send fails, the thread has exited and the join returns its error.
        let _ = self.full.send(self.open);
        drop(self.full);
        join(self.thread)
    }
}

fn join(thread: Option<JoinHandle<io::Result<()>>>) -> io::Result<()> {
    let thread = thread.ok_or_else(|| io::Error::other("an earlier write failed"))?;
    thread.join().expect("writing does not panic")
}

fn write_all(file: &File, mut offset: u64, full: &Receiver<Piece>, empty: &SyncSender<Piece>) -> io::Result<()> {
    let usual = OFlag::from_bits_retain(fcntl(file, FcntlArg::F_GETFL)?);
    let set_flags = |flags| fcntl(file, FcntlArg::F_SETFL(flags)).map(drop);
    // Not every file system supports `O_DIRECT`.
    let mut is_direct = set_flags(usual | OFlag::O_DIRECT).is_ok();
    for mut piece in full {
        match file.write_all_at(piece.bytes(), offset) {
            // This disk requires a different alignment, so fall back to buffered I/O.
            Err(error) if is_direct && error.kind() == ErrorKind::InvalidInput => {
                set_flags(usual)?;
                is_direct = false;
                file.write_all_at(piece.bytes(), offset)?;
            }
            written => written?,
        }
        if !is_direct {
            // Makes Linux start writeback of these pages. This is only a hint, so errors are ignored.
            let _ = posix_fadvise(file, offset.cast_signed(), 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
        }
        offset += piece.bytes().len() as u64;
        piece.buffer.truncate(piece.start);
        // The caller may have dropped the writer.
        let _ = empty.send(piece);
    }
    Ok(set_flags(usual)?)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn all_bytes_arrive_whether_or_not_they_are_aligned() {
        for (offset, len) in [(8192, 0), (8192, PIECE_BYTES), (8192, 4 * PIECE_BYTES + 4096), (3, PIECE_BYTES + 5)] {
            let bytes: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
            let mut file = tempfile::tempfile().expect("a file");
            let mut writer = DirectWriter::start(&file, offset as u64).expect("a thread");
            for part in bytes.chunks(3 * PIECE_BYTES / 2 - 1) {
                writer.append(part).expect("there is room");
            }
            writer.finish().expect("there is room");
            file.write_all_at(&vec![7; offset][1..], 1).expect("any write is taken again");
            let mut read = Vec::new();
            file.read_to_end(&mut read).expect("any read, too");
            assert!(read[offset..] == bytes, "{len} bytes at {offset}");
        }
    }

    #[test]
    fn a_full_disk_is_told_at_the_end_or_while_more_comes() {
        let full = File::options().write(true).open("/dev/full").expect("Linux has it");
        let start = || DirectWriter::start(&full, 0).expect("a thread");
        let mut writer = start();
        writer.append(b"little").expect("it only waits");
        assert_eq!(writer.finish().map_err(|error| error.kind()), Err(ErrorKind::StorageFull));
        let mut writer = start();
        let appended = writer.append(&vec![0; (PIECES + 1) * PIECE_BYTES]);
        assert_eq!(appended.map_err(|error| error.kind()), Err(ErrorKind::StorageFull));
        assert!(writer.finish().is_err());
    }
}
