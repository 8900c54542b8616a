//! Converts entries, hard states, metadata and snapshot records to and from etcd's protobuf encoding.
//!
//! Field presence must match etcd, which writes some zero values and omits others, because its tools compare bytes. A
//! normal entry has no type field, and an empty payload has no data field. Hard states and metadata have all their
//! fields. A snapshot record has a configuration unless it is the first of a WAL.
//!
//! The checksum does not cover a record's type, so an entry with a corrupt type could pass for a hard state, and vice
//! versa. Both are therefore decoded strictly: anything that etcd never writes is malformed.

use bytes::{BufMut as _, Bytes};
use prost::Message;
use prost::encoding::encode_varint;

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Configuration, Entry, EntryKind, HardState, LogPosition};
use detcd_proto::{etcdserverpb, raftpb, walpb};

use super::record::{Kind, encode};

/// Identifies the owner of a WAL. Written at the start of every segment.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Metadata {
    pub member: MemberId,
    pub cluster: u64,
}

/// A snapshot record: a position from which the WAL can be replayed.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotRecord {
    /// Index and term of the last entry that the snapshot covers.
    pub position: LogPosition,
    /// The membership at that entry. Absent in the first snapshot record of a WAL.
    pub conf_state: Option<raftpb::ConfState>,
}

/// etcd's numbers for entry types. The type of a normal entry is omitted.
const CONF_CHANGE: u64 = 1;
const CONF_CHANGE_V2: u64 = 2;

/// A stack buffer for a few protobuf varint fields, such as those that precede an entry's payload.
struct Fields {
    bytes: [u8; Self::BYTES_MAX],
    length: usize,
}

impl Fields {
    const BYTES_MAX: usize = 4 * 11;

    const fn new() -> Self {
        Self { bytes: [0; Self::BYTES_MAX], length: 0 }
    }

    fn with(mut self, tag: u8, value: u64) -> Self {
        let mut free = &mut self.bytes[self.length..];
        free.put_u8(tag);
        encode_varint(value, &mut free);
        self.length = Self::BYTES_MAX - free.len();
        self
    }

    fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

/// Appends the frame of an entry.
pub fn put_entry(out: &mut Vec<u8>, crc: &mut u32, entry: &Entry) {
    let kind = match entry.kind {
        EntryKind::Normal => Fields::new(),
        EntryKind::ConfChange => Fields::new().with(0x08, CONF_CHANGE),
        EntryKind::ConfChangeV2 => Fields::new().with(0x08, CONF_CHANGE_V2),
    };
    let fields = kind.with(0x10, entry.term.0).with(0x18, entry.index.0);
    if entry.payload.is_empty() {
        encode(out, crc, Kind::Entry, &[fields.as_slice()]);
    } else {
        let fields = fields.with(0x22, entry.payload.len() as u64);
        encode(out, crc, Kind::Entry, &[fields.as_slice(), &entry.payload]);
    }
}

/// Appends the frame of a hard state.
pub fn put_state(out: &mut Vec<u8>, crc: &mut u32, state: &HardState) {
    let vote = state.vote.map_or(0, |member| member.0);
    let fields = Fields::new().with(0x08, state.term.0).with(0x10, vote).with(0x18, state.commit.0);
    encode(out, crc, Kind::State, &[fields.as_slice()]);
}

/// Appends the frame of the metadata.
pub fn put_metadata(out: &mut Vec<u8>, crc: &mut u32, metadata: Metadata) {
    let fields = Fields::new().with(0x08, metadata.member.0).with(0x10, metadata.cluster);
    encode(out, crc, Kind::Metadata, &[fields.as_slice()]);
}

/// Appends the frame of a snapshot record.
pub fn put_snapshot(out: &mut Vec<u8>, crc: &mut u32, snapshot: &SnapshotRecord) {
    let record = walpb::Snapshot {
        index: Some(snapshot.position.index.0),
        term: Some(snapshot.position.term.0),
        conf_state: snapshot.conf_state.clone(),
    };
    encode(out, crc, Kind::Snapshot, &[&record.encode_to_vec()]);
}

/// Converts a configuration to etcd's `ConfState`.
#[must_use]
pub fn conf_state(configuration: &Configuration) -> raftpb::ConfState {
    raftpb::ConfState {
        voters: configuration.voters.iter().map(|id| id.0).collect(),
        learners: configuration.learners.iter().map(|id| id.0).collect(),
        auto_leave: Some(false),
        ..raftpb::ConfState::default()
    }
}

/// Decodes an entry. The payload is a slice of `data`.
pub fn decode_entry(data: Bytes) -> Result<Entry, String> {
    let message = raftpb::Entry::decode(data).map_err(error_message)?;
    let kind = match message.r#type.unwrap_or_default() {
        0 => EntryKind::Normal,
        1 => EntryKind::ConfChange,
        2 => EntryKind::ConfChangeV2,
        other => return Err(format!("unknown entry type {other}")),
    };
    let entry = Entry {
        term: Term(message.term.unwrap_or_default()),
        index: Index(message.index.unwrap_or_default()),
        kind,
        payload: message.data.unwrap_or_default(),
    };
    if entry.term.0 == 0 || entry.index.0 == 0 {
        return Err("an entry without a term or an index".to_owned());
    }
    if kind != EntryKind::Normal && entry.payload.is_empty() {
        return Err("a membership change without a payload".to_owned());
    }
    Ok(entry)
}

/// Decodes a hard state.
pub fn decode_state(data: Bytes) -> Result<HardState, String> {
    let message = raftpb::HardState::decode(data.clone()).map_err(error_message)?;
    let (Some(term), Some(vote), Some(commit)) = (message.term, message.vote, message.commit) else {
        return Err("a hard state without a term, vote or commit".to_owned());
    };
    if message.encoded_len() != data.len() {
        return Err("a hard state with bytes beyond term, vote and commit".to_owned());
    }
    Ok(HardState { term: Term(term), vote: Some(vote).filter(|id| *id != 0).map(MemberId), commit: Index(commit) })
}

pub fn decode_metadata(data: Bytes) -> Result<Metadata, String> {
    let message = etcdserverpb::Metadata::decode(data).map_err(error_message)?;
    Ok(Metadata {
        member: MemberId(message.node_id.unwrap_or_default()),
        cluster: message.cluster_id.unwrap_or_default(),
    })
}

pub fn decode_snapshot(data: Bytes) -> Result<SnapshotRecord, String> {
    let message = walpb::Snapshot::decode(data).map_err(error_message)?;
    let position =
        LogPosition { index: Index(message.index.unwrap_or_default()), term: Term(message.term.unwrap_or_default()) };
    Ok(SnapshotRecord { position, conf_state: message.conf_state })
}

/// Whether this is the initial hard state, before any election or commit. etcd never writes it.
#[must_use]
pub fn is_empty(state: &HardState) -> bool {
    state.term.0 == 0 && state.vote.is_none() && state.commit.0 == 0
}

fn error_message(error: prost::DecodeError) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use super::super::record::{FrameHeader, Record};
    use super::*;

    /// Returns the record data of the single frame in `frame`.
    fn record_data(frame: &[u8]) -> Bytes {
        let header = FrameHeader::parse(frame[..8].try_into().unwrap()).unwrap();
        Record::parse(Bytes::copy_from_slice(&frame[8..8 + header.record_bytes as usize])).unwrap().data
    }

    fn encoded(put: impl FnOnce(&mut Vec<u8>, &mut u32)) -> Bytes {
        let (mut out, mut crc) = (Vec::new(), 0);
        put(&mut out, &mut crc);
        record_data(&out)
    }

    fn sample_entry(kind: EntryKind, payload: &'static [u8]) -> Entry {
        Entry { term: Term(2), index: Index(300), kind, payload: Bytes::from_static(payload) }
    }

    #[test]
    fn zero_fields_are_encoded_as_in_etcd() {
        let state = HardState { term: Term(1), vote: None, commit: Index(1) };
        assert_eq!(encoded(|out, crc| put_state(out, crc, &state))[..], [0x08, 1, 0x10, 0, 0x18, 1]);
        let metadata = Metadata { member: MemberId(0), cluster: 5 };
        assert_eq!(encoded(|out, crc| put_metadata(out, crc, metadata))[..], [0x08, 0, 0x10, 5]);
        let first = SnapshotRecord { position: LogPosition { index: Index(0), term: Term(0) }, conf_state: None };
        assert_eq!(encoded(|out, crc| put_snapshot(out, crc, &first))[..], [0x08, 0, 0x10, 0]);
        let conf_state = raftpb::ConfState { voters: vec![1, 300], auto_leave: Some(false), ..Default::default() };
        let later =
            SnapshotRecord { position: LogPosition { index: Index(9), term: Term(2) }, conf_state: Some(conf_state) };
        assert_eq!(
            encoded(|out, crc| put_snapshot(out, crc, &later))[..],
            [0x08, 9, 0x10, 2, 0x1a, 7, 0x08, 1, 0x08, 0xac, 0x02, 0x28, 0]
        );
    }

    #[test]
    fn normal_type_and_empty_payload_are_omitted() {
        let empty = sample_entry(EntryKind::Normal, b"");
        assert_eq!(encoded(|out, crc| put_entry(out, crc, &empty))[..], [0x10, 2, 0x18, 0xac, 0x02]);
        let normal = sample_entry(EntryKind::Normal, b"xy");
        assert_eq!(
            encoded(|out, crc| put_entry(out, crc, &normal))[..],
            [0x10, 2, 0x18, 0xac, 0x02, 0x22, 2, b'x', b'y']
        );
        let change = sample_entry(EntryKind::ConfChange, b"z");
        assert_eq!(
            encoded(|out, crc| put_entry(out, crc, &change))[..],
            [0x08, 1, 0x10, 2, 0x18, 0xac, 0x02, 0x22, 1, b'z']
        );
    }

    #[test]
    fn entries_and_states_round_trip() {
        for kind in [EntryKind::Normal, EntryKind::ConfChange, EntryKind::ConfChangeV2] {
            for payload in [&b""[..], b"payload"] {
                if payload.is_empty() && kind != EntryKind::Normal {
                    continue;
                }
                let expected =
                    Entry { term: Term(u64::MAX), index: Index(u64::MAX), kind, payload: Bytes::from_static(payload) };
                assert_eq!(decode_entry(encoded(|out, crc| put_entry(out, crc, &expected))), Ok(expected));
            }
        }
        let expected = HardState { term: Term(7), vote: Some(MemberId(u64::MAX)), commit: Index(3) };
        assert_eq!(decode_state(encoded(|out, crc| put_state(out, crc, &expected))), Ok(expected));
    }

    #[test]
    fn state_with_a_padded_varint_is_rejected() {
        assert!(decode_state(Bytes::from_static(&[0x08, 0x81, 0, 0x10, 0, 0x18, 0])).is_err(), "non-canonical varint");
    }

    #[test]
    fn entries_and_states_do_not_decode_as_each_other() {
        for (kind, payload) in [(EntryKind::Normal, &b""[..]), (EntryKind::Normal, b"x"), (EntryKind::ConfChange, b"x")]
        {
            let entry = Entry { kind, payload: Bytes::from_static(payload), ..sample_entry(kind, b"") };
            assert!(decode_state(encoded(|out, crc| put_entry(out, crc, &entry))).is_err());
        }
        for term in 1..5 {
            let state = HardState { term: Term(term), vote: Some(MemberId(1)), commit: Index(1) };
            assert!(decode_entry(encoded(|out, crc| put_state(out, crc, &state))).is_err());
        }
    }

    #[test]
    fn malformed_records_are_rejected() {
        assert!(decode_state(Bytes::new()).is_err());
        assert_eq!(
            decode_snapshot(Bytes::new()),
            Ok(SnapshotRecord { position: LogPosition { index: Index(0), term: Term(0) }, conf_state: None })
        );
        assert_eq!(decode_entry(Bytes::from_static(&[0x08, 9])), Err("unknown entry type 9".to_owned()));
        assert!(decode_entry(Bytes::from_static(&[0x22, 200, 1])).is_err());
        let missing_position = Err("an entry without a term or an index".to_owned());
        assert_eq!(decode_entry(Bytes::from_static(&[0x10, 1, 0x18, 0])), missing_position);
        assert_eq!(decode_entry(Bytes::from_static(&[0x10, 0, 0x18, 1])), missing_position);
        assert!(decode_entry(Bytes::from_static(&[0x10, 1, 0x18, 1])).is_ok());
        assert!(decode_snapshot(Bytes::from_static(&[0x08])).is_err());
        assert!(decode_metadata(Bytes::from_static(&[0xff])).is_err());
    }
}
