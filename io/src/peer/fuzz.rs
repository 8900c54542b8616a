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

use super::codec::{self, Dropped, Envelope, Malformed, Received};
use super::inbox::message_size;
use super::stream::{Decoder, Encoder, Kind};

const REMOTE: MemberId = MemberId(2);
const LOCAL: MemberId = MemberId(1);

/// The messages decoded from a stream, and the error that ended it, if any.
pub type Heard = (Vec<Received>, Result<(), Malformed>);

/// Decodes the input as a single message, then everything after the first byte as each stream type. The first byte
/// selects the chunk size and the stream whose result is returned.
///
/// # Panics
/// If one of the invariants above is violated.
pub fn listen(input: &[u8]) -> Heard {
    if let Ok(Received::Message(Envelope { from, to, message })) = codec::read(input.to_vec().into()) {
        let again = prost::Message::encode_to_vec(&codec::wire(from, to, &message));
        let received = Received::Message(Envelope { from, to, message });
        check_link(&received);
        assert_eq!(codec::read(again.into()), Ok(received));
    }
    let (head, bytes) = input.split_first().unwrap_or((&0, &[]));
    let step = usize::from(head >> 1) + 1;
    let [appends, messages] = Kind::ALL.map(|kind| {
        let whole = hear(kind, bytes, bytes.len().max(1));
        assert_eq!(hear(kind, bytes, step), whole, "however it is cut");
        assert_eq!(hear(kind, bytes, 1), whole, "byte by byte");
        check_again(kind, &whole.0);
        whole.0.iter().for_each(check_link);
        whole
    });
    if head & 1 == 0 { appends } else { messages }
}

/// Decodes a stream, feeding it `step` bytes at a time.
pub fn hear(kind: Kind, bytes: &[u8], step: usize) -> Heard {
    let mut decoder = Decoder::new(kind, REMOTE, LOCAL);
    let mut heard = Vec::new();
    for chunk in bytes.chunks(step) {
        decoder.feed(chunk);
        assert!(decoder.capacity() <= 1024 + 4 * bytes.len(), "nothing is set aside for what was only announced");
        loop {
            match decoder.read() {
                Ok(Some(received)) => heard.push(received),
                Ok(None) => break,
                Err(malformed) => return (heard, Err(malformed)),
            }
        }
    }
    let sizes = heard.iter().map(|received| match received {
        Received::Message(envelope) => message_size(&envelope.message),
        Received::LinkHeartbeat | Received::Dropped(_) => 0,
    });
    // The smallest entry takes 8 bytes on the append stream, or 2 in a full message, and about 60 in memory.
    assert!(sizes.sum::<usize>() <= 1024 + 256 * bytes.len());
    (heard, Ok(()))
}

/// Checks that a connection drops exactly the messages with a wrong sender or recipient, and snapshots without a store.
/// Forwarded messages may carry their original sender.
fn check_link(received: &Received) {
    let taken = received.clone().over_link(REMOTE, LOCAL);
    let expected = match received {
        Received::LinkHeartbeat => Ok(None),
        Received::Dropped(why) => Err(*why),
        Received::Message(Envelope { from, to, message }) => match message {
            Message::Snapshot { .. } => Err(Dropped::SnapshotAlone),
            _ if *to != LOCAL => Err(Dropped::ForAnother(*to)),
            Message::Propose { .. } | Message::ReadIndex { .. } => Ok(Some(message.clone())),
            _ if *from != REMOTE => Err(Dropped::OfAnother(*from)),
            _ => Ok(Some(message.clone())),
        },
    };
    assert_eq!(taken, expected);
}

/// Checks that the decoded messages round-trip through the stream encoder.
fn check_again(kind: Kind, heard: &[Received]) {
    let mut encoder = Encoder::new(kind, REMOTE, LOCAL);
    let mut out = BytesMut::new();
    let mut said = Vec::new();
    for received in heard {
        match received {
            Received::Message(Envelope { message, .. }) => {
                encoder.put(message, &mut out);
                said.push(message.clone());
            }
            Received::LinkHeartbeat => encoder.heartbeat(&mut out),
            Received::Dropped(_) => {}
        }
    }
    let (again, ended) = hear(kind, &out, out.len().max(1));
    assert_eq!(ended, Ok(()));
    let again = again.into_iter().filter_map(|received| match received {
        Received::Message(envelope) => Some(envelope.message),
        Received::LinkHeartbeat | Received::Dropped(_) => None,
    });
    assert_eq!(again.collect::<Vec<_>>(), said);
}
