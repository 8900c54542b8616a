//! Encodes and parses WAL records: framing, the running checksum, and the detection of torn writes.
//!
//! This module does no I/O. The layout is byte-for-byte etcd's:
//!
//! ```text
//! 8 bytes, little endian: length of the record; top byte 0x80 | padding if there is padding
//! the record:             08 <type>  10 <crc>  [1a <length> <data>]
//! 0..7 zero bytes:        the next frame starts at a multiple of 8
//! ```
//!
//! The checksum is a single CRC-32C over the `data` of all records since the start of the WAL. Each record stores the
//! value after its own data, so a moved, lost or repeated record is detected at the next one. Padding and lengths are
//! not covered.

use bytes::Bytes;
use crc32c::crc32c_append;
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

use detcd_proto::walpb;

use crate::codec::wire;

/// Size of the length field before each record.
pub const FRAME_HEADER_BYTES: u64 = 8;

/// A disk writes a sector atomically. After a power loss, a sector that was not written reads as zeros.
pub const SECTOR_BYTES: u64 = 512;

const FRAME_ALIGN_BYTES: usize = 8;
const LENGTH_MASK: u64 = 0x00ff_ffff_ffff_ffff;
const PADDING_FLAG: u64 = 0x80;

const TAG_TYPE: u8 = 0x08;
const TAG_CRC: u8 = 0x10;
const TAG_DATA: u8 = 0x1a;

/// The type of a record.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Kind {
    /// The member and cluster that own the WAL. Repeated at the start of every segment.
    Metadata,
    /// A Raft log entry.
    Entry,
    /// The hard state: term, vote and commit index.
    State,
    /// The running checksum at the end of the previous segment.
    Crc,
    /// A position from which the WAL can be replayed.
    Snapshot,
    /// Any other type, including zero, which means that the field is absent.
    Unknown(i64),
}

impl Kind {
    const fn number(self) -> i64 {
        match self {
            Self::Metadata => 1,
            Self::Entry => 2,
            Self::State => 3,
            Self::Crc => 4,
            Self::Snapshot => 5,
            Self::Unknown(number) => number,
        }
    }

    const fn from_number(number: i64) -> Self {
        match number {
            1 => Self::Metadata,
            2 => Self::Entry,
            3 => Self::State,
            4 => Self::Crc,
            5 => Self::Snapshot,
            _ => Self::Unknown(number),
        }
    }
}

/// The type of the first record other than a checksum in `prefix`, the first bytes of a segment. Nothing is verified.
pub(super) fn first_kind(prefix: &[u8]) -> Option<Kind> {
    let kind = |frame: &[u8]| match frame.get(FRAME_HEADER_BYTES as usize..)? {
        [TAG_TYPE, number, ..] => Some(Kind::from_number(i64::from(*number))),
        _ => None,
    };
    prefix.chunks(CRC_FRAME_BYTES as usize).map_while(kind).find(|kind| *kind != Kind::Crc)
}

/// A parsed record whose checksum has not been verified yet.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Record {
    pub kind: Kind,
    /// The running checksum stored in the record.
    pub crc: u32,
    /// The payload. A slice of the read buffer, not a copy.
    pub data: Bytes,
}

impl Record {
    /// Parses the bytes between the frame header and the padding.
    pub fn parse(bytes: Bytes) -> Result<Self, prost::DecodeError> {
        let record = walpb::Record::decode(bytes)?;
        Ok(Self {
            kind: Kind::from_number(record.r#type.unwrap_or_default()),
            crc: record.crc.unwrap_or_default(),
            data: record.data.unwrap_or_default(),
        })
    }
}

/// The first eight bytes of a frame.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FrameHeader {
    /// Length of the record.
    pub record_bytes: u64,
    /// Length of the padding after the record.
    pub pad_bytes: u64,
}

impl FrameHeader {
    /// Parses a frame header. Returns `None` for preallocated zeros, which mark the end of the segment's records.
    #[must_use]
    pub const fn parse(bytes: [u8; 8]) -> Option<Self> {
        let field = u64::from_le_bytes(bytes);
        if field == 0 {
            return None;
        }
        let top = field >> 56;
        let pad_bytes = if top & PADDING_FLAG == 0 { 0 } else { top & 0x7 };
        Some(Self { record_bytes: field & LENGTH_MASK, pad_bytes })
    }

    /// Whether `bytes` is the canonical header for a record of this length. No checksum covers the header.
    #[must_use]
    pub const fn is_canonical(self, bytes: [u8; 8]) -> bool {
        header_field(self.record_bytes).0 == u64::from_le_bytes(bytes)
    }

    /// Length of the record plus its padding.
    #[must_use]
    pub const fn body_bytes(self) -> u64 {
        self.record_bytes + self.pad_bytes
    }
}

/// Appends one framed record to `out` and updates the running checksum. The data is passed as `parts` so that a large
/// payload is copied only once, into `out`.
pub fn encode(out: &mut Vec<u8>, crc: &mut u32, kind: Kind, parts: &[&[u8]]) {
    assert!(kind != Kind::Crc, "CRC records have no data; use encode_crc");
    let data_bytes = parts.iter().map(|part| part.len()).sum::<usize>();
    for part in parts {
        *crc = crc32c_append(*crc, part);
    }
    let record_bytes = record_header_bytes(kind, *crc) + 1 + encoded_len_varint(data_bytes as u64) + data_bytes;
    let pad_bytes = put_frame_header(out, record_bytes);
    put_record_header(out, kind, *crc);
    out.push(TAG_DATA);
    encode_varint(data_bytes as u64, out);
    for part in parts {
        out.extend_from_slice(part);
    }
    out.extend_from_slice(&[0; FRAME_ALIGN_BYTES][..pad_bytes]);
}

/// The size of the frame that [`encode_crc`] appends, for any checksum.
pub(super) const CRC_FRAME_BYTES: u64 = 16;

/// Appends the first frame of a segment: the running checksum at the end of the previous segment, or zero for the
/// first.
pub fn encode_crc(out: &mut Vec<u8>, previous: u32) {
    let pad_bytes = put_frame_header(out, record_header_bytes(Kind::Crc, previous));
    put_record_header(out, Kind::Crc, previous);
    out.extend_from_slice(&[0; FRAME_ALIGN_BYTES][..pad_bytes]);
}

/// Whether an invalid frame body was only partly written, meaning that its part of some sector is all zeros. `offset`
/// is the body's file offset.
#[must_use]
pub fn is_torn(body: &[u8], offset: u64) -> bool {
    let mut rest = body;
    let mut position = offset;
    while !rest.is_empty() {
        let in_sector = (SECTOR_BYTES - position % SECTOR_BYTES) as usize;
        let (sector, tail) = rest.split_at(in_sector.min(rest.len()));
        if sector.iter().all(|byte| *byte == 0) {
            return true;
        }
        position += sector.len() as u64;
        rest = tail;
    }
    false
}

/// The record length according to the record's own fields, using only bytes in the same sector as the frame header,
/// which the disk wrote atomically with it. `offset` is the record's file offset.
///
/// Returns `None` if the length field is incomplete. A field torn by a crash is followed by zeros, and no writer ends a
/// varint with a zero byte.
#[must_use]
pub fn declared_len(record: &[u8], offset: u64) -> Option<u64> {
    let in_header_sector = (SECTOR_BYTES - offset % SECTOR_BYTES) % SECTOR_BYTES;
    let record = &record[..record.len().min(in_header_sector as usize)];
    let [TAG_TYPE, 0..=0x7f, TAG_CRC, rest @ ..] = record else { return None };
    let mut rest = rest;
    wire::varint(&mut rest)?;
    let [TAG_DATA, length_field @ ..] = rest else { return None };
    let mut data = length_field;
    let data_bytes = wire::varint(&mut data)?;
    let is_complete = 0 < data_bytes && encoded_len_varint(data_bytes) == length_field.len() - data.len();
    is_complete.then(|| data_bytes.saturating_add((record.len() - data.len()) as u64))
}

/// The frame header for a record of this length, and the length of its padding.
const fn header_field(record_bytes: u64) -> (u64, u64) {
    let pad_bytes = record_bytes.next_multiple_of(FRAME_ALIGN_BYTES as u64) - record_bytes;
    let top = if pad_bytes == 0 { 0 } else { PADDING_FLAG | pad_bytes };
    (record_bytes | top << 56, pad_bytes)
}

fn put_frame_header(out: &mut Vec<u8>, record_bytes: usize) -> usize {
    assert!(record_bytes as u64 <= LENGTH_MASK);
    let (field, pad_bytes) = header_field(record_bytes as u64);
    let pad_bytes = pad_bytes as usize;
    out.reserve(FRAME_ALIGN_BYTES + record_bytes + pad_bytes);
    out.extend_from_slice(&field.to_le_bytes());
    pad_bytes
}

fn put_record_header(out: &mut Vec<u8>, kind: Kind, crc: u32) {
    out.push(TAG_TYPE);
    encode_varint(kind.number() as u64, out);
    out.push(TAG_CRC);
    encode_varint(u64::from(crc), out);
}

fn record_header_bytes(kind: Kind, crc: u32) -> usize {
    2 + encoded_len_varint(kind.number() as u64) + encoded_len_varint(u64::from(crc))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_crc_record_matches_etcd() {
        let mut out = Vec::new();
        encode_crc(&mut out, 0);
        assert_eq!(out, [0x04, 0, 0, 0, 0, 0, 0, 0x84, 0x08, 0x04, 0x10, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn record_encoding_matches_prost() {
        let mut crc = 7;
        for length in [0, 1, 5, 126, 127, 128, 300, 20_000] {
            let data = vec![0xa5; length];
            let mut out = Vec::new();
            encode(&mut out, &mut crc, Kind::Entry, &[&data[..length / 3], &data[length / 3..]]);
            assert_eq!(out.len() % 8, 0);
            let header = FrameHeader::parse(out[..8].try_into().unwrap()).unwrap();
            assert_eq!(out.len() as u64, FRAME_HEADER_BYTES + header.body_bytes());
            let record = walpb::Record { r#type: Some(2), crc: Some(crc), data: Some(data.into()) };
            assert_eq!(record.encode_to_vec(), out[8..8 + header.record_bytes as usize]);
        }
    }

    #[test]
    fn checksum_is_chained_across_records() {
        let (mut crc, mut out) = (0, Vec::new());
        encode(&mut out, &mut crc, Kind::State, &[b"abc"]);
        encode(&mut out, &mut crc, Kind::State, &[b"de", b"f"]);
        assert_eq!(crc, crc32c_append(0, b"abcdef"));
    }

    #[test]
    fn record_type_numbers_round_trip() {
        for number in -3..20 {
            let kind = Kind::from_number(number);
            assert_eq!(kind.number(), number);
            assert_eq!(kind == Kind::Unknown(number), !(1..=5).contains(&number), "{number}");
        }
    }

    #[test]
    fn padding_is_ignored_without_its_flag() {
        assert_eq!(FrameHeader::parse([0; 8]), None);
        let plain = FrameHeader::parse([8, 0, 0, 0, 0, 0, 0, 0x07]).unwrap();
        assert_eq!(plain, FrameHeader { record_bytes: 8, pad_bytes: 0 });
        let padded = FrameHeader::parse([9, 1, 0, 0, 0, 0, 0, 0x87]).unwrap();
        assert_eq!(padded, FrameHeader { record_bytes: 265, pad_bytes: 7 });
    }

    #[test]
    fn declared_length_of_torn_record_is_correct_or_absent() {
        let mut crc = 7;
        for length in [1, 5, 127, 128, 300, 20_000] {
            let mut out = Vec::new();
            encode(&mut out, &mut crc, Kind::Entry, &[&vec![0xa5; length]]);
            let header = FrameHeader::parse(out[..8].try_into().unwrap()).unwrap();
            let record = &out[8..];
            assert_eq!(declared_len(record, 8), Some(header.record_bytes));
            assert_eq!(declared_len(record, 512), None, "the header is in the previous sector");
            for cut in 0..record.len().min(40) {
                let mut zeroed = record.to_vec();
                zeroed[cut..].fill(0);
                for torn in [&zeroed[..], &record[..cut]] {
                    assert!(
                        declared_len(torn, 8).is_none_or(|declared| declared == header.record_bytes),
                        "{length} cut at {cut}"
                    );
                }
                assert!(declared_len(record, 512 - cut as u64).is_none_or(|declared| declared == header.record_bytes));
            }
        }
    }

    #[test]
    fn torn_write_requires_an_all_zero_sector() {
        let mut body = vec![1_u8; 1200];
        assert!(!is_torn(&body, 8));
        body[100..400].fill(0);
        assert!(!is_torn(&body, 8), "300 zero bytes inside one sector are corruption");
        body[504..1016].fill(0);
        assert!(is_torn(&body, 8), "one whole sector");
        let mut body = vec![1_u8; 1200];
        body[..8].fill(0);
        assert!(is_torn(&body, 504), "the first part ends at the first sector boundary");
        assert!(!is_torn(&body, 8));
        assert!(!is_torn(&[], 8));
    }
}
