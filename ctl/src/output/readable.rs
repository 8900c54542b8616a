//! Pretty-prints values: JSON is indented, and Kubernetes objects are shown field by field.

use detcd_io::codec::wire::{self, Value};
use serde::de::IgnoredAny;

use crate::text;

/// The prefix of a protobuf-encoded Kubernetes object.
const KUBERNETES_PREFIX: &[u8] = b"k8s\0";
/// The prefix of an encrypted Kubernetes object.
const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";
/// The maximum indentation and nesting depth.
const DEPTH_MAX: usize = 24;

pub(super) fn value(value: &[u8]) -> String {
    if let Some(object) = value.strip_prefix(KUBERNETES_PREFIX).and_then(kubernetes) {
        return object;
    }
    match std::str::from_utf8(value) {
        Err(_) if value.starts_with(ENCRYPTED_PREFIX) => {
            format!("(encrypted by Kubernetes, {})", text::size(value.len() as u64))
        }
        Ok(json) if json.starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(json).is_ok() => indented(json),
        _ => text::sanitize(value),
    }
}

/// Changes only whitespace, because a parser would reorder keys and round numbers.
fn indented(json: &str) -> String {
    let mut out = String::new();
    let mut depth = 0;
    let mut in_string = false;
    let mut is_escaped = false;
    let mut last = ' ';
    for ch in json.chars() {
        if in_string {
            (in_string, is_escaped) = (is_escaped || ch != '"', !is_escaped && ch == '\\');
        } else if ch.is_whitespace() {
            continue;
        } else {
            let has_opened = matches!(last, '{' | '[');
            let closes = matches!(ch, '}' | ']');
            depth = depth + usize::from(has_opened) - usize::from(closes);
            if has_opened != closes || last == ',' {
                new_line(depth, &mut out);
            } else if last == ':' {
                out.push(' ');
            }
            (in_string, last) = (ch == '"', ch);
        }
        out.push(ch);
    }
    out
}

fn new_line(depth: usize, out: &mut String) {
    out.push('\n');
    out.push_str(&"  ".repeat(depth.min(DEPTH_MAX)));
}

/// The envelope gives the object's type. Field names are not stored, so field numbers are shown instead.
fn kubernetes(envelope: &[u8]) -> Option<String> {
    let [(1, Value::Bytes(type_meta)), (2, Value::Bytes(object)), ..] = fields(envelope)?[..] else { return None };
    let [(1, Value::Bytes(version)), (2, Value::Bytes(kind))] = fields(type_meta)?[..] else { return None };
    let mut out = format!("Kubernetes {} {}", text::sanitize(version), text::sanitize(kind));
    write_tree(&fields(object)?, 1, &mut out);
    Some(out)
}

fn fields(mut message: &[u8]) -> Option<Vec<(u64, Value<'_>)>> {
    let mut fields = Vec::new();
    while !message.is_empty() {
        fields.push(wire::field(&mut message).filter(|(number, _)| *number > 0)?);
    }
    Some(fields)
}

fn write_tree(message: &[(u64, Value<'_>)], depth: usize, out: &mut String) {
    // Kubernetes also encodes empty fields; skip them.
    for (number, value) in message.iter().filter(|(_, value)| *value != Value::Bytes(b"")) {
        new_line(depth, out);
        out.push_str(&format!("{number}:"));
        match *value {
            Value::Varint(value) => out.push_str(&format!(" {}", value.cast_signed())),
            Value::Bytes(bytes) | Value::Fixed(bytes) => match fields(bytes) {
                Some(inner) if depth < DEPTH_MAX && bytes.iter().any(u8::is_ascii_control) => {
                    write_tree(&inner, depth + 1, out)
                }
                _ => out.push_str(&format!(" {}", text::quoted(bytes))),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_indentation_preserves_order_numbers_and_strings() {
        let output = value(br#"{"z":1.10, "a":["{\",\\",{ }]}"#);
        assert_eq!(output, "{\n  \"z\": 1.10,\n  \"a\": [\n    \"{\\\",\\\\\",\n    {}\n  ]\n}");
        assert_eq!(value(b"{no, json}"), "{no, json}");
    }

    #[test]
    fn kubernetes_object_shows_its_type_and_fields() {
        let pod = b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\x0b\x0a\x09\x0a\x03web\x12\x00\x38\x02";
        assert_eq!(value(pod), "Kubernetes v1 Pod\n  1:\n    1: \"web\"\n    7: 2");
        assert_eq!(value(&pod[..5]), "k8s\\x00\n");
    }
}
