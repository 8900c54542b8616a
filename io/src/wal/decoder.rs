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
use super::record::{FRAME_HEADER_BYTES, FrameHeader, Kind, Record, SECTOR_BYTES, declared_len, first_kind, is_torn};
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
    read_offset: u64,
    buffer: BytesMut,
}

impl<F: File> Source<F> {
    /// Starts reading at the beginning of `file`.
    pub(crate) async fn new(file: Arc<F>, path: PathBuf) -> Result<Self, Fault> {
        let size_bytes = file.size().await.map_err(Fault::disk("read the length of", &path))?;
        Ok(Self { file, path, size_bytes, read_offset: 0, buffer: BytesMut::new() })
    }

    /// The type of the segment's first record other than a checksum. No record may have been consumed yet.
    pub(crate) async fn first_kind(&mut self) -> Result<Option<Kind>, Fault> {
        let buffered = self.fill(self.size_bytes.min(SECTOR_BYTES) as usize).await?;
        Ok(first_kind(&self.buffer[..buffered]))
    }

    /// Whether the segment has records, but no header. No record may have been consumed yet.
    pub(crate) async fn is_headerless(&mut self) -> Result<bool, Fault> {
        Ok(matches!(self.first_kind().await?, Some(Kind::Entry | Kind::State | Kind::Snapshot)))
    }

    /// Reads until `count` bytes are buffered or the file ends, and returns how many of them are available. Memory use
    /// grows with the actual file content, not with what a length field claims.
    async fn fill(&mut self, count: usize) -> Result<usize, Fault> {
        while self.buffer.len() < count {
            let buffered = self.buffer.len();
            let chunk_bytes = self.size_bytes.saturating_sub(self.read_offset).min(CHUNK_BYTES as u64) as usize;
            self.buffer.resize(buffered + chunk_bytes.max(FRAME_HEADER_BYTES as usize), 0);
            let result = self.file.read_at(&mut self.buffer[buffered..], self.read_offset).await;
            let bytes_read = result.map_err(Fault::disk("read", &self.path))?;
            self.buffer.truncate(buffered + bytes_read);
            if bytes_read == 0 {
                break;
            }
            self.read_offset += bytes_read as u64;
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
        Self { sources: VecDeque::from([Source { read_offset: offset, ..source }]), crc, offset, record_offset: offset }
    }

    /// End of the last valid frame in the current segment, or in the last segment once all are read.
    pub(crate) const fn offset(&self) -> u64 {
        self.offset
    }

    /// Starts at `offset` of the first segment, with this running checksum. Nothing may have been read yet.
    pub(crate) fn starting_at(mut self, offset: u64, crc: u32) -> Self {
        self.source_mut().read_offset = offset;
        Self { crc, offset, record_offset: offset, ..self }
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
            let Some(header) = self.read_frame_header().await? else {
                if self.sources.len() == 1 {
                    return Ok(None);
                }
                self.sources.pop_front();
                self.offset = 0;
                continue;
            };
            let record = self.read_record(header).await?;
            if record.kind == Kind::Crc {
                // A decoder that starts in the middle of the WAL has no checksum yet, so it accepts this one.
                if self.crc != 0 && self.crc != record.crc {
                    return Err(self
                        .error_at_next_frame(DecodeErrorKind::Crc { expected: record.crc, computed: self.crc })
                        .into());
                }
                self.crc = record.crc;
            }
            self.record_offset = self.offset;
            self.offset += FRAME_HEADER_BYTES + header.body_bytes();
            if record.kind != Kind::Crc {
                return Ok(Some(record));
            }
        }
    }

    /// Builds an error located at the most recently returned record.
    pub(crate) fn error_at_last_record(&self, kind: DecodeErrorKind) -> WalError {
        DecodeError { kind, file: self.path().to_owned(), offset: self.record_offset }.into()
    }

    /// Reads the next frame header. Returns `None` at the end of the current segment's records.
    async fn read_frame_header(&mut self) -> Result<Option<FrameHeader>, WalError> {
        let source = self.source_mut();
        let buffered = source.fill(FRAME_HEADER_BYTES as usize).await?;
        let size_bytes = source.size_bytes;
        let Ok(bytes) = <[u8; FRAME_HEADER_BYTES as usize]>::try_from(&source.buffer[..buffered]) else {
            return if buffered == 0 {
                Ok(None)
            } else {
                Err(self.error_at_next_frame(DecodeErrorKind::UnexpectedEof).into())
            };
        };
        let Some(header) = FrameHeader::parse(bytes) else {
            // One flipped bit zeroes a length that is a power of two. A torn write would have lost the whole sector.
            let rest_of_sector = SECTOR_BYTES - self.offset % SECTOR_BYTES;
            self.source_mut().fill(rest_of_sector as usize).await?;
            let record = &self.source().buffer[FRAME_HEADER_BYTES as usize..];
            if let Some(declared) = declared_len(record, self.offset + FRAME_HEADER_BYTES) {
                let cause = format!("a frame of 0 bytes holds a record of {declared} bytes");
                return Err(self.error_at_next_frame(DecodeErrorKind::Malformed(cause)).into());
            }
            return Ok(None);
        };
        let mut is_canonical = header.is_canonical(bytes);
        if mutated!(HeadsUnchecked) {
            is_canonical = true;
        }
        if !is_canonical {
            let cause = format!("a record of {} bytes has padding of {}", header.record_bytes, header.pad_bytes);
            return Err(self.error_at_next_frame(DecodeErrorKind::Malformed(cause)).into());
        }
        let record_bytes = header.record_bytes;
        if record_bytes > RECORD_BYTES_MAX {
            return Err(self.error_at_next_frame(DecodeErrorKind::Oversize { record_bytes }).into());
        }
        // As in etcd, the header size is not subtracted. The short read of the record catches the remaining cases.
        let limit_bytes = size_bytes.saturating_sub(self.offset).saturating_sub(header.pad_bytes);
        if record_bytes > limit_bytes {
            self.source_mut().fill(SECTOR_BYTES as usize).await?;
            let record = &self.source().buffer[FRAME_HEADER_BYTES as usize..];
            return Err(self
                .torn_write_error(header, record, DecodeErrorKind::TooLong { record_bytes, limit_bytes })
                .into());
        }
        Ok(Some(header))
    }

    /// Reads and verifies the record that follows a frame header.
    async fn read_record(&mut self, header: FrameHeader) -> Result<Record, WalError> {
        let frame_bytes = (FRAME_HEADER_BYTES + header.body_bytes()) as usize;
        let source = self.source_mut();
        if source.fill(frame_bytes).await? < frame_bytes {
            let record = &self.source().buffer[FRAME_HEADER_BYTES as usize..];
            return Err(self.torn_write_error(header, record, DecodeErrorKind::UnexpectedEof).into());
        }
        let body = source.buffer.split_to(frame_bytes).freeze().slice(FRAME_HEADER_BYTES as usize..);
        let record = match Record::parse(body.slice(..header.record_bytes as usize)) {
            Ok(record) => record,
            Err(error) => {
                return Err(self.invalid_record_error(header, &body, DecodeErrorKind::Malformed(error.to_string())));
            }
        };
        if record.kind != Kind::Crc {
            let computed = crc32c_append(self.crc, &record.data);
            if mutated!(TornTailAccepted) {
                self.crc = computed;
                return Ok(record);
            }
            if record.crc != computed {
                return Err(self.invalid_record_error(
                    header,
                    &body,
                    DecodeErrorKind::Crc { expected: record.crc, computed },
                ));
            }
            self.crc = computed;
        }
        Ok(record)
    }

    /// Classifies an invalid record: a torn write if it is in the last segment and looks like one, otherwise
    /// corruption.
    fn invalid_record_error(&self, header: FrameHeader, body: &Bytes, kind: DecodeErrorKind) -> WalError {
        if self.sources.len() == 1 && is_torn(body, self.offset + FRAME_HEADER_BYTES) {
            return self.torn_write_error(header, body, DecodeErrorKind::TornWrite).into();
        }
        self.error_at_next_frame(kind).into()
    }

    /// Builds the error for an apparent torn write. If the record's own length disagrees with the frame header that was
    /// written with it, one of the two is corrupt, and the error is not repairable.
    fn torn_write_error(&self, header: FrameHeader, record: &[u8], kind: DecodeErrorKind) -> DecodeError {
        if mutated!(HeadsUnchecked) {
            return self.error_at_next_frame(kind);
        }
        match declared_len(record, self.offset + FRAME_HEADER_BYTES) {
            Some(declared) if declared != header.record_bytes => {
                let cause = format!("a frame of {} bytes holds a record of {declared} bytes", header.record_bytes);
                self.error_at_next_frame(DecodeErrorKind::Malformed(cause))
            }
            _ => self.error_at_next_frame(kind),
        }
    }

    /// Builds an error located at the frame after the last valid one.
    fn error_at_next_frame(&self, kind: DecodeErrorKind) -> DecodeError {
        // Readers end without an error at a torn write, so they would miss the later segments.
        let kind = if kind.is_repairable() && self.sources.len() > 1 { DecodeErrorKind::Truncated } else { kind };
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
    struct HugeFrameFile;

    const CLAIMED_BYTES: u64 = 1 << 39;

    impl File for HugeFrameFile {
        async fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
            assert_eq!(offset, 0, "only the frame header should be read");
            buffer.fill(0);
            buffer[..8].copy_from_slice(&CLAIMED_BYTES.to_le_bytes());
            Ok(buffer.len())
        }

        async fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
            unreachable!("the decoder never writes")
        }

        async fn sync_data(&self) -> io::Result<()> {
            unreachable!("the decoder never writes")
        }

        async fn sync_all(&self) -> io::Result<()> {
            unreachable!("the decoder never writes")
        }

        async fn size(&self) -> io::Result<u64> {
            Ok(1 << 40)
        }

        async fn set_size(&self, _: u64) -> io::Result<()> {
            unreachable!("the decoder never writes")
        }

        async fn allocate(&self, _: u64) -> io::Result<()> {
            unreachable!("the decoder never writes")
        }

        async fn lock(&self) -> io::Result<Lock> {
            unreachable!("the decoder never locks")
        }
    }

    #[test]
    fn oversized_frame_is_rejected_without_allocating() {
        let source = ready(Source::new(Arc::new(HugeFrameFile), PathBuf::from("f"))).unwrap();
        let error = ready(Decoder::new(VecDeque::from([source])).next()).unwrap_err();
        assert!(!error.is_repairable());
        let WalError::Corrupt(DecodeError { kind, offset: 0, .. }) = error else { panic!("{error}") };
        assert_eq!(kind, DecodeErrorKind::Oversize { record_bytes: CLAIMED_BYTES });
    }
}
