//! Streaming conversion from protobuf to JSON. Neither the input nor the output has to be in memory in full.
//!
//! The input may be split at any byte. It is this server's own output, encoded by prost. The elements of a repeated
//! field are therefore contiguous, and a list can be written incrementally.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use detcd_proto::schema::{Field, Kind, Message};

/// The input is not a valid encoding of the named message.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("these are not the bytes of {0}")]
pub struct Malformed(&'static str);

/// Writes one message as JSON.
#[derive(Debug)]
pub struct JsonWriter {
    /// The unfinished messages, outermost first.
    open: Vec<Open>,
    next: Next,
    /// Input bytes consumed so far.
    position: usize,
}

#[derive(Debug)]
struct Open {
    message: &'static Message,
    end: usize,
    /// Field number of the repeated field being written.
    list: Option<u32>,
    is_empty: bool,
}

/// What the parser expects next.
#[derive(Clone, Copy, Debug)]
enum Next {
    /// A varint, of which `bits` bits have been read.
    Number { means: Means, value: u64, bits: u32 },
    /// This many remaining bytes of a string field.
    Text(usize),
    /// The rest of a bytes field. Up to two bytes are held back to complete a base64 group.
    Bytes { left: usize, held: [u8; 3], count: usize },
}

/// What a varint encodes.
#[derive(Clone, Copy, Debug)]
enum Means {
    Key,
    Value(&'static Field),
    Length(&'static Field),
    /// An element of a packed repeated field, which ends at offset `end`.
    Element {
        of: &'static Field,
        end: usize,
        is_first: bool,
    },
}

impl Next {
    const KEY: Self = Self::number(Means::Key);

    const fn number(means: Means) -> Self {
        Self::Number { means, value: 0, bits: 0 }
    }
}

impl JsonWriter {
    /// Starts a message of `length` bytes.
    #[must_use]
    pub fn new(message: &'static Message, length: usize, out: &mut Vec<u8>) -> Self {
        let mut writer = Self { open: Vec::new(), next: Next::KEY, position: 0 };
        writer.open(message, length, out);
        writer.close(out);
        writer
    }

    /// Number of input bytes still expected.
    #[must_use]
    pub fn left(&self) -> usize {
        self.open.first().map_or(0, |whole| whole.end - self.position)
    }

    /// Converts the next chunk of input, which must not be longer than the rest of the message.
    ///
    /// # Errors
    /// The bytes are not a valid encoding of the message.
    pub fn write(&mut self, mut bytes: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
        assert!(bytes.len() <= self.left());
        let malformed = Malformed(self.open.first().map_or("", |whole| whole.message.name));
        while !bytes.is_empty() {
            let taken = match self.next {
                Next::Number { means, value, bits } => {
                    self.position += 1;
                    let value = value | u64::from(bytes[0] & 0x7f).checked_shl(bits).ok_or(malformed)?;
                    if bytes[0] < 0x80 {
                        self.next = self.number(means, value, out).ok_or(malformed)?;
                    } else {
                        self.next = Next::Number { means, value, bits: bits + 7 };
                    }
                    1
                }
                Next::Text(left) => {
                    let part = &bytes[..left.min(bytes.len())];
                    self.position += part.len();
                    text(part, out);
                    self.next = self.rest(Next::Text(left - part.len()), left - part.len(), out);
                    part.len()
                }
                Next::Bytes { left, held, count } => {
                    let part = &bytes[..left.min(bytes.len())];
                    self.position += part.len();
                    let left = left - part.len();
                    let (held, count) = base64((held, count), part, left == 0, out);
                    self.next = self.rest(Next::Bytes { left, held, count }, left, out);
                    part.len()
                }
            };
            bytes = &bytes[taken..];
            if matches!(self.next, Next::Number { means: Means::Key, bits: 0, .. }) {
                self.close(out);
            }
            if self.open.last().is_some_and(|open| open.end < self.position) {
                return Err(malformed);
            }
        }
        Ok(())
    }

    /// Continues a string or bytes field, or closes it if no bytes remain.
    fn rest(&self, next: Next, left: usize, out: &mut Vec<u8>) -> Next {
        if left > 0 {
            return next;
        }
        out.push(b'"');
        Next::KEY
    }

    fn open(&mut self, message: &'static Message, length: usize, out: &mut Vec<u8>) {
        out.push(b'{');
        self.open.push(Open { message, end: self.position + length, list: None, is_empty: true });
    }

    /// Closes every message whose last byte has been consumed.
    fn close(&mut self, out: &mut Vec<u8>) {
        while let Some(ended) = self.open.pop_if(|open| open.end == self.position) {
            out.extend_from_slice(if ended.list.is_some() { b"]}" } else { b"}" });
        }
    }

    /// Starts a field, or the next element of a repeated field.
    fn begin(&mut self, field: &Field, out: &mut Vec<u8>) -> Option<()> {
        let open = self.open.last_mut()?;
        if open.list == Some(field.number) {
            out.push(b',');
            return Some(());
        }
        if open.list.take().is_some() {
            out.push(b']');
        }
        if !std::mem::replace(&mut open.is_empty, false) {
            out.push(b',');
        }
        out.push(b'"');
        out.extend_from_slice(field.name.as_bytes());
        out.extend_from_slice(b"\":");
        if field.is_repeated {
            open.list = Some(field.number);
            out.push(b'[');
        }
        Some(())
    }

    /// Handles a complete varint. Returns `None` if it is invalid here.
    fn number(&mut self, means: Means, value: u64, out: &mut Vec<u8>) -> Option<Next> {
        let field = match means {
            Means::Key => {
                let number = u32::try_from(value >> 3).ok()?;
                let field = self.open.last()?.message.fields.iter().find(|field| field.number == number)?;
                return match value & 7 {
                    0 => Some(Next::number(Means::Value(field))),
                    2 => Some(Next::number(Means::Length(field))),
                    _ => None,
                };
            }
            Means::Value(field) => {
                self.begin(field, out)?;
                write_number(field.kind, value, out)?;
                return Some(Next::KEY);
            }
            Means::Element { of, end, is_first } => {
                if !is_first {
                    out.push(b',');
                }
                write_number(of.kind, value, out)?;
                let more = Next::number(Means::Element { of, end, is_first: false });
                return Some(if self.position < end { more } else { Next::KEY });
            }
            Means::Length(field) => field,
        };
        let length = usize::try_from(value).ok().filter(|length| *length <= self.left())?;
        let end = self.position + length;
        match field.kind {
            Kind::Message(message) => {
                self.begin(field, out)?;
                self.open(message, length, out);
                Some(Next::KEY)
            }
            Kind::Text | Kind::Bytes => {
                self.begin(field, out)?;
                out.push(b'"');
                let next = if matches!(field.kind, Kind::Text) {
                    Next::Text(length)
                } else {
                    Next::Bytes { left: length, held: [0; 3], count: 0 }
                };
                Some(self.rest(next, length, out))
            }
            _ if length == 0 => Some(Next::KEY),
            _ => {
                self.begin(field, out)?;
                Some(Next::number(Means::Element { of: field, end, is_first: true }))
            }
        }
    }
}

fn write_number(kind: Kind, value: u64, out: &mut Vec<u8>) -> Option<()> {
    // A negative 32-bit value is sign-extended to 64 bits on the wire.
    let short = value as u32;
    let text = match kind {
        Kind::Bool => (value != 0).to_string(),
        Kind::Int32 => short.cast_signed().to_string(),
        Kind::Uint32 => short.to_string(),
        Kind::Int64 => format!("\"{}\"", value.cast_signed()),
        Kind::Uint64 => format!("\"{value}\""),
        Kind::Enum(names) => {
            let number = short.cast_signed();
            let name = names.iter().find(|(_, known)| *known == number);
            name.map_or_else(|| number.to_string(), |(name, _)| format!("\"{name}\""))
        }
        Kind::Text | Kind::Bytes | Kind::Message(_) => return None,
    };
    out.extend_from_slice(text.as_bytes());
    Some(())
}

/// Writes a chunk of a string. Only single-byte characters need escaping, so the string may be split anywhere.
fn text(part: &[u8], out: &mut Vec<u8>) {
    for byte in part {
        match byte {
            b'"' | b'\\' => out.extend_from_slice(&[b'\\', *byte]),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            0..b' ' => out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
            _ => out.push(*byte),
        }
    }
}

/// Base64-encodes a chunk. Encoding works on groups of three bytes, so one or two may be held back for the next call.
fn base64(
    (mut held, mut count): ([u8; 3], usize),
    mut part: &[u8],
    is_last: bool,
    out: &mut Vec<u8>,
) -> ([u8; 3], usize) {
    while (1..3).contains(&count)
        && let Some((first, rest)) = part.split_first()
    {
        (held[count], count, part) = (*first, count + 1, rest);
    }
    if count == 3 || is_last {
        letters(&held[..count], out);
        count = 0;
    }
    let now = if is_last { part.len() } else { part.len() - part.len() % 3 };
    letters(&part[..now], out);
    for byte in &part[now..] {
        (held[count], count) = (*byte, count + 1);
    }
    (held, count)
}

fn letters(bytes: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + 4 * bytes.len().div_ceil(3), 0);
    STANDARD.encode_slice(bytes, &mut out[start..]).expect("four letters for three bytes");
}

#[cfg(test)]
mod tests {
    use detcd_proto::FILE_DESCRIPTOR_SET;
    use detcd_proto::schema::METHODS;
    use proptest::prelude::*;
    use prost::Message as _;
    use prost::encoding::{WireType, encode_key, encode_varint};
    use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};

    use super::super::to_proto::encode;
    use super::*;

    /// Converts a message to JSON, feeding it in chunks of `size` bytes.
    fn json(message: &'static Message, bytes: &[u8], size: usize) -> Result<String, Malformed> {
        let mut out = Vec::new();
        let mut writer = JsonWriter::new(message, bytes.len(), &mut out);
        for piece in bytes.chunks(size) {
            writer.write(piece, &mut out)?;
        }
        assert_eq!(writer.left(), 0);
        Ok(String::from_utf8(out).expect("texts are UTF-8"))
    }

    /// Encodes an arbitrary message, driven by the bytes of `script`.
    fn fill(message: &Message, script: &mut impl Iterator<Item = u8>, depth: usize) -> Vec<u8> {
        let mut out = Vec::new();
        for field in message.fields {
            let count = script.next().unwrap_or(0) % if field.is_repeated { 4 } else { 2 };
            for _ in 0..count {
                let drawn = script.next().unwrap_or(0);
                let number =
                    [0, 1, 2, 300, i32::MAX as u64, u64::MAX, i64::MIN as u64, 1 << 40][usize::from(drawn % 8)];
                let number = match field.kind {
                    Kind::Bool => number & 1,
                    Kind::Uint32 => number & u64::from(u32::MAX),
                    Kind::Int32 | Kind::Enum(_) => i64::from(number as i32) as u64,
                    Kind::Int64 | Kind::Uint64 => number,
                    Kind::Text | Kind::Bytes | Kind::Message(_) => {
                        let inside = match field.kind {
                            Kind::Message(_) if depth == 0 => continue,
                            Kind::Message(message) => fill(message, script, depth - 1),
                            Kind::Text => "a\"\\\u{1}\n\r\té😀/"[..[0, 1, 5, 9, 13][usize::from(drawn % 5)]].into(),
                            _ => script.take(usize::from(drawn % 9)).collect(),
                        };
                        encode_key(field.number, WireType::LengthDelimited, &mut out);
                        encode_varint(inside.len() as u64, &mut out);
                        out.extend_from_slice(&inside);
                        continue;
                    }
                };
                encode_key(field.number, WireType::Varint, &mut out);
                encode_varint(number, &mut out);
            }
        }
        out
    }

    proptest! {
        /// The reference is prost-reflect, which holds the whole message in memory.
        #[test]
        fn any_message_is_what_its_twin_says_and_comes_back(
            at in 0..2 * METHODS.len(),
            script in proptest::collection::vec(any::<u8>(), 0..200),
            size in 1..40_usize,
        ) {
            let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap();
            let method = &METHODS[at / 2];
            let message = if at % 2 == 0 { method.input } else { method.output };
            let sloppy = fill(message, &mut script.into_iter(), 4);
            let twin = DynamicMessage::decode(pool.get_message_by_name(message.name).unwrap(), &sloppy[..]).unwrap();
            let bytes = twin.encode_to_vec();
            let written = json(message, &bytes, size).unwrap();
            let ours: serde_json::Value = serde_json::from_str(&written).unwrap();
            let options = SerializeOptions::new().use_proto_field_name(true);
            let theirs = twin.serialize_with_options(serde_json::value::Serializer, &options).unwrap();
            prop_assert_eq!(ours, theirs);
            let mut back = Vec::new();
            prop_assert_eq!(encode(written.as_bytes(), message, &mut back), Ok(()));
            prop_assert_eq!(back, bytes);
        }

        #[test]
        fn any_bytes_are_refused_or_written(bytes in proptest::collection::vec(any::<u8>(), 0..60), size in 1..9_usize) {
            for method in METHODS {
                let mut out = Vec::new();
                let mut writer = JsonWriter::new(method.output, bytes.len(), &mut out);
                let _ = bytes.chunks(size).try_for_each(|piece| writer.write(piece, &mut out));
            }
        }
    }

    #[test]
    fn bytes_that_mean_something_else_are_refused() {
        let range = METHODS.iter().find(|method| method.path.ends_with("/Range")).unwrap().output;
        let refused = Err(Malformed("etcdserverpb.RangeResponse"));
        // An unknown field, an unsupported wire type, and fields that overrun their enclosing message.
        for bytes in [&[0x78, 1][..], &[0x25, 0, 0, 0, 0], &[0x0a, 3, 8], &[0x0a, 2, 8, 0x80, 1]] {
            assert_eq!(json(range, bytes, 9), refused, "{bytes:?}");
        }
        assert_eq!(json(range, &[0x0a, 0, 0x20, 5], 1).as_deref(), Ok(r#"{"header":{},"count":"5"}"#));
    }
}
