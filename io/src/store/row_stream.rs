//! Streams a store as rows from one detcd member to another.
//!
//! The stream is encoded in one pass and decoded as it arrives. `docs/format/store.md` specifies the format.
//!
//! The input is untrusted: each frame carries a running checksum, tables and keys must be in ascending order, and the
//! end is marked explicitly. Invariant: no input makes the decoder panic or buffer more than one frame.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::backend::{Frozen, RawRow};
use super::buckets::{Bucket, KEY_BYTES_MAX};
use super::cursor::Cursor;
use super::online_copy::Chunk;
use crate::fault::Fault;

/// Size of a length or checksum field.
const NUMBER_BYTES: usize = 4;
/// Maximum frame size: one chunk plus the largest row that a 64 MiB Raft message can carry.
pub(crate) const FRAME_BYTES_MAX: usize = 65 << 20;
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
    ready: Bytes,
}

impl<R: Frozen> RowEncoder<R> {
    #[must_use]
    pub fn new(frozen: R) -> Self {
        Self { frozen: Some(frozen), cursor: Cursor::default(), crc: 0, ready: Bytes::new() }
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
    pub fn read(&mut self, bytes: usize, chunk: Chunk) -> Result<Bytes, Fault> {
        if self.ready.is_empty() && self.is_reading() {
            self.ready = self.next_frame(chunk)?.into();
        }
        Ok(self.ready.split_to(bytes.min(self.ready.len())))
    }

    fn next_frame(&mut self, chunk: Chunk) -> Result<Vec<u8>, Fault> {
        let mut frame = Vec::with_capacity(chunk.bytes + chunk.bytes / 4);
        frame.put_u32(0);
        while frame.len() == NUMBER_BYTES && self.is_reading() {
            self.add_rows(&mut frame, chunk)?;
        }
        let length = frame.len() - NUMBER_BYTES;
        (&mut frame[..]).put_u32(u32::try_from(length).expect("no value is as long as 4 GiB"));
        self.crc = crc32c::crc32c_append(self.crc, &frame);
        frame.put_u32(self.crc);
        Ok(frame)
    }

    /// Appends the next rows of the current table, if any.
    fn add_rows(&mut self, frame: &mut Vec<u8>, chunk: Chunk) -> Result<(), Fault> {
        let (Some(frozen), Some(bucket)) = (&self.frozen, self.cursor.table()) else {
            self.frozen = None;
            return Ok(());
        };
        let mut rows = 0;
        self.cursor.advance_in(frozen, |key, value| {
            if rows == 0 {
                put_field(frame, bucket.name().as_bytes());
            }
            put_field(frame, key);
            put_field(frame, value);
            rows += 1;
            chunk.visit_after(rows, frame.len())
        })
    }
}

fn put_field(frame: &mut Vec<u8>, field: &[u8]) {
    frame.put_u32(u32::try_from(field.len()).expect("no value is as long as 4 GiB"));
    frame.extend_from_slice(field);
}

#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum BadRows {
    /// The stream ended before its end marker.
    #[error("it was cut off")]
    CutOff,
    /// A frame is malformed or fails its checksum.
    #[error("a frame is damaged")]
    Damaged,
    /// The stream contains a table that this version does not know.
    #[error("it has an unknown table")]
    UnknownTable,
    /// A key is empty, too long, or not greater than the previous key.
    #[error("a key of table {0} cannot stand where it does")]
    Misplaced(&'static str),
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
    pub fn read(&mut self) -> Result<Option<Frame>, BadRows> {
        let Ok(length) = (&self.bytes[..]).try_get_u32().map(|length| length as usize) else { return Ok(None) };
        if FRAME_BYTES_MAX < length {
            return Err(BadRows::Damaged);
        }
        if self.bytes.len() < length + 2 * NUMBER_BYTES {
            return Ok(None);
        }
        let frame = self.bytes.split_to(NUMBER_BYTES + length).freeze();
        self.crc = crc32c::crc32c_append(self.crc, &frame);
        if self.bytes.get_u32() != self.crc {
            return Err(BadRows::Damaged);
        }
        Ok(Some(if length == 0 { Frame::End } else { Frame::Rows(self.rows(frame.slice(NUMBER_BYTES..))?) }))
    }

    fn rows(&mut self, mut fields: Bytes) -> Result<Vec<RawRow>, BadRows> {
        let name = take_field(&mut fields)?;
        let bucket = Bucket::ALL.into_iter().find(|bucket| bucket.name().as_bytes() == name);
        let bucket = bucket.ok_or(BadRows::UnknownTable)?;
        let mut rows: Vec<RawRow> = Vec::new();
        while !fields.is_empty() {
            if rows.len() == FRAME_ROWS_MAX {
                return Err(BadRows::Damaged);
            }
            let (key, value) = (take_field(&mut fields)?, take_field(&mut fields)?);
            let rises = match rows.last() {
                Some(before) => before.key < key,
                None => (self.last.0, &self.last.1) < (bucket.name(), &key),
            };
            if !rises || !(1..=KEY_BYTES_MAX).contains(&key.len()) {
                return Err(BadRows::Misplaced(bucket.name()));
            }
            rows.push(RawRow { bucket, key, value: Some(value) });
        }
        let last = rows.last().ok_or(BadRows::Damaged)?;
        self.last = (bucket.name(), Bytes::copy_from_slice(&last.key));
        Ok(rows)
    }
}

fn take_field(fields: &mut Bytes) -> Result<Bytes, BadRows> {
    let length = fields.try_get_u32().ok().map(|length| length as usize).filter(|length| *length <= fields.len());
    Ok(fields.split_to(length.ok_or(BadRows::Damaged)?))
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
        let mut encoder = RowEncoder::new(MemoryBackend::holding(tables.clone()).freeze().unwrap());
        let pieces = std::iter::repeat_with(|| encoder.read(50, Chunk { rows, bytes: 100 }).unwrap());
        let stream = pieces.take_while(|piece| !piece.is_empty()).flatten().collect();
        assert!(!encoder.is_reading());
        stream
    }

    fn decode(stream: &[u8], step: usize) -> Result<Tables, BadRows> {
        let (mut decoder, mut tables, mut pieces) = (RowDecoder::default(), Tables::new(), stream.chunks(step));
        loop {
            match decoder.read()? {
                Some(Frame::Rows(rows)) => {
                    tables.extend(rows.into_iter().map(|row| ((row.bucket, row.key), row.value.unwrap())));
                }
                Some(Frame::End) => return Ok(tables),
                None => decoder.feed(pieces.next().ok_or(BadRows::CutOff)?),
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
        fn rows_arrive_however_they_are_cut(tables in tables(), rows in 1..5_usize, step in 1..200_usize) {
            prop_assert_eq!(decode(&encode(&tables, rows), step), Ok(tables));
        }

        #[test]
        fn no_change_and_no_loss_goes_unseen(tables in tables(), at: proptest::sample::Index, bits in 1..=255_u8) {
            let mut stream = encode(&tables, 2);
            let at = at.index(stream.len());
            prop_assert_eq!(decode(&stream[..at], 64), Err(BadRows::CutOff));
            stream[at] ^= bits;
            prop_assert!(decode(&stream, 64).is_err());
        }
    }

    #[test]
    fn a_frame_is_bounded_in_bytes_and_in_rows() {
        let announced = |length: usize| decode(&u32::try_from(length).unwrap().to_be_bytes(), 4);
        assert_eq!(announced(FRAME_BYTES_MAX), Err(BadRows::CutOff));
        assert_eq!(announced(FRAME_BYTES_MAX + 1), Err(BadRows::Damaged));
        let keys: Vec<_> = (0..=FRAME_ROWS_MAX).map(usize::to_be_bytes).collect();
        let rows = keys.iter().flat_map(|key| [&key[..], &[]]);
        let fields: Vec<&[u8]> = [&b"key"[..]].into_iter().chain(rows).collect();
        let taken = |fields: &[&[u8]]| decode(&stream(&[fields]), 1 << 20).map(|rows| rows.len());
        assert_eq!(taken(&fields[..fields.len() - 2]), Ok(FRAME_ROWS_MAX));
        assert_eq!(taken(&fields), Err(BadRows::Damaged));
    }

    /// Members of different releases must be able to read each other's streams.
    #[test]
    fn the_bytes_stay_as_they_are() {
        let tables = Tables::from([((Bucket::Lease, Bytes::from_static(b"k")), Bytes::from_static(b"vv"))]);
        let frame = b"\0\0\0\x14\0\0\0\x05lease\0\0\0\x01k\0\0\0\x02vv";
        let sums = [&frame[..], &[&frame[..], &[0; 4]].concat()].map(|bytes| crc32c::crc32c(bytes).to_be_bytes());
        assert_eq!(encode(&tables, 1), [&frame[..], &sums[0], &[0; 4], &sums[1]].concat());
    }

    #[test]
    fn a_right_checksum_does_not_make_rows_right() {
        let misplaced = BadRows::Misplaced("key");
        let cases: [(&[&[&[u8]]], BadRows); 8] = [
            (&[&[b"keys", b"a", b""]], BadRows::UnknownTable),
            (&[&[b"key"]], BadRows::Damaged),
            (&[&[b"key", b"a"]], BadRows::Damaged),
            (&[&[b"key", b"", b""]], misplaced.clone()),
            (&[&[b"key", &[1; KEY_BYTES_MAX + 1], b""]], misplaced.clone()),
            (&[&[b"key", b"a", b"", b"a", b""]], misplaced.clone()),
            (&[&[b"key", b"a", b""], &[b"key", b"a", b""]], misplaced.clone()),
            (&[&[b"meta", b"a", b""], &[b"key", b"b", b""]], misplaced),
        ];
        for (frames, why) in cases {
            assert_eq!(decode(&stream(frames), 7), Err(why), "{frames:?}");
        }
        assert_eq!(decode(&stream(&[&[b"key", b"b", b""], &[b"meta", b"a", b""]]), 7).map(|rows| rows.len()), Ok(2));
    }
}
