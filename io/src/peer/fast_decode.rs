//! A single-pass decoder for messages in the form that members normally send. It covers nearly all traffic; snapshots
//! and unusual encodings use the generated code.

use bytes::Bytes;
use detcd_proto::raftpb;

use super::limits;
use crate::codec::wire::{self, Value};

/// Decodes the message, or returns `None` if it needs the full decoder.
pub(super) fn parse(bytes: &Bytes) -> Option<raftpb::Message> {
    let mut message = raftpb::Message::default();
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        match wire::field(&mut rest)? {
            (1, Value::Varint(kind)) => message.r#type = Some(i32::try_from(kind).ok()?),
            (2, Value::Varint(to)) => message.to = Some(to),
            (3, Value::Varint(from)) => message.from = Some(from),
            (4, Value::Varint(term)) => message.term = Some(term),
            (5, Value::Varint(term)) => message.log_term = Some(term),
            (6, Value::Varint(index)) => message.index = Some(index),
            (7, Value::Bytes(encoded)) if message.entries.len() < limits::FRAME_ENTRIES_MAX => {
                message.entries.push(entry(bytes, encoded)?);
            }
            (8, Value::Varint(commit)) => message.commit = Some(commit),
            (10, Value::Varint(is_rejected @ 0..=1)) => message.reject = Some(is_rejected == 1),
            (11, Value::Varint(hint)) => message.reject_hint = Some(hint),
            (12, Value::Bytes(context)) => message.context = Some(bytes.slice_ref(context)),
            _ => return None,
        }
    }
    Some(message)
}

/// Decodes an entry from a subslice of `bytes`.
fn entry(bytes: &Bytes, encoded: &[u8]) -> Option<raftpb::Entry> {
    let mut entry = raftpb::Entry::default();
    let mut rest = encoded;
    while !rest.is_empty() {
        match wire::field(&mut rest)? {
            (1, Value::Varint(kind)) => entry.r#type = Some(i32::try_from(kind).ok()?),
            (2, Value::Varint(term)) => entry.term = Some(term),
            (3, Value::Varint(index)) => entry.index = Some(index),
            (4, Value::Bytes(data)) => entry.data = Some(bytes.slice_ref(data)),
            _ => return None,
        }
    }
    Some(entry)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;

    fn entries() -> impl Strategy<Value = raftpb::Entry> {
        use proptest::option::of;
        (of(any::<i32>()), of(any::<u64>()), of(any::<u64>()), of(proptest::collection::vec(any::<u8>(), 0..20)))
            .prop_map(|(r#type, term, index, data)| raftpb::Entry { r#type, term, index, data: data.map(Bytes::from) })
    }

    fn messages() -> impl Strategy<Value = raftpb::Message> {
        use proptest::option::of;
        let numbers = proptest::collection::vec(of(any::<u64>()), 7);
        let bytes = of(proptest::collection::vec(any::<u8>(), 0..20));
        let rest = (of(0_i32..30), numbers, of(any::<bool>()), bytes, proptest::collection::vec(entries(), 0..4));
        rest.prop_map(|(r#type, numbers, reject, context, entries)| raftpb::Message {
            r#type,
            to: numbers[0],
            from: numbers[1],
            term: numbers[2],
            log_term: numbers[3],
            index: numbers[4],
            commit: numbers[5],
            reject_hint: numbers[6],
            reject,
            context: context.map(Bytes::from),
            entries,
            ..raftpb::Message::default()
        })
    }

    proptest! {
        #[test]
        fn fast_decode_matches_prost(message in messages(), cut in 0usize..200, mutation in any::<(u16, u8)>()) {
            let bytes = message.encode_to_vec();
            let has_negative_type = message.entries.iter().any(|entry| entry.r#type.is_some_and(|kind| kind < 0));
            prop_assert_eq!(parse(&bytes.clone().into()), (!has_negative_type).then_some(message));
            // Any mutated input that the fast path accepts must also decode identically.
            let mut bytes = bytes;
            bytes.truncate(cut.max(1));
            if let Some(byte) = bytes.len().checked_sub(1).map(|last| usize::from(mutation.0).min(last)) {
                bytes[byte] = mutation.1;
            }
            if let Some(decoded) = parse(&bytes.clone().into()) {
                prop_assert_eq!(raftpb::Message::decode(&bytes[..]), Ok(decoded));
            }
        }
    }

    #[test]
    fn unusual_messages_fall_back_to_full_decoder() {
        let entries = |count: usize| Bytes::from([0x3a, 0].repeat(count));
        assert_eq!(parse(&entries(limits::FRAME_ENTRIES_MAX)).unwrap().entries.len(), limits::FRAME_ENTRIES_MAX);
        assert_eq!(parse(&entries(limits::FRAME_ENTRIES_MAX + 1)), None);
        for unusual in [&[0x4a, 0][..], &[0x72, 0], &[0x50, 2], &[0x0a, 0], &[0x78, 1], &[0x3a, 2, 0x28, 1]] {
            assert_eq!(parse(&Bytes::copy_from_slice(unusual)), None, "{unusual:?}");
        }
    }
}
