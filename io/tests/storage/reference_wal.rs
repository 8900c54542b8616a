//! A slow, simple reference reader for WAL segments, independent of the real one. It keeps whole files in memory and
//! computes the checksum bit by bit.

use std::path::Path;

use bytes::Bytes;
use prost::Message;

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Entry, EntryKind, HardState};
use detcd_io::disk::MemoryDisk;
use detcd_io::wal::list_segments;
use detcd_proto::{raftpb, walpb};

/// A record and the offset at which its frame ends.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    pub(crate) end: usize,
    pub(crate) kind: i64,
    pub(crate) data: Bytes,
}

/// Parses the records of an intact segment.
pub(crate) fn frames(bytes: &[u8], crc: &mut u32) -> Vec<Frame> {
    let mut parsed = Vec::new();
    let mut offset = 0;
    while offset + 8 <= bytes.len() && bytes[offset..offset + 8] != [0; 8] {
        let length = usize::from(bytes[offset])
            + (usize::from(bytes[offset + 1]) << 8)
            + (usize::from(bytes[offset + 2]) << 16)
            + (usize::from(bytes[offset + 3]) << 24);
        let pad = usize::from(bytes[offset + 7] & 7);
        let record = walpb::Record::decode(&bytes[offset + 8..offset + 8 + length]).expect("a record");
        let data = record.data.unwrap_or_default();
        if record.r#type == Some(4) {
            assert!(*crc == 0 || record.crc == Some(*crc), "the chain is broken at {offset}");
            *crc = record.crc.expect("a checksum");
        } else {
            *crc = reference_crc(*crc, &data);
            assert_eq!(record.crc, Some(*crc), "wrong checksum at {offset}");
        }
        offset += 8 + length + pad;
        parsed.push(Frame { end: offset, kind: record.r#type.expect("a type"), data });
    }
    parsed
}

/// Parses the records of all segments of an intact WAL.
pub(crate) fn all_frames(disk: &MemoryDisk, dir: &Path) -> Vec<Frame> {
    let mut crc = 0;
    let names = detcd_io::wal::fuzz::ready(list_segments(disk, dir)).expect("names");
    names.iter().flat_map(|name| frames(&disk.bytes(&dir.join(name.to_string())).expect("bytes"), &mut crc)).collect()
}

/// The hard state and the entries after index `start` that the records yield.
pub(crate) fn replay(frames: &[Frame], start: u64) -> (HardState, Vec<Entry>) {
    let mut state = HardState::default();
    let mut entries: Vec<Entry> = Vec::new();
    for frame in frames {
        match frame.kind {
            2 => {
                let message = raftpb::Entry::decode(frame.data.clone()).expect("an entry");
                let kind = [EntryKind::Normal, EntryKind::ConfChange, EntryKind::ConfChangeV2]
                    [message.r#type.unwrap_or_default() as usize];
                let entry = Entry {
                    term: Term(message.term.expect("a term")),
                    index: Index(message.index.expect("an index")),
                    kind,
                    payload: message.data.unwrap_or_default(),
                };
                entries.retain(|earlier| earlier.index < entry.index);
                if entry.index.0 > start {
                    entries.push(entry);
                }
            }
            3 => {
                let message = raftpb::HardState::decode(frame.data.clone()).expect("a state");
                state = HardState {
                    term: Term(message.term.expect("a term")),
                    vote: message.vote.filter(|vote| *vote != 0).map(MemberId),
                    commit: Index(message.commit.expect("a commit")),
                };
            }
            _ => {}
        }
    }
    (state, entries)
}

fn reference_crc(previous: u32, data: &[u8]) -> u32 {
    let mut crc = !previous;
    for byte in data {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 { (crc >> 1) ^ 0x82f6_3b78 } else { crc >> 1 };
        }
    }
    !crc
}
