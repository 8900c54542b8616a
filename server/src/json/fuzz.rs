//! Fuzzing entry point for JSON requests, also run by a test on stable Rust.
//!
//! The first line of the input is a method path, and the rest is the request body. For any input:
//! - Parsing terminates without a panic, and yields messages or a descriptive error.
//! - The result does not depend on how the input is split into chunks.
//! - A message converted back to JSON encodes to the same message.

use bytes::Bytes;
use detcd_proto::schema::{METHODS, Message};

use super::from_proto::JsonWriter;
use super::to_proto::encode;
use super::values::Values;

/// Value size limit, larger than any fuzzer input.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// Parses the input, and returns the JSON of each message or its error.
///
/// # Panics
/// If one of the invariants in the module documentation is violated.
#[must_use]
pub fn ask(input: &[u8]) -> Vec<Result<String, String>> {
    let end = input.iter().position(|byte| *byte == b'\n').unwrap_or(input.len());
    let (path, text) = (&input[..end], input.get(end + 1..).unwrap_or_default());
    let method = METHODS.iter().find(|method| method.path.as_bytes() == path).unwrap_or(&METHODS[0]);
    let found = values(text, usize::MAX);
    assert_eq!(values(text, 1), found, "byte by byte");
    found.into_iter().map(|value| value.and_then(|value| there_and_back(&value, method.input))).collect()
}

fn values(text: &[u8], size: usize) -> Vec<Result<Vec<u8>, String>> {
    let (mut values, mut found) = (Values::new(VALUE_BYTES_MAX), Vec::new());
    for piece in text.chunks(size) {
        let mut piece = Bytes::copy_from_slice(piece);
        loop {
            match values.next(&mut piece) {
                Ok(Some(value)) => found.push(Ok(value)),
                Ok(None) => break,
                Err(error) => {
                    found.push(Err(error.to_string()));
                    return found;
                }
            }
        }
    }
    found.extend(values.last().map_err(|error| error.to_string()).transpose());
    found
}

fn there_and_back(value: &[u8], message: &'static Message) -> Result<String, String> {
    let (mut bytes, mut text, mut again) = (Vec::new(), Vec::new(), Vec::new());
    encode(value, message, &mut bytes).inspect_err(|error| assert!(error.starts_with("proto: "), "{error}"))?;
    let mut writer = JsonWriter::new(message, bytes.len(), &mut text);
    for piece in bytes.chunks(5) {
        writer.write(piece, &mut text).expect("it is a message");
    }
    assert_eq!(writer.left(), 0);
    encode(&text, message, &mut again).expect("it is JSON of such a message");
    assert_eq!(again, bytes, "{}", String::from_utf8_lossy(&text));
    Ok(String::from_utf8(text).expect("texts are UTF-8"))
}
