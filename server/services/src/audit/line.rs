//! Builds one JSON line in a single buffer. Users' text in it cannot end the line or control a terminal.

use std::fmt::{Display, Write as _};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use detcd_core::ids::LeaseId;

/// Longer text is cut, so that a few requests cannot fill the queue.
const TEXT_BYTES_MAX: usize = 4_096;

pub(super) struct JsonLine(String);

impl JsonLine {
    pub(super) fn new() -> Self {
        Self(String::with_capacity(384) + "{")
    }

    pub(super) fn finish(self) -> String {
        self.0 + "}\n"
    }

    /// A number or a boolean.
    pub(super) fn plain(&mut self, name: &str, value: impl Display) -> &mut Self {
        self.name(name, "");
        self.append(value)
    }

    /// In the notation of `etcdctl lease`.
    pub(super) fn lease(&mut self, LeaseId(id): LeaseId) -> &mut Self {
        self.text("lease", if id < 0 { format!("-{:015x}", id.unsigned_abs()) } else { format!("{id:016x}") })
    }

    /// Adds the field `NAME_base64` instead if the value is not UTF-8, and `NAME_length` as well if it is cut.
    pub(super) fn text(&mut self, name: &str, value: impl AsRef<[u8]>) -> &mut Self {
        let value = value.as_ref();
        if TEXT_BYTES_MAX < value.len() {
            self.name(name, "_length");
            self.append(value.len());
        }
        match str::from_utf8(value) {
            Ok(text) => self.string(name, "", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]),
            Err(_) => self.string(name, "_base64", &BASE64_STANDARD.encode(&value[..value.len().min(TEXT_BYTES_MAX)])),
        }
        self
    }

    /// An array with one object for each item.
    pub(super) fn objects<T>(&mut self, name: &str, items: &[T], fill: impl Fn(&mut Self, &T)) -> &mut Self {
        self.name(name, "");
        self.0.push('[');
        for (position, item) in items.iter().enumerate() {
            self.0 += if position == 0 { "{" } else { ",{" };
            fill(self, item);
            self.0.push('}');
        }
        self.0.push(']');
        self
    }

    fn name(&mut self, name: &str, suffix: &str) {
        let start = if self.0.ends_with('{') { "\"" } else { ",\"" };
        self.0.extend([start, name, suffix, "\":"]);
    }

    fn string(&mut self, name: &str, suffix: &str, text: &str) {
        self.name(name, suffix);
        self.0.push('"');
        let mut copied = 0;
        for (at, character) in text.char_indices().filter(|(_, character)| needs_escape(*character)) {
            self.0 += &text[copied..at];
            copied = at + character.len_utf8();
            match character {
                '"' | '\\' => self.append(format_args!("\\{character}")),
                _ => self.append(format_args!("\\u{:04x}", u32::from(character))),
            };
        }
        self.0.extend([&text[copied..], "\""]);
    }

    fn append(&mut self, value: impl Display) -> &mut Self {
        write!(self.0, "{value}").expect("writing to a String cannot fail");
        self
    }
}

/// Beyond JSON's rules: C1 controls, and Unicode's line separators and bidirectional controls.
const fn needs_escape(character: char) -> bool {
    matches!(character, ..' ' | '"' | '\\' | '\x7f'..='\u{9f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn any_text_stays_inside_its_field() {
        let (mut line, hostile) = (JsonLine::new(), "é\"}\n{\\\x1b[2J\u{9b}\u{202e}{");
        line.text("a", hostile).text("b", b"\xff").text("c", "€".repeat(2_000));
        let text = line.finish();
        assert!(!text.trim_end().contains(['\n', '\x1b', '\u{9b}', '\u{202e}']) && text.contains('é'));
        let expected = json!({"a": hostile, "b_base64": "/w==", "c": "€".repeat(1_365), "c_length": 6_000});
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), expected);
    }
}
