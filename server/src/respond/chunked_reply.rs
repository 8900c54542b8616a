//! A large answer to a range, encoded piece by piece as it is read.
//!
//! Gathered and encoded at once, a million keys would keep a thread of the runtime from everybody else, and be in memory twice. Protobuf's fields follow each other: the pieces'
//! bytes are the message's.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::{BufMut as _, Bytes};
use detcd_proto::etcdserverpb::RangeResponse;
use detcd_proto::mvccpb::KeyValue;
use prost::Message as _;
use tonic::Status;

/// Keys and values of a piece: it ends with the first that reaches beyond.
const PIECE_BYTES: usize = 64 * 1024;
/// Answers with fewer bytes of keys and values are encoded at once.
pub const LEAST_BYTES: usize = 2 * PIECE_BYTES;

/// In the extensions of a request: whoever sends its answer can send [`ChunkedReply`].
#[derive(Clone, Copy, Debug)]
pub struct AcceptsChunks;

/// In the extensions of a response: what is to be sent in place of its message. It is taken once; clones share what is left.
#[derive(Clone, Debug)]
pub struct ChunkedReply(Arc<Mutex<VecDeque<Bytes>>>);

/// The first keys and values of an answer, encoded.
#[derive(Debug, Default)]
pub struct Pieces {
    encoded: VecDeque<Bytes>,
    bytes: usize,
}

impl Pieces {
    /// Adds the next keys and values.
    pub fn extend(&mut self, kvs: impl IntoIterator<Item = KeyValue>) {
        let (mut piece, mut bytes) = (RangeResponse::default(), 0);
        for pair in kvs {
            bytes += pair.key.len() + pair.value.len();
            piece.kvs.push(pair);
            if PIECE_BYTES <= bytes {
                self.push(&std::mem::take(&mut piece));
                bytes = 0;
            }
        }
        self.push(&piece);
    }

    fn push(&mut self, piece: &RangeResponse) {
        let encoded = piece.encode_to_vec();
        self.bytes += encoded.len();
        if !encoded.is_empty() {
            self.encoded.push_back(encoded.into());
        }
    }

    /// Takes over the rest of the answer, which is left empty. `None`: there are no pieces, and `rest` is all of it.
    ///
    /// # Errors
    /// It is too long for any message.
    pub fn finish(mut self, rest: &mut RangeResponse) -> Result<Option<ChunkedReply>, Status> {
        if self.encoded.is_empty() {
            return Ok(None);
        }
        let RangeResponse { header, kvs, more, count } = std::mem::take(rest);
        self.extend(kvs);
        self.push(&RangeResponse { more, count, ..RangeResponse::default() });
        let head = RangeResponse { header, ..RangeResponse::default() }.encode_to_vec();
        let bytes = head.len() + self.bytes;
        let too_long = |_| Status::resource_exhausted(format!("grpc: message too large ({bytes} bytes)"));
        // One byte says that nothing is compressed.
        let mut first = vec![0];
        first.put_u32(u32::try_from(bytes).map_err(too_long)?);
        first.extend(head);
        self.encoded.push_front(first.into());
        Ok(Some(ChunkedReply(Arc::new(Mutex::new(self.encoded)))))
    }
}

impl ChunkedReply {
    /// The next bytes of the message with its prefix.
    #[must_use]
    pub fn next(&self) -> Option<Bytes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }
}

#[cfg(test)]
mod tests {
    use detcd_proto::etcdserverpb::ResponseHeader;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// One byte that says that nothing is compressed, and four for the length.
    const PREFIX_BYTES: usize = 5;

    fn pairs() -> impl Strategy<Value = Vec<KeyValue>> {
        let sizes = prop_oneof![0..2_000_usize, Just(PIECE_BYTES), 0..3 * PIECE_BYTES];
        let pair = (sizes, any::<i64>(), 0..3_i64).prop_map(|(size, revision, lease)| KeyValue {
            key: Bytes::from(size.to_string()),
            value: Bytes::from(vec![b'v'; size]),
            create_revision: revision,
            lease,
            ..KeyValue::default()
        });
        vec(pair, 0..40)
    }

    #[test]
    fn what_no_message_can_hold_is_refused() {
        let pieces = Pieces { encoded: [Bytes::from("as if")].into(), bytes: 1 << 32 };
        let refused = pieces.finish(&mut RangeResponse::default()).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
    }

    proptest! {
        #[test]
        fn pieces_are_the_message(kvs in pairs(), early in 0..40_usize, revision: i64, more: bool, count in 0..9_i64) {
            let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
            let whole = RangeResponse { header, kvs, more, count };
            let mut response = whole.clone();
            let (mut pieces, early) = (Pieces::default(), early.min(whole.kvs.len()));
            pieces.extend(response.kvs.drain(..early / 2));
            pieces.extend(response.kvs.drain(..early - early / 2));
            let Some(pieces) = pieces.finish(&mut response).unwrap() else {
                prop_assert!(early == 0 && response == whole);
                return Ok(());
            };
            let largest = whole.kvs.iter().map(KeyValue::encoded_len).max().unwrap_or(0);
            let mut sent = Vec::new();
            while let Some(piece) = pieces.next() {
                prop_assert!(piece.len() <= 2 * PIECE_BYTES + largest);
                sent.extend_from_slice(&piece);
            }
            let (prefix, message) = sent.split_at(PREFIX_BYTES);
            prop_assert_eq!(prefix, [&[0][..], &(message.len() as u32).to_be_bytes()].concat());
            prop_assert_eq!(message, whole.encode_to_vec());
        }
    }
}
