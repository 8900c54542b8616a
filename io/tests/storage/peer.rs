//! Checks that the peer protocol matches etcd's in both directions, and that arbitrary or truncated input is handled.
//!
//! `make corpus` writes `tests/golden/peer/`: every message of a long exchange in etcd's raft library, and two streams
//! written by etcd's transport. The fuzz target also runs here, over these files and all past fuzzer findings.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Entry, EntryKind, LogPosition, Message};
use detcd_io::peer::codec::{self, Decoded, DropReason, Envelope, Malformed};
use detcd_io::peer::fuzz::{decode_stream, fuzz_decode};
use detcd_io::peer::stream::{Decoder, Encoder, Kind};
use detcd_io::peer::{codec::to_proto, limits};
use proptest::collection::vec;
use proptest::prelude::*;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn golden(name: &str) -> Vec<u8> {
    fs::read(root().join("tests/golden/peer").join(name)).unwrap()
}

fn unhex(text: &str) -> Vec<u8> {
    let byte = |offset| u8::from_str_radix(&text[offset..offset + 2], 16).unwrap();
    (0..text.len()).step_by(2).map(byte).collect()
}

/// The type and bytes of each message that etcd exchanged.
fn etcd_messages() -> Vec<(String, Vec<u8>)> {
    let text = String::from_utf8(golden("messages.txt")).unwrap();
    let lines = text.lines().map(|line| line.split_once(' ').unwrap());
    lines.map(|(kind, hex)| (kind.to_owned(), unhex(hex))).collect()
}

#[test]
fn etcd_messages_round_trip_byte_for_byte() {
    let mut seen: BTreeMap<String, usize> = BTreeMap::new();
    for (kind, bytes) in etcd_messages() {
        let Decoded::Message(envelope) = codec::decode(bytes.clone().into()).unwrap() else { panic!("{kind}") };
        let name = envelope.message.to_string().split(' ').next().unwrap().to_owned();
        let mut reencoded = to_proto(envelope.from, envelope.to, &envelope.message);
        if let Some(snapshot) = &mut reencoded.snapshot {
            snapshot.data = Some(Bytes::from_static(b"{\"Root\":{}}"));
        }
        assert_eq!(prost::Message::encode_to_vec(&reencoded), bytes, "{kind}: {}", envelope.message);
        assert_eq!(kind == "MsgSnap", name == "snapshot");
        *seen.entry(name).or_default() += 1;
    }
    let names: Vec<_> = seen.keys().map(String::as_str).collect();
    let expected = [
        "append",
        "append-accepted",
        "append-rejected",
        "heartbeat",
        "heartbeat-answered",
        "pre-vote-granted",
        "pre-vote-refused",
        "pre-vote-request",
        "propose",
        "read-index",
        "read-index-answered",
        "snapshot",
        "timeout-now",
        "vote-granted",
        "vote-refused",
        "vote-request",
    ];
    assert_eq!(names, expected);
}

#[test]
fn etcd_streams_round_trip_byte_for_byte() {
    for (kind, name) in [(Kind::Appends, "msgapp.stream"), (Kind::Messages, "message.stream")] {
        let bytes = golden(name);
        let mut decoder = Decoder::new(kind, MemberId(1), MemberId(2));
        let mut encoder = Encoder::new(kind, MemberId(1), MemberId(2));
        let (mut out, mut messages, mut heartbeats) = (BytesMut::new(), 0, 0);
        decoder.feed(&bytes);
        while let Some(received) = decoder.read().unwrap() {
            match received {
                Decoded::LinkHeartbeat => {
                    heartbeats += 1;
                    encoder.heartbeat(&mut out);
                }
                other => {
                    let message = other.accept_from(MemberId(1), MemberId(2)).unwrap().unwrap();
                    assert_eq!(kind == Kind::Appends, matches!(message, Message::Append { .. }));
                    encoder.encode(&message, &mut out);
                    messages += 1;
                }
            }
        }
        assert_eq!(out, bytes, "{name}");
        assert!(10 <= messages && 2 <= heartbeats, "{name}: {messages} {heartbeats}");
    }
}

/// Encodes a golden stream as fuzzer input.
fn seed(kind: Kind, name: &str) -> Vec<u8> {
    [&[u8::from(kind == Kind::Messages)][..], &golden(name)].concat()
}

/// Asserts that the named seed equals `input`. `WRITE_SEEDS=1` writes it.
fn check_seed(name: &str, input: &[u8]) {
    let path = root().join("fuzz/seeds/peer").join(format!("etcd-{name}"));
    if std::env::var_os("WRITE_SEEDS").is_some() {
        fs::write(&path, input).unwrap();
    }
    assert_eq!(fs::read(&path).unwrap(), input, "regenerate the seeds with WRITE_SEEDS=1");
}

#[test]
fn fuzz_target_passes_on_its_seeds() {
    // Use the last message of each type, preferring those from member 2 to member 1, which the fuzzed connection
    // accepts.
    let over_link = |input: &Vec<u8>| {
        let Ok(Decoded::Message(Envelope { from, to, .. })) = codec::decode(input.clone().into()) else { return false };
        (from, to) == (MemberId(2), MemberId(1))
    };
    let (last, others): (Vec<_>, Vec<_>) = etcd_messages().into_iter().partition(|(_, input)| over_link(input));
    for (kind, input) in others.into_iter().chain(last).collect::<BTreeMap<_, _>>() {
        check_seed(&kind, &input);
    }
    for (kind, name) in [(Kind::Appends, "msgapp.stream"), (Kind::Messages, "message.stream")] {
        let input = seed(kind, name);
        check_seed(name, &input);
        // Truncate at every offset, and flip every bit near the start.
        for cut in 0..input.len() {
            let _ = fuzz_decode(&input[..cut]);
        }
        for bit in 0..1024 {
            let mut input = input[..400].to_vec();
            input[bit / 8] ^= 1 << (bit % 8);
            let _ = fuzz_decode(&input);
        }
    }
    for entry in fs::read_dir(root().join("fuzz/seeds/peer")).unwrap() {
        let _ = fuzz_decode(&fs::read(entry.unwrap().path()).unwrap());
    }
    for (_, input) in etcd_messages() {
        let _ = fuzz_decode(&input);
    }
}

fn encode_full_frame(message: &Message) -> Vec<u8> {
    let mut out = BytesMut::new();
    Encoder::new(Kind::Appends, MemberId(2), MemberId(1)).encode(message, &mut out);
    out.to_vec()
}

fn append(term: u64, previous: (u64, u64), terms: &[u64], commit: u64) -> Message {
    let entries = terms.iter().zip(previous.0 + 1..).map(|(&term, index)| Entry {
        term: Term(term),
        index: Index(index),
        kind: EntryKind::Normal,
        payload: Bytes::from(vec![7; (index % 5) as usize]),
    });
    Message::Append {
        term: Term(term),
        previous: LogPosition::new(Index(previous.0), Term(previous.1)),
        entries: entries.collect(),
        commit: Index(commit),
    }
}

#[test]
fn only_continuing_appends_use_the_compact_frame() {
    let mut encoder = Encoder::new(Kind::Appends, MemberId(2), MemberId(1));
    let mut frame_type = |message: &Message| {
        let mut out = BytesMut::new();
        encoder.encode(message, &mut out);
        out[0]
    };
    assert_eq!(frame_type(&append(3, (0, 0), &[1, 3], 0)), 2);
    assert_eq!(frame_type(&append(3, (2, 3), &[], 2)), 1);
    assert_eq!(frame_type(&append(3, (2, 3), &[3, 3], 2)), 1);
    // Full frames are needed for a retransmission, a previous entry of an older term, or a higher term.
    assert_eq!(frame_type(&append(3, (2, 3), &[3], 2)), 2);
    assert_eq!(frame_type(&append(4, (3, 3), &[4], 2)), 2);
    assert_eq!(frame_type(&append(4, (4, 4), &[4], 2)), 1);
}

#[test]
fn oversized_lengths_and_counts_are_rejected() {
    let decode = |kind, bytes: &[u8]| decode_stream(kind, bytes, bytes.len()).1;
    let length = (limits::FRAME_BYTES_MAX as u64 + 1).to_be_bytes();
    assert!(matches!(decode(Kind::Messages, &length), Err(Malformed::TooLarge { what: "a frame", .. })));
    assert!(matches!(decode(Kind::Messages, &[0xff; 8]), Err(Malformed::TooLarge { .. })));
    assert!(matches!(decode(Kind::Appends, &[&[2][..], &length].concat()), Err(Malformed::TooLarge { .. })));
    let first_frame = encode_full_frame(&append(1, (0, 0), &[1], 0));
    let count = |count: u64| [&first_frame[..], &[1], &count.to_be_bytes()].concat();
    assert!(matches!(decode(Kind::Appends, &count(u64::MAX)), Err(Malformed::TooLarge { what: "entries", .. })));
    assert_eq!(decode(Kind::Appends, &count(1000)), Ok(()));
    // The entries of a frame share one size limit.
    let entry = [&count(3)[..], &(limits::FRAME_BYTES_MAX as u64 + 1).to_be_bytes()].concat();
    assert!(matches!(decode(Kind::Appends, &entry), Err(Malformed::TooLarge { what: "a frame", .. })));
    assert_eq!(decode(Kind::Appends, &[1]), Err(Malformed::UnexpectedContinuation));
    assert_eq!(decode(Kind::Appends, &[3]), Err(Malformed::Frame(3)));
}

#[test]
fn append_stream_rejects_other_messages() {
    let message = Message::TimeoutNow { term: Term(5) };
    let bytes = prost::Message::encode_to_vec(&to_proto(MemberId(2), MemberId(1), &message));
    let frame = [&[2][..], &(bytes.len() as u64).to_be_bytes(), &bytes].concat();
    assert_eq!(decode_stream(Kind::Appends, &frame, frame.len()), (vec![], Err(Malformed::NotAnAppend(14))));
    assert_eq!(decode_stream(Kind::Messages, &frame[1..], frame.len()).1, Ok(()));
}

#[test]
fn invalid_messages_are_malformed_and_local_ones_are_dropped() {
    use detcd_proto::raftpb::{self, ConfState, Entry, Message as Wire};
    let entry = |kind, term, index, data: &'static [u8]| Entry {
        r#type: Some(kind),
        term: Some(term),
        index: Some(index),
        data: Some(Bytes::from_static(data)),
    };
    let base = |kind| Wire { r#type: Some(kind), to: Some(1), from: Some(2), term: Some(5), ..Wire::default() };
    let read = |wire: Wire| codec::decode(prost::Message::encode_to_vec(&wire).into());
    let entries = |kind, entries| read(Wire { entries, index: Some(0), log_term: Some(0), ..base(kind) });
    assert_eq!(read(Wire { from: Some(0), ..base(8) }), Ok(Decoded::Dropped(DropReason::NoSender(8))));
    assert_eq!(read(Wire { term: Some(0), ..base(8) }), Err(Malformed::Term(0, 8)));
    assert_eq!(read(Wire { term: Some(u64::MAX), ..base(5) }), Err(Malformed::Term(u64::MAX, 5)));
    assert_eq!(read(Wire { index: Some(u64::MAX), ..base(4) }), Err(Malformed::Index(u64::MAX)));
    assert_eq!(read(Wire { commit: Some(u64::MAX), ..base(8) }), Err(Malformed::Index(u64::MAX)));
    assert!(matches!(entries(3, vec![entry(0, 5, 2, b"gap")]), Err(Malformed::Entries(_))));
    assert!(matches!(entries(3, vec![entry(0, 5, 1, b""), entry(0, 4, 2, b"")]), Err(Malformed::Entries(_))));
    assert_eq!(entries(3, vec![entry(0, 6, 1, b"")]), Err(Malformed::EntryTerm));
    assert_eq!(entries(3, vec![entry(1, 5, 1, b"")]), Err(Malformed::Entry(1, 0)));
    assert_eq!(entries(3, vec![entry(3, 5, 1, b"x")]), Err(Malformed::Entry(3, 1)));
    // Invalid proposals: with a term, without entries, and with an empty entry.
    assert_eq!(read(base(2)), Err(Malformed::Term(5, 2)));
    let without_term = |kind, entries| read(Wire { term: None, entries, ..base(kind) });
    assert_eq!(without_term(2, vec![]), Err(Malformed::EntryCount(0, 2)));
    assert_eq!(without_term(2, vec![entry(0, 0, 0, b"")]), Err(Malformed::Entry(0, 0)));
    assert_eq!(without_term(15, vec![]), Err(Malformed::EntryCount(0, 15)));
    let snapshot = |index, conf_state| {
        let metadata = raftpb::SnapshotMetadata { index: Some(index), term: Some(5), conf_state };
        read(Wire { snapshot: Some(raftpb::Snapshot { data: None, metadata: Some(metadata) }), ..base(7) })
    };
    let conf_state_of = |voters: &[u64], learners: &[u64]| {
        Some(ConfState { voters: voters.to_vec(), learners: learners.to_vec(), ..ConfState::default() })
    };
    assert!(matches!(snapshot(3, conf_state_of(&[1, 2], &[3])), Ok(Decoded::Message(_))));
    assert_eq!(snapshot(0, conf_state_of(&[1], &[])), Err(Malformed::Snapshot("a valid log position")));
    assert_eq!(snapshot(3, None), Err(Malformed::Snapshot("members")));
    let joint = Some(ConfState { voters_outgoing: vec![1], ..conf_state_of(&[1], &[]).unwrap() });
    for invalid in [
        conf_state_of(&[], &[1]),
        conf_state_of(&[1, 1], &[]),
        conf_state_of(&[1], &[1]),
        conf_state_of(&[0], &[]),
        joint,
    ] {
        assert_eq!(snapshot(3, invalid), Err(Malformed::Snapshot("a valid non-joint configuration")));
    }
    assert_eq!(read(base(7)), Err(Malformed::Snapshot("metadata")));
    assert_eq!(read(base(13)), Err(Malformed::Term(5, 13)));
    let long = Bytes::from(vec![0; limits::CONTEXT_BYTES_MAX + 1]);
    assert!(matches!(read(Wire { context: Some(long), ..base(9) }), Err(Malformed::TooLarge { .. })));
    for kind in [0, 1, 10, 11, 12, 19, 20, 21, 22, 23] {
        assert_eq!(read(base(kind)), Ok(Decoded::Dropped(DropReason::Local(kind))));
    }
    assert_eq!(read(base(24)), Ok(Decoded::Dropped(DropReason::UnknownType(24))));
    assert_eq!(codec::decode(Bytes::new()), Ok(Decoded::Dropped(DropReason::NoSender(0))));
    assert_eq!(codec::decode(Bytes::from_static(&[8, 8])), Ok(Decoded::LinkHeartbeat));
    // Members before 3.7 write every field of a link heartbeat.
    let old = Wire { to: Some(0), from: Some(0), term: Some(0), reject: Some(false), ..base(8) };
    assert_eq!(read(old), Ok(Decoded::LinkHeartbeat));
}

#[test]
fn connection_accepts_messages_of_one_member_only() {
    let envelope = |from, to, message| Decoded::Message(Envelope { from: MemberId(from), to: MemberId(to), message });
    let filter = |received: Decoded| received.accept_from(MemberId(2), MemberId(1));
    let granted = Message::VoteGranted { term: Term(1) };
    assert_eq!(filter(envelope(2, 1, granted.clone())), Ok(Some(granted.clone())));
    assert_eq!(filter(envelope(2, 3, granted.clone())), Err(DropReason::WrongRecipient(MemberId(3))));
    assert_eq!(filter(envelope(3, 1, granted)), Err(DropReason::WrongSender(MemberId(3))));
    let read = Message::ReadIndex { origin: MemberId(3), token: Bytes::from_static(b"12345678") };
    assert_eq!(filter(envelope(3, 1, read.clone())), Ok(Some(read)));
    assert_eq!(filter(Decoded::LinkHeartbeat), Ok(None));
    let snapshot = Message::Snapshot { term: Term(1), snapshot: detcd_core::raft::Snapshot::default() };
    assert_eq!(filter(envelope(2, 1, snapshot)), Err(DropReason::SnapshotWithoutStore));
}

prop_compose! {
    /// Appends from leaders of increasing terms. Some continue the previous one, some repeat entries, and some jump.
    fn appends()(steps in vec((0u64..3, 0u64..4, 0usize..5, any::<u8>()), 1..20)) -> Vec<Message> {
        let (mut term, mut last) = (1, (0, 0));
        let mut messages = Vec::new();
        for (term_step, back, count, commit) in steps {
            term += term_step / 2;
            let index: u64 = last.0 - back.min(last.0) / 3;
            let previous = if index == 0 { (0, 0) } else { (index, if index == last.0 { last.1 } else { 1 }) };
            messages.push(append(term, previous, &vec![term; count], u64::from(commit)));
            last = if count == 0 { previous } else { (index + count as u64, term) };
        }
        messages
    }
}

proptest! {
    #[test]
    fn appends_round_trip_with_any_chunking(messages in appends(), step in 1usize..60) {
        let mut encoder = Encoder::new(Kind::Appends, MemberId(2), MemberId(1));
        let mut out = BytesMut::new();
        for message in &messages {
            encoder.encode(message, &mut out);
            encoder.heartbeat(&mut out);
        }
        let (decoded, result) = decode_stream(Kind::Appends, &out, step);
        prop_assert_eq!(result, Ok(()));
        let decoded: Vec<_> = decoded
            .into_iter()
            .filter_map(|received| received.accept_from(MemberId(2), MemberId(1)).unwrap())
            .collect();
        prop_assert_eq!(decoded, messages);
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in vec(any::<u8>(), 0..300), start in 0usize..2000) {
        let _ = fuzz_decode(&bytes);
        // The same bytes after a valid prefix.
        for (kind, name) in [(Kind::Appends, "msgapp.stream"), (Kind::Messages, "message.stream")] {
            let mut input = seed(kind, name);
            input.truncate(start);
            input.extend_from_slice(&bytes);
            let _ = fuzz_decode(&input);
        }
    }
}
