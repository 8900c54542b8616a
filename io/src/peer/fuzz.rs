//! Fuzz target that decodes arbitrary bytes as peer traffic. The regular tests call it too.
//!
//! It checks these invariants for any input:
//!
//! - Decoding terminates without a panic, in messages or a typed error.
//! - The result does not depend on how the input is split into chunks.
//! - Allocation is proportional to the bytes received.
//! - Every decoded message round-trips.
//! - A connection accepts only messages that its remote end may send.

use bytes::BytesMut;
use detcd_core::ids::MemberId;
use detcd_core::raft::Message;

use super::codec::{self, Decoded, DropReason, Envelope, Malformed};
use super::inbox::message_size;
use super::stream::{Decoder, Encoder, Kind};

const REMOTE: MemberId = MemberId(2);
const LOCAL: MemberId = MemberId(1);

/// The messages decoded from a stream, and the error that ended it, if any.
pub type DecodedStream = (Vec<Decoded>, Result<(), Malformed>);

/// Decodes the input as a single message, then everything after the first byte as each stream type. The first byte
/// selects the chunk size and the stream whose result is returned.
///
/// # Panics
/// If one of the invariants above is violated.
pub fn fuzz_decode(input: &[u8]) -> DecodedStream {
    if let Ok(Decoded::Message(Envelope { from, to, message })) = codec::decode(input.to_vec().into()) {
        let encoded = prost::Message::encode_to_vec(&codec::to_proto(from, to, &message));
        let received = Decoded::Message(Envelope { from, to, message });
        check_link(&received);
        assert_eq!(codec::decode(encoded.into()), Ok(received));
    }
    let (selector, bytes) = input.split_first().unwrap_or((&0, &[]));
    let step = usize::from(selector >> 1) + 1;
    let [appends, messages] = Kind::ALL.map(|kind| {
        let unsplit = decode_stream(kind, bytes, bytes.len().max(1));
        assert_eq!(decode_stream(kind, bytes, step), unsplit, "chunking must not change the result");
        assert_eq!(decode_stream(kind, bytes, 1), unsplit, "byte by byte");
        check_round_trip(kind, &unsplit.0);
        unsplit.0.iter().for_each(check_link);
        unsplit
    });
    if selector & 1 == 0 { appends } else { messages }
}

/// Decodes a stream, feeding it `step` bytes at a time.
pub fn decode_stream(kind: Kind, bytes: &[u8], step: usize) -> DecodedStream {
    let mut decoder = Decoder::new(kind, REMOTE, LOCAL);
    let mut decoded = Vec::new();
    for chunk in bytes.chunks(step) {
        decoder.feed(chunk);
        assert!(decoder.capacity() <= 1024 + 4 * bytes.len(), "no allocation based on a declared length");
        loop {
            match decoder.read() {
                Ok(Some(received)) => decoded.push(received),
                Ok(None) => break,
                Err(malformed) => return (decoded, Err(malformed)),
            }
        }
    }
    let sizes = decoded.iter().map(|received| match received {
        Decoded::Message(envelope) => message_size(&envelope.message),
        Decoded::LinkHeartbeat | Decoded::Dropped(_) => 0,
    });
    // The smallest entry takes 8 bytes on the append stream, or 2 in a full message, and about 60 in memory.
    assert!(sizes.sum::<usize>() <= 1024 + 256 * bytes.len());
    (decoded, Ok(()))
}

/// Checks that a connection drops exactly the messages with a wrong sender or recipient, and snapshots without a store.
/// Forwarded messages may carry their original sender.
fn check_link(received: &Decoded) {
    let actual = received.clone().accept_from(REMOTE, LOCAL);
    let expected = match received {
        Decoded::LinkHeartbeat => Ok(None),
        Decoded::Dropped(reason) => Err(*reason),
        Decoded::Message(Envelope { from, to, message }) => match message {
            Message::Snapshot { .. } => Err(DropReason::SnapshotWithoutStore),
            _ if *to != LOCAL => Err(DropReason::WrongRecipient(*to)),
            Message::Propose { .. } | Message::ReadIndex { .. } => Ok(Some(message.clone())),
            _ if *from != REMOTE => Err(DropReason::WrongSender(*from)),
            _ => Ok(Some(message.clone())),
        },
    };
    assert_eq!(actual, expected);
}

/// Checks that the decoded messages round-trip through the stream encoder.
fn check_round_trip(kind: Kind, decoded: &[Decoded]) {
    let mut encoder = Encoder::new(kind, REMOTE, LOCAL);
    let mut out = BytesMut::new();
    let mut sent = Vec::new();
    for received in decoded {
        match received {
            Decoded::Message(Envelope { message, .. }) => {
                encoder.encode(message, &mut out);
                sent.push(message.clone());
            }
            Decoded::LinkHeartbeat => encoder.heartbeat(&mut out),
            Decoded::Dropped(_) => {}
        }
    }
    let (round_tripped, result) = decode_stream(kind, &out, out.len().max(1));
    assert_eq!(result, Ok(()));
    let round_tripped = round_tripped.into_iter().filter_map(|received| match received {
        Decoded::Message(envelope) => Some(envelope.message),
        Decoded::LinkHeartbeat | Decoded::Dropped(_) => None,
    });
    assert_eq!(round_tripped.collect::<Vec<_>>(), sent);
}
