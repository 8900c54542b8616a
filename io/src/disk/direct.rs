//! Appends that go past the system's cache (`O_DIRECT`).
//!
//! A log is synced after every write, and read only by the next start. To keep its pages, and then to find and write them, costs the system more than the write itself.
//!
//! The invariant: the disk gets what it would get from the cache, whole blocks with the earlier bytes of the first one and zeros behind the last byte; and the file gets no longer. The sync is still needed.

use std::fs;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};

/// What places, lengths and memory are multiples of.
const BLOCK_BYTES: usize = 4096;
/// A larger append is left to the cache, which spares a copy here.
const APPEND_BYTES_MAX: usize = 256 << 10;

/// Whether a file is written so.
#[derive(Debug, Default)]
pub(super) enum Direct {
    /// Not yet, or the file was changed in another way since.
    #[default]
    Untried,
    Open(Appender),
    /// The system does not let it.
    Refused,
}

/// The file once more, and its end.
#[derive(Debug)]
pub(super) struct Appender {
    file: fs::File,
    size_bytes: u64,
    /// Where the last append ended. The bytes of its block up to there are at the beginning of the blocks in `memory`.
    end: Option<u64>,
    memory: Vec<u8>,
}

impl Direct {
    /// Writes `bytes` to `file`, which has only zeros from `offset` on.
    pub(super) fn append(&mut self, file: &fs::File, bytes: &[u8], offset: u64) -> io::Result<()> {
        if matches!(self, Self::Untried) {
            *self = Appender::open(file).map_or(Self::Refused, Self::Open);
        }
        if let Self::Open(appender) = self
            && appender.takes(bytes, offset)
        {
            match appender.append(file, bytes, offset) {
                // Its blocks are larger, for instance. Nothing was written.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => *self = Self::Refused,
                written => return written,
            }
        }
        file.write_all_at(bytes, offset)
    }
}

impl Appender {
    fn open(file: &fs::File) -> io::Result<Self> {
        // The file may have another name by now.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let file = fs::File::options().write(true).custom_flags(nix::libc::O_DIRECT).open(path)?;
        let memory = vec![0; APPEND_BYTES_MAX + 2 * BLOCK_BYTES];
        Ok(Self { size_bytes: file.metadata()?.len(), file, end: None, memory })
    }

    fn takes(&self, bytes: &[u8], offset: u64) -> bool {
        let end = (offset + bytes.len() as u64).next_multiple_of(BLOCK_BYTES as u64);
        bytes.len() <= APPEND_BYTES_MAX && end <= self.size_bytes
    }

    fn append(&mut self, cached: &fs::File, bytes: &[u8], offset: u64) -> io::Result<()> {
        let unaligned = self.memory.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        let blocks = &mut self.memory[unaligned..][..APPEND_BYTES_MAX + BLOCK_BYTES];
        let earlier = (offset % BLOCK_BYTES as u64) as usize;
        let start = offset - earlier as u64;
        if self.end.take() != Some(offset) {
            cached.read_exact_at(&mut blocks[..earlier], start)?;
        }
        let filled = earlier + bytes.len();
        let length = filled.next_multiple_of(BLOCK_BYTES);
        blocks[earlier..filled].copy_from_slice(bytes);
        blocks[filled..length].fill(0);
        self.file.write_all_at(&blocks[..length], start)?;
        if BLOCK_BYTES <= filled {
            blocks.copy_within(filled - filled % BLOCK_BYTES..filled, 0);
        }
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

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_file_is_what_plain_writes_make_of_it(head in 0..9_000_usize, lengths in lengths(), room in 0..600_000_usize) {
            let (file, mut direct, mut expected) = (tempfile::tempfile().unwrap(), Direct::default(), vec![0xff; head]);
            file.set_len(room as u64).unwrap();
            file.write_all_at(&expected, 0).unwrap();
            for (length, byte) in lengths.into_iter().zip(1..) {
                direct.append(&file, &vec![byte; length], expected.len() as u64).unwrap();
                expected.extend(vec![byte; length]);
            }
            expected.resize(expected.len().max(room), 0);
            let mut found = Vec::new();
            io::Read::read_to_end(&mut &file, &mut found).unwrap();
            prop_assert!(found == expected);
        }
    }
}
