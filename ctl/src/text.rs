//! Formats bytes, sizes and durations as Go's tools do.

use std::io::{self, Write as _};
use std::time::Duration;

use detcd_common::go_syntax::format_duration;

/// Pairs of the character after a backslash and the byte that it represents.
pub(crate) const ESCAPES: [(u8, u8); 9] =
    [(b'a', 7), (b'b', 8), (b't', 9), (b'n', 10), (b'v', 11), (b'f', 12), (b'r', 13), (b'"', b'"'), (b'\\', b'\\')];

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect()
}

/// Quotes and escapes like Go's `%q`.
pub(crate) fn quoted(bytes: impl AsRef<[u8]>) -> String {
    format!("\"{}\"", escaped(bytes.as_ref(), |ch| is_printable(ch) && !matches!(ch, '"' | '\\')))
}

/// Escapes the characters that a terminal would interpret, except newline and tab.
pub(crate) fn sanitize(bytes: &[u8]) -> String {
    escaped(bytes, |ch| match ch {
        '\n' | '\t' => true,
        // Unicode bidirectional control characters.
        '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => false,
        _ => !ch.is_control(),
    })
}

/// Escapes all non-printable characters, including newlines.
pub(crate) fn one_line(bytes: &[u8]) -> String {
    escaped(bytes, is_printable)
}

fn is_printable(ch: char) -> bool {
    if ch.is_ascii() {
        return !ch.is_ascii_control();
    }
    // Rust escapes the same characters as Go, plus a combining mark at the start of a string; hence the leading 'a'.
    String::from_iter(['a', ch]).escape_debug().count() == 2
}

fn escaped(bytes: &[u8], is_verbatim: fn(char) -> bool) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for ch in chunk.valid().chars() {
            if is_verbatim(ch) {
                out.push(ch);
                continue;
            }
            out += &match (ESCAPES.iter().find(|(_, byte)| char::from(*byte) == ch), u32::from(ch)) {
                (Some((name, _)), _) => format!("\\{}", char::from(*name)),
                (None, code @ ..0x80) => format!("\\x{code:02x}"),
                (None, code @ 0x80..0x1_0000) => format!("\\u{code:04x}"),
                (None, code) => format!("\\U{code:08x}"),
            };
        }
        out += &hex(chunk.invalid());
    }
    out
}

pub(crate) fn lease(id: i64) -> String {
    if id < 0 { format!("-{:015x}", id.unsigned_abs()) } else { format!("{id:016x}") }
}

pub(crate) fn duration(time: Duration) -> String {
    format_duration(i64::try_from(time.as_nanos()).unwrap_or(i64::MAX))
}

/// Formats a byte count with a decimal unit and about three significant digits at most.
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let (mut unit, mut scale) = (0, 1_u64);
    while bytes / scale >= 1000 {
        scale *= 1000;
        unit += 1;
    }
    // In tenths, rounded half up.
    let tenths = (u128::from(bytes) * 10 + u128::from(scale) / 2) / u128::from(scale);
    match tenths {
        0..100 => format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit]),
        // Ten and more are shown without tenths, rounded half to even.
        _ => {
            let whole = tenths / 10 + u128::from(tenths % 10 > 5 || (tenths % 10 == 5 && tenths / 10 % 2 == 1));
            format!("{whole} {}", UNITS[unit])
        }
    }
}

/// Prints a line to stderr, with control characters escaped.
pub(crate) fn eprint_line(line: impl AsRef<[u8]>) {
    // There is nowhere to report a failure to write to stderr.
    let _ = writeln!(io::stderr(), "{}", sanitize(line.as_ref()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_like_etcd() {
        let actual =
            [0, 9, 10, 999, 1000, 9_949, 9_950, 24_576, 61_440, 999_999, 1_000_000, 16_801_792, u64::MAX].map(size);
        let expected = [
            "0 B", "9 B", "10 B", "999 B", "1.0 kB", "9.9 kB", "10 kB", "25 kB", "61 kB", "1000 kB", "1.0 MB", "17 MB",
            "18 EB",
        ];
        assert_eq!(actual, expected);
    }

    #[test]
    fn control_characters_and_stray_bytes_are_escaped() {
        let bytes = b"a\"\n\x1b[2J\xc2\x9b\xc3\xa9\xff";
        assert_eq!(quoted(bytes), r#""a\"\n\x1b[2J\u009bé\xff""#);
        assert_eq!(sanitize("\u{202e}".as_bytes()), "\\u202e");
        assert_eq!(sanitize(bytes), "a\"\n\\x1b[2J\\u009bé\\xff");
    }
}
