//! WAL appends that bypass the page cache (`O_DIRECT`).
//!
//! The WAL is synced after every write and normally read only at the next start. Caching its pages, then finding and
//! flushing them, costs the kernel more than the write itself.
//!
//! Invariant: the disk receives the same data as through the page cache: whole blocks, with the existing bytes of the
//! first block preserved and zeros after the last byte. The file is never extended. An fsync is still required.

use std::fs;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};

/// The alignment of offsets, lengths and buffers.
const BLOCK_BYTES: usize = 4096;
/// Larger appends go through the page cache, which saves a copy here.
const APPEND_BYTES_MAX: usize = 256 << 10;

/// A small append that reaches unwritten blocks is padded with zeros to this size. The first write to a block changes
/// the file's metadata, which the fsync must also write. Padding keeps such fsyncs rare.
const PREZERO_BYTES: usize = 128 << 10;
/// The largest append that is padded. Larger ones would overwrite the zeros too soon to justify writing them.
const SMALL_BYTES_MAX: usize = 8 << 10;
const _: () = assert!(BLOCK_BYTES + SMALL_BYTES_MAX <= PREZERO_BYTES && PREZERO_BYTES <= APPEND_BYTES_MAX);

/// Whether a file uses direct I/O.
#[derive(Debug, Default)]
pub(crate) enum Direct {
    /// Not tried yet, or the file has since been modified by something other than an append.
    #[default]
    Untried,
    Open(Appender),
    /// The kernel or file system rejected direct I/O.
    Unsupported,
}

/// A second descriptor of the file, opened with `O_DIRECT`, and the state of its tail.
#[derive(Debug)]
pub(crate) struct Appender {
    file: fs::File,
    size_bytes: u64,
    /// The end offset of the last append. The bytes of its partial last block are at the aligned start of `buffer`.
    end: Option<u64>,
    /// The end offset of the blocks written so far.
    written_end: u64,
    buffer: Vec<u8>,
}

impl Direct {
    /// Writes `bytes` to `file`, which must contain only zeros from `offset` on.
    pub(crate) fn append(&mut self, file: &fs::File, bytes: &[u8], offset: u64) -> io::Result<()> {
        if matches!(self, Self::Untried) {
            *self = Appender::open(file).map_or_else(|error| Self::unsupported(&error), Self::Open);
        }
        if let Self::Open(appender) = self
            && appender.can_append(bytes, offset)
        {
            match appender.append(file, bytes, offset) {
                // For example, the device needs a larger alignment. Nothing was written.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => *self = Self::unsupported(&error),
                result => return result,
            }
        }
        file.write_all_at(bytes, offset)
    }

    fn unsupported(error: &io::Error) -> Self {
        tracing::info!(%error, "direct I/O is unavailable; writing this WAL segment through the page cache");
        Self::Unsupported
    }
}

impl Appender {
    fn open(file: &fs::File) -> io::Result<Self> {
        // The file may have been renamed since it was opened.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        Self::from_file(fs::File::options().write(true).custom_flags(nix::libc::O_DIRECT).open(path)?)
    }

    fn from_file(file: fs::File) -> io::Result<Self> {
        let buffer = vec![0; APPEND_BYTES_MAX + 2 * BLOCK_BYTES];
        Ok(Self { size_bytes: file.metadata()?.len(), file, end: None, written_end: 0, buffer })
    }

    fn can_append(&self, bytes: &[u8], offset: u64) -> bool {
        let end = (offset + bytes.len() as u64).next_multiple_of(BLOCK_BYTES as u64);
        bytes.len() <= APPEND_BYTES_MAX && end <= self.size_bytes
    }

    fn append(&mut self, buffered_file: &fs::File, bytes: &[u8], offset: u64) -> io::Result<()> {
        let align_offset = self.buffer.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        let blocks = &mut self.buffer[align_offset..][..APPEND_BYTES_MAX + BLOCK_BYTES];
        let prefix_len = (offset % BLOCK_BYTES as u64) as usize;
        let start = offset - prefix_len as u64;
        if self.end.take() != Some(offset) {
            buffered_file.read_exact_at(&mut blocks[..prefix_len], start)?;
        }
        let filled = prefix_len + bytes.len();
        let mut length = filled.next_multiple_of(BLOCK_BYTES);
        let is_new = self.written_end < start + length as u64;
        if is_new && bytes.len() <= SMALL_BYTES_MAX && start + PREZERO_BYTES as u64 <= self.size_bytes {
            length = PREZERO_BYTES;
        }
        blocks[prefix_len..filled].copy_from_slice(bytes);
        blocks[filled..length].fill(0);
        self.file.write_all_at(&blocks[..length], start)?;
        if BLOCK_BYTES <= filled {
            blocks.copy_within(filled - filled % BLOCK_BYTES..filled, 0);
        }
        self.written_end = self.written_end.max(start + length as u64);
        self.end = Some(offset + bytes.len() as u64);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn lengths() -> impl Strategy<Value = Vec<usize>> {
        let edges =
            proptest::sample::select(vec![1, BLOCK_BYTES - 1, BLOCK_BYTES, APPEND_BYTES_MAX, APPEND_BYTES_MAX + 1]);
        proptest::collection::vec(prop_oneof![1..3 * BLOCK_BYTES, edges], 1..8)
    }

    /// Fills the file with 0xff past each append to observe how many blocks the append zeroes.
    #[test]
    fn only_small_appends_to_new_blocks_are_zero_padded() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(1 << 20).unwrap();
        let mut appender = Appender::from_file(file.try_clone().unwrap()).unwrap();
        let mut offset = 0;
        let mut zeroed_blocks = |length: usize| {
            let end = (offset + length).next_multiple_of(BLOCK_BYTES);
            let mut tail = vec![0xff; PREZERO_BYTES];
            file.write_all_at(&tail, end as u64).unwrap();
            appender.append(&file, &vec![1; length], offset as u64).unwrap();
            file.read_exact_at(&mut tail, end as u64).unwrap();
            offset += length;
            tail.iter().take_while(|byte| **byte == 0).count() / BLOCK_BYTES
        };
        assert_eq!([1, BLOCK_BYTES, PREZERO_BYTES, 1, BLOCK_BYTES].map(&mut zeroed_blocks), [31, 0, 0, 0, 30]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn direct_appends_match_buffered_writes(head in 0..9_000_usize, lengths in lengths(), preallocated in 0..600_000_usize) {
            let (file, mut direct, mut expected) = (tempfile::tempfile().unwrap(), Direct::default(), vec![0xff; head]);
            file.set_len(preallocated as u64).unwrap();
            file.write_all_at(&expected, 0).unwrap();
            for (length, byte) in lengths.into_iter().zip(1..) {
                direct.append(&file, &vec![byte; length], expected.len() as u64).unwrap();
                expected.extend(vec![byte; length]);
            }
            expected.resize(expected.len().max(preallocated), 0);
            let mut actual = Vec::new();
            io::Read::read_to_end(&mut &file, &mut actual).unwrap();
            prop_assert!(actual == expected);
        }
    }
}
