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
use super::values::ValueSplitter;

/// Value size limit, larger than any fuzzer input.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// Parses the input, and returns the JSON of each message or its error.
///
/// # Panics
/// If one of the invariants in the module documentation is violated.
#[must_use]
pub fn check_input(input: &[u8]) -> Vec<Result<String, String>> {
    let end = input.iter().position(|byte| *byte == b'\n').unwrap_or(input.len());
    let path = &input[..end];
    let text = input.get(end + 1..).unwrap_or_default();
    let method = METHODS.iter().find(|method| method.path.as_bytes() == path).unwrap_or(&METHODS[0]);
    let results = split_values(text, usize::MAX);
    assert_eq!(split_values(text, 1), results, "result differs when the input is fed byte by byte");
    results.into_iter().map(|value| value.and_then(|value| round_trip(&value, method.input))).collect()
}

fn split_values(text: &[u8], size: usize) -> Vec<Result<Vec<u8>, String>> {
    let mut values = ValueSplitter::new(VALUE_BYTES_MAX);
    let mut results = Vec::new();
    for chunk in text.chunks(size) {
        let mut chunk = Bytes::copy_from_slice(chunk);
        loop {
            match values.next(&mut chunk) {
                Ok(Some(value)) => results.push(Ok(value)),
                Ok(None) => break,
                Err(error) => {
                    results.push(Err(error.to_string()));
                    return results;
                }
            }
        }
    }
    results.extend(values.finish().map_err(|error| error.to_string()).transpose());
    results
}

fn round_trip(value: &[u8], message: &'static Message) -> Result<String, String> {
    let (mut bytes, mut text, mut reencoded) = (Vec::new(), Vec::new(), Vec::new());
    encode(value, message, &mut bytes).inspect_err(|error| assert!(error.starts_with("proto: "), "{error}"))?;
    let mut writer = JsonWriter::new(message, bytes.len(), &mut text);
    for chunk in bytes.chunks(5) {
        writer.write(chunk, &mut text).expect("encoded message is valid protobuf");
    }
    assert_eq!(writer.remaining(), 0);
    encode(&text, message, &mut reencoded).expect("generated JSON parses as the same message type");
    assert_eq!(reencoded, bytes, "{}", String::from_utf8_lossy(&text));
    Ok(String::from_utf8(text).expect("JSON output is UTF-8"))
}
