//! Checks a message's size before decoding it. Repeated fields are counted first, because two encoded bytes can expand
//! a hundredfold in memory.

use super::codec::Malformed;
use super::limits;
use crate::codec::wire::{self, Value};

const ENTRIES: u64 = 7;
const SNAPSHOT: u64 = 9;
const RESPONSES: u64 = 14;
/// A field of `Snapshot`. The others are fields of `Message`.
const METADATA: u64 = 2;

/// Rejects input that would expand to much more than its encoded size.
pub(super) fn check(message: &[u8]) -> Result<(), Malformed> {
    let (mut entries, mut configuration) = (0, 0);
    for field in Fields(message) {
        let (number, body) = field?;
        match number {
            ENTRIES => entries += 1,
            SNAPSHOT => configuration += metadata_bytes(body)?,
            // Nested response messages are process-local.
            RESPONSES => return Err(Malformed::Field(RESPONSES)),
            _ => {}
        }
    }
    check_limit("entries", entries, limits::FRAME_ENTRIES_MAX)?;
    check_limit("configuration bytes", configuration, limits::CONFIGURATION_BYTES_MAX)
}

fn metadata_bytes(snapshot: &[u8]) -> Result<usize, Malformed> {
    let mut bytes = 0;
    for field in Fields(snapshot) {
        let (number, body) = field?;
        if number == METADATA {
            bytes += body.len();
        }
    }
    Ok(bytes)
}

pub(super) const fn check_limit(what: &'static str, actual: usize, limit: usize) -> Result<(), Malformed> {
    if actual <= limit { Ok(()) } else { Err(Malformed::TooLarge { what, actual: actual as u64, limit: limit as u64 }) }
}

/// Iterates over a protobuf message's field numbers, with the bytes of length-delimited fields.
struct Fields<'a>(&'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u64, &'a [u8]), Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = wire::field(&mut self.0).map(|(number, value)| match value {
            Value::Bytes(bytes) => (number, bytes),
            Value::Varint(_) | Value::Fixed(_) => (number, &[][..]),
        });
        if field.is_none() {
            self.0 = &[];
        }
        Some(field.ok_or_else(|| Malformed::Protobuf("truncated field".to_owned())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expanding_input_is_rejected_before_decoding() {
        let entries = |count: usize| [0x3a, 0].repeat(count);
        assert_eq!(check(&entries(limits::FRAME_ENTRIES_MAX)), Ok(()));
        assert!(matches!(
            check(&entries(limits::FRAME_ENTRIES_MAX + 1)),
            Err(Malformed::TooLarge { what: "entries", .. })
        ));
        assert_eq!(check(&[0x72, 0]), Err(Malformed::Field(14)));
        // Repeated snapshot fields are merged when decoded, so their configuration sizes add up.
        let metadata = [&[0x4a, 0x84, 0x01, 0x12, 0x81, 0x01][..], &[0; 129]].concat();
        assert_eq!(check(&metadata), Ok(()));
        assert!(check(&metadata.repeat(600)).is_err());
    }

    #[test]
    fn truncated_fields_and_groups_are_rejected() {
        for bytes in [&[0x08][..], &[0x3a, 5, 1], &[0xff], &[0x0b, 0x0c], &[0x09, 1], &[0x0d, 1], &[0x08; 1]] {
            assert!(check(bytes).is_err(), "{bytes:?}");
        }
        assert!(check(&[[0x80; 10].as_slice(), &[1]].concat()).is_err());
        assert_eq!(check(&[0x08, 3, 0x0d, 1, 2, 3, 4, 0x09, 1, 2, 3, 4, 5, 6, 7, 8]), Ok(()));
    }
}
