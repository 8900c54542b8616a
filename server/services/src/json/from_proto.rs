//! Streaming conversion from protobuf to JSON. Neither the input nor the output has to be in memory in full.
//!
//! The input may be split at any byte. It is this server's own output, encoded by prost. The elements of a repeated
//! field are therefore contiguous, and a list can be written incrementally.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use detcd_proto::schema::{Field, Kind, Message};

/// The input is not a valid encoding of the named message.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("invalid protobuf encoding of {0}")]
pub struct Malformed(&'static str);

/// Writes one message as JSON.
#[derive(Debug)]
pub struct JsonWriter {
    /// The unfinished messages, outermost first.
    stack: Vec<OpenMessage>,
    state: State,
    /// Input bytes consumed so far.
    position: usize,
}

#[derive(Debug)]
struct OpenMessage {
    message: &'static Message,
    end: usize,
    /// Field number of the repeated field being written.
    list: Option<u32>,
    is_empty: bool,
}

/// What the parser expects next.
#[derive(Clone, Copy, Debug)]
enum State {
    /// A varint, of which `bits` bits have been read.
    Varint { role: VarintRole, value: u64, bits: u32 },
    /// This many remaining bytes of a string field.
    Text(usize),
    /// The rest of a bytes field. Up to two bytes are held back to complete a base64 group.
    Bytes { remaining: usize, pending: [u8; 3], count: usize },
}

/// What a varint encodes.
#[derive(Clone, Copy, Debug)]
enum VarintRole {
    Key,
    Value(&'static Field),
    Length(&'static Field),
    /// An element of a packed repeated field, which ends at offset `end`.
    Element {
        field: &'static Field,
        end: usize,
        is_first: bool,
    },
}

impl State {
    const KEY: Self = Self::varint(VarintRole::Key);

    const fn varint(role: VarintRole) -> Self {
        Self::Varint { role, value: 0, bits: 0 }
    }
}

impl JsonWriter {
    /// Starts a message of `length` bytes.
    #[must_use]
    pub fn new(message: &'static Message, length: usize, out: &mut Vec<u8>) -> Self {
        let mut writer = Self { stack: Vec::new(), state: State::KEY, position: 0 };
        writer.open_message(message, length, out);
        writer.close_finished(out);
        writer
    }

    /// Number of input bytes still expected.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.stack.first().map_or(0, |outermost| outermost.end - self.position)
    }

    /// Converts the next chunk of input, which must not be longer than the rest of the message.
    ///
    /// # Errors
    /// The bytes are not a valid encoding of the message.
    pub fn write(&mut self, mut bytes: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
        assert!(bytes.len() <= self.remaining());
        let malformed = Malformed(self.stack.first().map_or("", |outermost| outermost.message.name));
        while !bytes.is_empty() {
            let consumed = match self.state {
                State::Varint { role, value, bits } => {
                    self.position += 1;
                    let value = value | u64::from(bytes[0] & 0x7f).checked_shl(bits).ok_or(malformed)?;
                    if bytes[0] < 0x80 {
                        self.state = self.on_varint(role, value, out).ok_or(malformed)?;
                    } else {
                        self.state = State::Varint { role, value, bits: bits + 7 };
                    }
                    1
                }
                State::Text(remaining) => {
                    let chunk = &bytes[..remaining.min(bytes.len())];
                    self.position += chunk.len();
                    write_escaped(chunk, out);
                    self.state =
                        self.continue_string(State::Text(remaining - chunk.len()), remaining - chunk.len(), out);
                    chunk.len()
                }
                State::Bytes { remaining, pending, count } => {
                    let chunk = &bytes[..remaining.min(bytes.len())];
                    self.position += chunk.len();
                    let remaining = remaining - chunk.len();
                    let (pending, count) = write_base64_chunk(pending, count, chunk, remaining == 0, out);
                    self.state = self.continue_string(State::Bytes { remaining, pending, count }, remaining, out);
                    chunk.len()
                }
            };
            bytes = &bytes[consumed..];
            if matches!(self.state, State::Varint { role: VarintRole::Key, bits: 0, .. }) {
                self.close_finished(out);
            }
            if self.stack.last().is_some_and(|open| open.end < self.position) {
                return Err(malformed);
            }
        }
        Ok(())
    }

    /// Continues a string or bytes field, or closes it if no bytes remain.
    fn continue_string(&self, next: State, remaining: usize, out: &mut Vec<u8>) -> State {
        if remaining > 0 {
            return next;
        }
        out.push(b'"');
        State::KEY
    }

    fn open_message(&mut self, message: &'static Message, length: usize, out: &mut Vec<u8>) {
        out.push(b'{');
        self.stack.push(OpenMessage { message, end: self.position + length, list: None, is_empty: true });
    }

    /// Closes every message whose last byte has been consumed.
    fn close_finished(&mut self, out: &mut Vec<u8>) {
        while let Some(finished) = self.stack.pop_if(|open| open.end == self.position) {
            out.extend_from_slice(if finished.list.is_some() { b"]}" } else { b"}" });
        }
    }

    /// Starts a field, or the next element of a repeated field.
    fn start_field(&mut self, field: &Field, out: &mut Vec<u8>) -> Option<()> {
        let open = self.stack.last_mut()?;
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
    fn on_varint(&mut self, role: VarintRole, value: u64, out: &mut Vec<u8>) -> Option<State> {
        let field = match role {
            VarintRole::Key => {
                let number = u32::try_from(value >> 3).ok()?;
                let field = self.stack.last()?.message.fields.iter().find(|field| field.number == number)?;
                return match value & 7 {
                    0 => Some(State::varint(VarintRole::Value(field))),
                    2 => Some(State::varint(VarintRole::Length(field))),
                    _ => None,
                };
            }
            VarintRole::Value(field) => {
                self.start_field(field, out)?;
                write_number(field.kind, value, out)?;
                return Some(State::KEY);
            }
            VarintRole::Element { field: packed_field, end, is_first } => {
                if !is_first {
                    out.push(b',');
                }
                write_number(packed_field.kind, value, out)?;
                let next_element = State::varint(VarintRole::Element { field: packed_field, end, is_first: false });
                return Some(if self.position < end { next_element } else { State::KEY });
            }
            VarintRole::Length(field) => field,
        };
        let length = usize::try_from(value).ok().filter(|length| *length <= self.remaining())?;
        let end = self.position + length;
        match field.kind {
            Kind::Message(message) => {
                self.start_field(field, out)?;
                self.open_message(message, length, out);
                Some(State::KEY)
            }
            Kind::Text | Kind::Bytes => {
                self.start_field(field, out)?;
                out.push(b'"');
                let next = if matches!(field.kind, Kind::Text) {
                    State::Text(length)
                } else {
                    State::Bytes { remaining: length, pending: [0; 3], count: 0 }
                };
                Some(self.continue_string(next, length, out))
            }
            _ if length == 0 => Some(State::KEY),
            _ => {
                self.start_field(field, out)?;
                Some(State::varint(VarintRole::Element { field, end, is_first: true }))
            }
        }
    }
}

fn write_number(kind: Kind, value: u64, out: &mut Vec<u8>) -> Option<()> {
    // A negative 32-bit value is sign-extended to 64 bits on the wire.
    let low_bits = value as u32;
    let text = match kind {
        Kind::Bool => (value != 0).to_string(),
        Kind::Int32 => low_bits.cast_signed().to_string(),
        Kind::Uint32 => low_bits.to_string(),
        Kind::Int64 => format!("\"{}\"", value.cast_signed()),
        Kind::Uint64 => format!("\"{value}\""),
        Kind::Enum(names) => {
            let number = low_bits.cast_signed();
            let name = names.iter().find(|(_, candidate)| *candidate == number);
            name.map_or_else(|| number.to_string(), |(name, _)| format!("\"{name}\""))
        }
        Kind::Text | Kind::Bytes | Kind::Message(_) => return None,
    };
    out.extend_from_slice(text.as_bytes());
    Some(())
}

/// Writes a chunk of a string. Only single-byte characters need escaping, so the string may be split anywhere.
fn write_escaped(chunk: &[u8], out: &mut Vec<u8>) {
    for byte in chunk {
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
fn write_base64_chunk(
    mut pending: [u8; 3],
    mut count: usize,
    mut chunk: &[u8],
    is_last: bool,
    out: &mut Vec<u8>,
) -> ([u8; 3], usize) {
    while (1..3).contains(&count)
        && let Some((first, rest)) = chunk.split_first()
    {
        (pending[count], count, chunk) = (*first, count + 1, rest);
    }
    if count == 3 || is_last {
        append_base64(&pending[..count], out);
        count = 0;
    }
    let encodable = if is_last { chunk.len() } else { chunk.len() - chunk.len() % 3 };
    append_base64(&chunk[..encodable], out);
    for byte in &chunk[encodable..] {
        (pending[count], count) = (*byte, count + 1);
    }
    (pending, count)
}

fn append_base64(bytes: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + 4 * bytes.len().div_ceil(3), 0);
    STANDARD.encode_slice(bytes, &mut out[start..]).expect("the buffer has the encoded length");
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
        for chunk in bytes.chunks(size) {
            writer.write(chunk, &mut out)?;
        }
        assert_eq!(writer.remaining(), 0);
        Ok(String::from_utf8(out).expect("JSON output is UTF-8"))
    }

    /// Encodes an arbitrary message, driven by the bytes of `script`.
    fn arbitrary_message(message: &Message, script: &mut impl Iterator<Item = u8>, depth: usize) -> Vec<u8> {
        let mut out = Vec::new();
        for field in message.fields {
            let count = script.next().unwrap_or(0) % if field.is_repeated { 4 } else { 2 };
            for _ in 0..count {
                let choice = script.next().unwrap_or(0);
                let number =
                    [0, 1, 2, 300, i32::MAX as u64, u64::MAX, i64::MIN as u64, 1 << 40][usize::from(choice % 8)];
                let number = match field.kind {
                    Kind::Bool => number & 1,
                    Kind::Uint32 => number & u64::from(u32::MAX),
                    Kind::Int32 | Kind::Enum(_) => i64::from(number as i32) as u64,
                    Kind::Int64 | Kind::Uint64 => number,
                    Kind::Text | Kind::Bytes | Kind::Message(_) => {
                        let payload = match field.kind {
                            Kind::Message(_) if depth == 0 => continue,
                            Kind::Message(message) => arbitrary_message(message, script, depth - 1),
                            Kind::Text => "a\"\\\u{1}\n\r\té😀/"[..[0, 1, 5, 9, 13][usize::from(choice % 5)]].into(),
                            _ => script.take(usize::from(choice % 9)).collect(),
                        };
                        encode_key(field.number, WireType::LengthDelimited, &mut out);
                        encode_varint(payload.len() as u64, &mut out);
                        out.extend_from_slice(&payload);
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
        fn json_matches_reference_and_round_trips(
            index in 0..2 * METHODS.len(),
            script in proptest::collection::vec(any::<u8>(), 0..200),
            size in 1..40_usize,
        ) {
            let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap();
            let method = &METHODS[index / 2];
            let message = if index % 2 == 0 { method.input } else { method.output };
            let non_canonical = arbitrary_message(message, &mut script.into_iter(), 4);
            let reference = DynamicMessage::decode(pool.get_message_by_name(message.name).unwrap(), &non_canonical[..]).unwrap();
            let bytes = reference.encode_to_vec();
            let json_text = json(message, &bytes, size).unwrap();
            let actual: serde_json::Value = serde_json::from_str(&json_text).unwrap();
            let options = SerializeOptions::new().use_proto_field_name(true);
            let expected = reference.serialize_with_options(serde_json::value::Serializer, &options).unwrap();
            prop_assert_eq!(actual, expected);
            let mut round_tripped = Vec::new();
            prop_assert_eq!(encode(json_text.as_bytes(), message, &mut round_tripped), Ok(()));
            prop_assert_eq!(round_tripped, bytes);
        }

        #[test]
        fn arbitrary_input_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..60), size in 1..9_usize) {
            for method in METHODS {
                let mut out = Vec::new();
                let mut writer = JsonWriter::new(method.output, bytes.len(), &mut out);
                let _ = bytes.chunks(size).try_for_each(|chunk| writer.write(chunk, &mut out));
            }
        }
    }

    #[test]
    fn malformed_protobuf_is_rejected() {
        let range = METHODS.iter().find(|method| method.path.ends_with("/Range")).unwrap().output;
        let expected = Err(Malformed("etcdserverpb.RangeResponse"));
        // An unknown field, an unsupported wire type, and fields that overrun their enclosing message.
        for bytes in [&[0x78, 1][..], &[0x25, 0, 0, 0, 0], &[0x0a, 3, 8], &[0x0a, 2, 8, 0x80, 1]] {
            assert_eq!(json(range, bytes, 9), expected, "{bytes:?}");
        }
        assert_eq!(json(range, &[0x0a, 0, 0x20, 5], 1).as_deref(), Ok(r#"{"header":{},"count":"5"}"#));
    }
}
