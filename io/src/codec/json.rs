//! Encodes JSON byte for byte as Go does. Store rows and `.snap` files contain JSON, and etcd's tools compare the
//! bytes.

use serde::Serialize;

/// Serializes a value like Go's `encoding/json`, which also escapes `<`, `>`, `&`, U+2028 and U+2029. These occur only
/// inside strings.
///
/// # Panics
/// If a map key is not a string.
#[must_use]
pub fn go_json(value: &(impl Serialize + ?Sized)) -> String {
    let plain = serde_json::to_string(value).expect("strings, numbers and maps of them always serialize");
    let mut escaped = String::with_capacity(plain.len());
    let mut rest = plain.as_str();
    // 0xe2 is the first UTF-8 byte of U+2028 and U+2029.
    while let Some(offset) = rest.bytes().position(|byte| matches!(byte, b'<' | b'>' | b'&' | 0xe2)) {
        let (before, tail) = rest.split_at(offset);
        escaped.push_str(before);
        let character = tail.chars().next().expect("the tail starts with the match");
        match character {
            '<' => escaped.push_str("\\u003c"),
            '>' => escaped.push_str("\\u003e"),
            '&' => escaped.push_str("\\u0026"),
            '\u{2028}' => escaped.push_str("\\u2028"),
            '\u{2029}' => escaped.push_str("\\u2029"),
            _ => escaped.push(character),
        }
        rest = &tail[character.len_utf8()..];
    }
    escaped.push_str(rest);
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_escaping_matches_go() {
        assert_eq!(go_json("\"\\\n\r\t\u{8}\u{c}\u{1}\u{7f}é"), "\"\\\"\\\\\\n\\r\\t\\b\\f\\u0001\u{7f}é\"");
        assert_eq!(
            go_json(&["<a>&", "\u{2028}\u{2029}\u{2030}"]),
            "[\"\\u003ca\\u003e\\u0026\",\"\\u2028\\u2029\u{2030}\"]"
        );
    }
}
