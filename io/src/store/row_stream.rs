//! Streams a store as rows from one detcd member to another.
//!
//! The stream is encoded in one pass and decoded as it arrives. `docs/reference/store-format.md` specifies the format.
//!
//! The input is untrusted: each frame carries a running checksum, tables and keys must be in ascending order, and the
//! end is marked explicitly. Invariant: no input makes the decoder panic or buffer more than one frame.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::backend::{Frozen, RawRow};
use super::buckets::{Bucket, KEY_BYTES_MAX};
use super::cursor::Cursor;
use super::online_copy::ChunkLimits;
use crate::fault::Fault;

/// Size of a length or checksum field.
const U32_BYTES: usize = 4;
/// Maximum frame size: one chunk plus the largest row that a 64 MiB Raft message can carry.
pub const FRAME_BYTES_MAX: usize = 65 << 20;
/// Maximum rows per frame, far above the chunk limit. A small row takes many times its encoded size once decoded.
const FRAME_ROWS_MAX: usize = 1 << 16;

/// Encodes a frozen store as a row stream.
#[derive(Debug)]
pub struct RowEncoder<R> {
    /// `None` once the last row has been read.
    frozen: Option<R>,
    cursor: Cursor,
    crc: u32,
    /// Encoded bytes that the caller has not read yet.
    buffer: Bytes,
}

impl<R: Frozen> RowEncoder<R> {
    #[must_use]
    pub fn new(frozen: R) -> Self {
        Self { frozen: Some(frozen), cursor: Cursor::default(), crc: 0, buffer: Bytes::new() }
    }

    /// Whether the encoder still holds the frozen store.
    #[must_use]
    pub const fn is_reading(&self) -> bool {
        self.frozen.is_some()
    }

    /// Returns up to `bytes` more bytes, encoding one chunk at a time. The result is empty only at the end of the
    /// stream.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn read(&mut self, bytes: usize, limits: ChunkLimits) -> Result<Bytes, Fault> {
        if self.buffer.is_empty() && self.is_reading() {
            self.buffer = self.next_frame(limits)?.into();
        }
        Ok(self.buffer.split_to(bytes.min(self.buffer.len())))
    }

    fn next_frame(&mut self, limits: ChunkLimits) -> Result<Vec<u8>, Fault> {
        let mut frame = Vec::with_capacity(limits.bytes + limits.bytes / 4);
        frame.put_u32(0);
        while frame.len() == U32_BYTES && self.is_reading() {
            self.add_rows(&mut frame, limits)?;
        }
        let length = frame.len() - U32_BYTES;
        (&mut frame[..]).put_u32(u32::try_from(length).expect("frames are smaller than 4 GiB"));
        self.crc = crc32c::crc32c_append(self.crc, &frame);
        frame.put_u32(self.crc);
        Ok(frame)
    }

    /// Appends the next rows of the current table, if any.
    fn add_rows(&mut self, frame: &mut Vec<u8>, limits: ChunkLimits) -> Result<(), Fault> {
        let (Some(frozen), Some(bucket)) = (&self.frozen, self.cursor.table()) else {
            self.frozen = None;
            return Ok(());
        };
        let mut rows = 0;
        self.cursor.advance_frozen(frozen, |key, value| {
            if rows == 0 {
                put_field(frame, bucket.name().as_bytes());
            }
            put_field(frame, key);
            put_field(frame, value);
            rows += 1;
            limits.visit_after(rows, frame.len())
        })
    }
}

fn put_field(frame: &mut Vec<u8>, field: &[u8]) {
    frame.put_u32(u32::try_from(field.len()).expect("values are smaller than 4 GiB"));
    frame.extend_from_slice(field);
}

#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum RowStreamError {
    /// The stream ended before its end marker.
    #[error("the stream is truncated")]
    Truncated,
    /// A frame is malformed or fails its checksum.
    #[error("a frame is corrupt")]
    Corrupt,
    /// The stream contains a table that this version does not know.
    #[error("the stream contains an unknown table")]
    UnknownTable,
    /// A key is empty, too long, or not greater than the previous key.
    #[error("table {0} has an invalid or out-of-order key")]
    InvalidKey(&'static str),
}

/// A decoded frame.
#[derive(Debug, Eq, PartialEq)]
pub enum Frame {
    Rows(Vec<RawRow>),
    /// The end of the stream.
    End,
}

/// Splits a row stream into frames and validates them.
#[derive(Debug, Default)]
pub struct RowDecoder {
    bytes: BytesMut,
    crc: u32,
    /// Table name and key of the last decoded row.
    last: (&'static str, Bytes),
}

impl RowDecoder {
    /// The number of bytes buffered for the incomplete frame.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub fn feed(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next frame, or `None` if it has not fully arrived.
    ///
    /// # Errors
    /// The stream is corrupt or malformed.
    pub fn read(&mut self) -> Result<Option<Frame>, RowStreamError> {
        let Ok(length) = (&self.bytes[..]).try_get_u32().map(|length| length as usize) else { return Ok(None) };
        if FRAME_BYTES_MAX < length {
            return Err(RowStreamError::Corrupt);
        }
        if self.bytes.len() < length + 2 * U32_BYTES {
            return Ok(None);
        }
        let frame = self.bytes.split_to(U32_BYTES + length).freeze();
        self.crc = crc32c::crc32c_append(self.crc, &frame);
        if self.bytes.get_u32() != self.crc {
            return Err(RowStreamError::Corrupt);
        }
        Ok(Some(if length == 0 { Frame::End } else { Frame::Rows(self.decode_rows(frame.slice(U32_BYTES..))?) }))
    }

    fn decode_rows(&mut self, mut fields: Bytes) -> Result<Vec<RawRow>, RowStreamError> {
        let name = take_field(&mut fields)?;
        let bucket = Bucket::ALL.into_iter().find(|bucket| bucket.name().as_bytes() == name);
        let bucket = bucket.ok_or(RowStreamError::UnknownTable)?;
        let mut rows: Vec<RawRow> = Vec::new();
        while !fields.is_empty() {
            if rows.len() == FRAME_ROWS_MAX {
                return Err(RowStreamError::Corrupt);
            }
            let (key, value) = (take_field(&mut fields)?, take_field(&mut fields)?);
            let is_ascending = match rows.last() {
                Some(previous) => previous.key < key,
                None => (self.last.0, &self.last.1) < (bucket.name(), &key),
            };
            if !is_ascending || !(1..=KEY_BYTES_MAX).contains(&key.len()) {
                return Err(RowStreamError::InvalidKey(bucket.name()));
            }
            rows.push(RawRow { bucket, key, value: Some(value) });
        }
        let last = rows.last().ok_or(RowStreamError::Corrupt)?;
        self.last = (bucket.name(), Bytes::copy_from_slice(&last.key));
        Ok(rows)
    }
}

fn take_field(fields: &mut Bytes) -> Result<Bytes, RowStreamError> {
    let length = fields.try_get_u32().ok().map(|length| length as usize).filter(|length| *length <= fields.len());
    Ok(fields.split_to(length.ok_or(RowStreamError::Corrupt)?))
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::store::backend::Backend as _;
    use crate::store::memory::{MemoryBackend, Tables};

    fn tables() -> impl Strategy<Value = Tables> {
        let bytes = |sizes| vec(any::<u8>(), sizes).prop_map(Bytes::from);
        btree_map((proptest::sample::select(&Bucket::ALL[..]), bytes(1..4)), bytes(0..40), 0..30)
    }

    fn encode(tables: &Tables, rows: usize) -> Vec<u8> {
        let mut encoder = RowEncoder::new(MemoryBackend::with_tables(tables.clone()).freeze().unwrap());
        let chunks = std::iter::repeat_with(|| encoder.read(50, ChunkLimits { rows, bytes: 100 }).unwrap());
        let stream = chunks.take_while(|chunk| !chunk.is_empty()).flatten().collect();
        assert!(!encoder.is_reading());
        stream
    }

    fn decode(stream: &[u8], chunk_size: usize) -> Result<Tables, RowStreamError> {
        let (mut decoder, mut tables, mut chunks) = (RowDecoder::default(), Tables::new(), stream.chunks(chunk_size));
        loop {
            match decoder.read()? {
                Some(Frame::Rows(rows)) => {
                    tables.extend(rows.into_iter().map(|row| ((row.bucket, row.key), row.value.unwrap())));
                }
                Some(Frame::End) => return Ok(tables),
                None => decoder.feed(chunks.next().ok_or(RowStreamError::Truncated)?),
            }
        }
    }

    /// Builds a stream from the fields of each frame, with valid checksums and an end marker.
    fn stream(frames: &[&[&[u8]]]) -> Vec<u8> {
        let (mut stream, mut crc) = (Vec::new(), 0);
        for fields in frames.iter().copied().chain([&[][..]]) {
            let (mut payload, mut frame) = (Vec::new(), Vec::new());
            fields.iter().for_each(|field| put_field(&mut payload, field));
            put_field(&mut frame, &payload);
            crc = crc32c::crc32c_append(crc, &frame);
            stream.extend(frame);
            stream.put_u32(crc);
        }
        stream
    }

    proptest! {
        #[test]
        fn rows_round_trip_with_any_chunking(tables in tables(), rows in 1..5_usize, step in 1..200_usize) {
            prop_assert_eq!(decode(&encode(&tables, rows), step), Ok(tables));
        }

        #[test]
        fn truncation_and_bit_flips_are_detected(tables in tables(), offset: proptest::sample::Index, bits in 1..=255_u8) {
            let mut stream = encode(&tables, 2);
            let offset = offset.index(stream.len());
            prop_assert_eq!(decode(&stream[..offset], 64), Err(RowStreamError::Truncated));
            stream[offset] ^= bits;
            prop_assert!(decode(&stream, 64).is_err());
        }
    }

    #[test]
    fn frame_byte_and_row_limits_are_enforced() {
        let decode_header = |length: usize| decode(&u32::try_from(length).unwrap().to_be_bytes(), 4);
        assert_eq!(decode_header(FRAME_BYTES_MAX), Err(RowStreamError::Truncated));
        assert_eq!(decode_header(FRAME_BYTES_MAX + 1), Err(RowStreamError::Corrupt));
        let keys: Vec<_> = (0..=FRAME_ROWS_MAX).map(usize::to_be_bytes).collect();
        let rows = keys.iter().flat_map(|key| [&key[..], &[]]);
        let fields: Vec<&[u8]> = [&b"key"[..]].into_iter().chain(rows).collect();
        let decoded_rows = |fields: &[&[u8]]| decode(&stream(&[fields]), 1 << 20).map(|rows| rows.len());
        assert_eq!(decoded_rows(&fields[..fields.len() - 2]), Ok(FRAME_ROWS_MAX));
        assert_eq!(decoded_rows(&fields), Err(RowStreamError::Corrupt));
    }

    /// Members of different releases must be able to read each other's streams.
    #[test]
    fn wire_format_is_stable() {
        let tables = Tables::from([((Bucket::Lease, Bytes::from_static(b"k")), Bytes::from_static(b"vv"))]);
        let frame = b"\0\0\0\x14\0\0\0\x05lease\0\0\0\x01k\0\0\0\x02vv";
        let checksums = [&frame[..], &[&frame[..], &[0; 4]].concat()].map(|bytes| crc32c::crc32c(bytes).to_be_bytes());
        assert_eq!(encode(&tables, 1), [&frame[..], &checksums[0], &[0; 4], &checksums[1]].concat());
    }

    #[test]
    fn invalid_rows_are_rejected_despite_valid_checksum() {
        let invalid_key = RowStreamError::InvalidKey("key");
        let cases: [(&[&[&[u8]]], RowStreamError); 8] = [
            (&[&[b"keys", b"a", b""]], RowStreamError::UnknownTable),
            (&[&[b"key"]], RowStreamError::Corrupt),
            (&[&[b"key", b"a"]], RowStreamError::Corrupt),
            (&[&[b"key", b"", b""]], invalid_key.clone()),
            (&[&[b"key", &[1; KEY_BYTES_MAX + 1], b""]], invalid_key.clone()),
            (&[&[b"key", b"a", b"", b"a", b""]], invalid_key.clone()),
            (&[&[b"key", b"a", b""], &[b"key", b"a", b""]], invalid_key.clone()),
            (&[&[b"meta", b"a", b""], &[b"key", b"b", b""]], invalid_key),
        ];
        for (frames, error) in cases {
            assert_eq!(decode(&stream(frames), 7), Err(error), "{frames:?}");
        }
        assert_eq!(decode(&stream(&[&[b"key", b"b", b""], &[b"meta", b"a", b""]]), 7).map(|rows| rows.len()), Ok(2));
    }
}
