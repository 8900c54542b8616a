//! Decodes the records of a sequence of WAL segments in bounded memory.
//!
//! Invariant: `offset` is the end of the last valid frame in the current segment. An error therefore names the start of
//! the invalid frame, and repair truncates exactly there. Records are slices of the read buffer, not copies.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use crc32c::crc32c_append;

use super::error::{DecodeError, DecodeErrorKind, WalError};
use super::record::{FRAME_HEAD_BYTES, FrameHead, Kind, Record, SECTOR_BYTES, is_torn, told_bytes};
use crate::disk::File;
use crate::fault::Fault;
use crate::mutants::mutated;

/// Size of one read.
const CHUNK_BYTES: usize = 256 * 1024;

/// Maximum record size, regardless of `--max-request-bytes`. A longer record is treated as corruption.
pub(crate) const RECORD_BYTES_MAX: u64 = 512 * 1024 * 1024;

/// A buffered reader over one segment.
pub(crate) struct Source<F> {
    file: Arc<F>,
    path: PathBuf,
    size_bytes: u64,
    /// File offset of the first byte that has not been read into the buffer.
    next: u64,
    buffer: BytesMut,
}

impl<F: File> Source<F> {
    /// Starts reading at the beginning of `file`.
    pub(crate) async fn new(file: Arc<F>, path: PathBuf) -> Result<Self, Fault> {
        let size_bytes = file.size().await.map_err(Fault::disk("read the length of", &path))?;
        Ok(Self { file, path, size_bytes, next: 0, buffer: BytesMut::new() })
    }

    /// Reads until `count` bytes are buffered or the file ends, and returns how many of them are available. Memory use
    /// grows with the actual file content, not with what a length field claims.
    async fn fill(&mut self, count: usize) -> Result<usize, Fault> {
        while self.buffer.len() < count {
            let held = self.buffer.len();
            let rest = self.size_bytes.saturating_sub(self.next).min(CHUNK_BYTES as u64) as usize;
            self.buffer.resize(held + rest.max(FRAME_HEAD_BYTES as usize), 0);
            let read = self.file.read_at(&mut self.buffer[held..], self.next).await;
            let read = read.map_err(Fault::disk("read", &self.path))?;
            self.buffer.truncate(held + read);
            if read == 0 {
                break;
            }
            self.next += read as u64;
        }
        Ok(self.buffer.len().min(count))
    }
}

pub(crate) struct Decoder<F> {
    sources: VecDeque<Source<F>>,
    crc: u32,
    /// End of the last valid frame in the current segment.
    offset: u64,
    /// Start of the most recently returned record.
    record_offset: u64,
}

impl<F: File> Decoder<F> {
    /// Reads `sources` in order. There must be at least one.
    pub(crate) fn new(sources: VecDeque<Source<F>>) -> Self {
        assert!(!sources.is_empty());
        Self { sources, crc: 0, offset: 0, record_offset: 0 }
    }

    /// Resumes one segment at a record boundary, where the running checksum was `crc`.
    pub(crate) fn resume(source: Source<F>, offset: u64, crc: u32) -> Self {
        Self { sources: VecDeque::from([Source { next: offset, ..source }]), crc, offset, record_offset: offset }
    }

    /// End of the last valid frame in the current segment, or in the last segment once all are read.
    pub(crate) const fn offset(&self) -> u64 {
        self.offset
    }

    /// The running checksum.
    pub(crate) const fn crc(&self) -> u32 {
        self.crc
    }

    /// Path of the current segment.
    pub(crate) fn path(&self) -> &Path {
        &self.source().path
    }

    /// Returns the next record, or `None` at the end of the last segment. CRC records are verified and skipped.
    pub(crate) async fn next(&mut self) -> Result<Option<Record>, WalError> {
        loop {
            let Some(head) = self.frame_head().await? else {
                if self.sources.len() == 1 {
                    return Ok(None);
                }
                self.sources.pop_front();
                self.offset = 0;
                continue;
            };
            let record = self.record(head).await?;
            if record.kind == Kind::Crc {
                // A decoder that starts in the middle of the WAL has no checksum yet, so it accepts this one.
                if self.crc != 0 && self.crc != record.crc {
                    return Err(self.damaged(DecodeErrorKind::Crc { expected: record.crc, computed: self.crc }).into());
                }
                self.crc = record.crc;
            }
            self.record_offset = self.offset;
            self.offset += FRAME_HEAD_BYTES + head.body_bytes();
            if record.kind != Kind::Crc {
                return Ok(Some(record));
            }
        }
    }

    /// Builds an error located at the most recently returned record.
    pub(crate) fn wrong(&self, kind: DecodeErrorKind) -> WalError {
        DecodeError { kind, file: self.path().to_owned(), offset: self.record_offset }.into()
    }

    /// Reads the next frame header. Returns `None` at the end of the current segment's records.
    async fn frame_head(&mut self) -> Result<Option<FrameHead>, WalError> {
        let source = self.source_mut();
        let held = source.fill(FRAME_HEAD_BYTES as usize).await?;
        let size_bytes = source.size_bytes;
        let Ok(bytes) = <[u8; FRAME_HEAD_BYTES as usize]>::try_from(&source.buffer[..held]) else {
            return if held == 0 { Ok(None) } else { Err(self.damaged(DecodeErrorKind::UnexpectedEof).into()) };
        };
        let Some(head) = FrameHead::parse(bytes) else {
            return Ok(None);
        };
        if !head.is_written_as(bytes) && !mutated!(HeadsUnchecked) {
            let cause = format!("a record of {} bytes has padding of {}", head.record_bytes, head.pad_bytes);
            return Err(self.damaged(DecodeErrorKind::Malformed(cause)).into());
        }
        let record_bytes = head.record_bytes;
        if record_bytes > RECORD_BYTES_MAX {
            return Err(self.damaged(DecodeErrorKind::Oversize { record_bytes }).into());
        }
        // As in etcd, the header size is not subtracted. The short read of the record catches the remaining cases.
        let limit_bytes = size_bytes.saturating_sub(self.offset).saturating_sub(head.pad_bytes);
        if record_bytes > limit_bytes {
            self.source_mut().fill(SECTOR_BYTES as usize).await?;
            let record = &self.source().buffer[FRAME_HEAD_BYTES as usize..];
            return Err(self.cut_off(head, record, DecodeErrorKind::TooLong { record_bytes, limit_bytes }).into());
        }
        Ok(Some(head))
    }

    /// Reads and verifies the record that follows a frame header.
    async fn record(&mut self, head: FrameHead) -> Result<Record, WalError> {
        let frame_bytes = (FRAME_HEAD_BYTES + head.body_bytes()) as usize;
        let source = self.source_mut();
        if source.fill(frame_bytes).await? < frame_bytes {
            let record = &self.source().buffer[FRAME_HEAD_BYTES as usize..];
            return Err(self.cut_off(head, record, DecodeErrorKind::UnexpectedEof).into());
        }
        let body = source.buffer.split_to(frame_bytes).freeze().slice(FRAME_HEAD_BYTES as usize..);
        let record = match Record::parse(body.slice(..head.record_bytes as usize)) {
            Ok(record) => record,
            Err(error) => return Err(self.bad_record(head, &body, DecodeErrorKind::Malformed(error.to_string()))),
        };
        if record.kind != Kind::Crc {
            let computed = crc32c_append(self.crc, &record.data);
            if record.crc != computed && !mutated!(TornTailAccepted) {
                return Err(self.bad_record(head, &body, DecodeErrorKind::Crc { expected: record.crc, computed }));
            }
            self.crc = computed;
        }
        Ok(record)
    }

    /// Classifies an invalid record: a torn write if it is in the last segment and looks like one, otherwise
    /// corruption.
    fn bad_record(&self, head: FrameHead, body: &Bytes, kind: DecodeErrorKind) -> WalError {
        if self.sources.len() == 1 && is_torn(body, self.offset + FRAME_HEAD_BYTES) {
            return self.cut_off(head, body, DecodeErrorKind::TornWrite).into();
        }
        self.damaged(kind).into()
    }

    /// Builds the error for an apparent torn write. If the record's own length disagrees with the frame header that was
    /// written with it, one of the two is corrupt, and the error is not repairable.
    fn cut_off(&self, head: FrameHead, record: &[u8], kind: DecodeErrorKind) -> DecodeError {
        match told_bytes(record, self.offset + FRAME_HEAD_BYTES) {
            Some(told) if told != head.record_bytes && !mutated!(HeadsUnchecked) => {
                let cause = format!("a frame of {} bytes holds a record of {told}", head.record_bytes);
                self.damaged(DecodeErrorKind::Malformed(cause))
            }
            _ => self.damaged(kind),
        }
    }

    /// Builds an error located at the frame after the last valid one.
    fn damaged(&self, kind: DecodeErrorKind) -> DecodeError {
        DecodeError { kind, file: self.path().to_owned(), offset: self.offset }
    }

    fn source(&self) -> &Source<F> {
        self.sources.front().expect("the last source is never dropped")
    }

    fn source_mut(&mut self) -> &mut Source<F> {
        self.sources.front_mut().expect("the last source is never dropped")
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::super::fuzz::ready;
    use super::*;
    use crate::disk::Lock;

    /// A 1 TiB file whose first frame claims half of it.
    struct Claim;

    const CLAIMED_BYTES: u64 = 1 << 39;

    impl File for Claim {
        async fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
            assert_eq!(offset, 0, "nothing is read on such a claim but the head");
            buffer.fill(0);
            buffer[..8].copy_from_slice(&CLAIMED_BYTES.to_le_bytes());
            Ok(buffer.len())
        }

        async fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
            unreachable!("a reader writes nothing")
        }

        async fn sync_data(&self) -> io::Result<()> {
            unreachable!("a reader writes nothing")
        }

        async fn sync_all(&self) -> io::Result<()> {
            unreachable!("a reader writes nothing")
        }

        async fn size(&self) -> io::Result<u64> {
            Ok(1 << 40)
        }

        async fn set_size(&self, _: u64) -> io::Result<()> {
            unreachable!("a reader writes nothing")
        }

        async fn allocate(&self, _: u64) -> io::Result<()> {
            unreachable!("a reader writes nothing")
        }

        async fn lock(&self) -> io::Result<Lock> {
            unreachable!("a reader locks nothing")
        }
    }

    #[test]
    fn no_memory_is_taken_for_a_length_that_no_record_has() {
        let source = ready(Source::new(Arc::new(Claim), PathBuf::from("f"))).unwrap();
        let error = ready(Decoder::new(VecDeque::from([source])).next()).unwrap_err();
        assert!(!error.is_repairable());
        let WalError::Damaged(DecodeError { kind, offset: 0, .. }) = error else { panic!("{error}") };
        assert_eq!(kind, DecodeErrorKind::Oversize { record_bytes: CLAIMED_BYTES });
    }
}
