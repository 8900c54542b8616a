//! A minimal protobuf field reader, for inspecting a message without decoding it. Encoders use `prost::encoding`.

/// The value of a field, by wire type.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Value<'a> {
    /// A varint of one to ten bytes.
    Varint(u64),
    /// A length-delimited value: bytes or a nested message.
    Bytes(&'a [u8]),
    /// A 32-bit or 64-bit value. Peer messages have none.
    Fixed(&'a [u8]),
}

/// Consumes a varint. `None` if it is truncated or overflows.
#[inline]
pub(crate) fn varint(bytes: &mut &[u8]) -> Option<u64> {
    if let [byte @ ..0x80, rest @ ..] = *bytes {
        *bytes = rest;
        return Some(u64::from(*byte));
    }
    multibyte_varint(bytes)
}

fn multibyte_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for (index, byte) in bytes.iter().enumerate().take(10) {
        value |= u64::from(byte & 0x7f) << (7 * index);
        if *byte < 0x80 {
            // The tenth byte may contribute only one bit.
            let fits = index < 9 || *byte < 2;
            *bytes = &bytes[index + 1..];
            return fits.then_some(value);
        }
    }
    None
}

/// Consumes a field and returns its number and value. `None` if it is malformed or a group, which no message uses.
#[inline]
pub fn field<'a>(bytes: &mut &'a [u8]) -> Option<(u64, Value<'a>)> {
    let key = varint(bytes)?;
    let value = match key & 7 {
        0 => Value::Varint(varint(bytes)?),
        1 => Value::Fixed(take(bytes, 8)?),
        2 => {
            let length = usize::try_from(varint(bytes)?).ok()?;
            Value::Bytes(take(bytes, length)?)
        }
        5 => Value::Fixed(take(bytes, 4)?),
        _ => return None,
    };
    Some((key >> 3, value))
}

fn take<'a>(bytes: &mut &'a [u8], length: usize) -> Option<&'a [u8]> {
    let (head, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(head)
}

#[cfg(test)]
mod tests {
    use prost::encoding::{encode_varint, encoded_len_varint};

    use super::*;

    #[test]
    fn varints_round_trip() {
        for shift in 0..64 {
            for value in [(1_u64 << shift) - 1, 1 << shift, (1 << shift) + 1, u64::MAX - shift] {
                let mut encoded = Vec::new();
                encode_varint(value, &mut encoded);
                encoded.push(0x80);
                let mut rest = &encoded[..];
                assert_eq!(varint(&mut rest), Some(value));
                assert_eq!(rest, [0x80]);
                assert_eq!(varint(&mut &encoded[..encoded_len_varint(value) - 1]), None, "{value} truncated");
            }
        }
        assert_eq!(varint(&mut &[&[0xff; 9][..], &[2]].concat()[..]), None, "more than 64 bits");
        assert_eq!(varint(&mut &[&[0x80; 10][..], &[1]].concat()[..]), None, "more than ten bytes");
    }

    #[test]
    fn fields_of_each_wire_type_are_decoded() {
        let mut rest = &[0x08, 3, 0x0d, 1, 2, 3, 4, 0x09, 1, 2, 3, 4, 5, 6, 7, 8, 0x3a, 2, 7, 9, 0x0b][..];
        assert_eq!(field(&mut rest), Some((1, Value::Varint(3))));
        assert_eq!(field(&mut rest), Some((1, Value::Fixed(&[1, 2, 3, 4]))));
        assert_eq!(field(&mut rest), Some((1, Value::Fixed(&[1, 2, 3, 4, 5, 6, 7, 8]))));
        assert_eq!(field(&mut rest), Some((7, Value::Bytes(&[7, 9]))));
        assert_eq!(field(&mut rest), None, "a group");
        for truncated in [&[0x08][..], &[0x3a, 5, 1], &[0xff], &[0x09, 1], &[0x0d, 1], &[]] {
            assert_eq!(field(&mut &*truncated), None, "{truncated:?}");
        }
    }
}
