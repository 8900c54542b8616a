//! Splits chunked JSON input into consecutive top-level values, which need no separator.
//!
//! Invariant: a returned value is well-formed except for the contents of its strings, so consumers need not check
//! commas or brackets. Errors match Go's `encoding/json`, which etcd clients are used to.

use bytes::{Buf as _, Bytes};

/// Maximum nesting depth, as in Go.
const DEPTH_MAX: usize = 10_000;

#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Unreadable {
    /// The input is not valid JSON.
    #[error("{0}")]
    Syntax(String),
    /// The input ended in the middle of a value.
    #[error("unexpected EOF")]
    Ended,
    /// The value exceeds this many bytes.
    #[error("the JSON of a message has more than {0} bytes")]
    TooLong(usize),
}

/// Consumes chunks of input and yields complete values.
#[derive(Debug)]
pub struct Values {
    scanner: Scanner,
    /// The incomplete value read so far.
    text: Vec<u8>,
    bytes_max: usize,
}

impl Values {
    /// Creates a splitter that accepts values of up to `bytes_max` bytes.
    #[must_use]
    pub const fn new(bytes_max: usize) -> Self {
        Self { scanner: Scanner::new(), text: Vec::new(), bytes_max }
    }

    /// Consumes input until a value is complete, leaving the rest in `bytes`. Returns `None` if it needs more input.
    ///
    /// # Errors
    /// The input is not JSON, or the value is too long. The splitter must not be used afterwards.
    pub fn next(&mut self, bytes: &mut Bytes) -> Result<Option<Vec<u8>>, Unreadable> {
        if self.text.is_empty() {
            // Whitespace between values is not buffered, so it does not count towards the limit.
            bytes.advance(bytes.iter().take_while(|byte| is_space(**byte)).count());
        }
        let (mut taken, mut step) = (0, Step::On);
        while taken < bytes.len() && step == Step::On {
            taken += self.scanner.skip(&bytes[taken..]);
            if let Some(byte) = bytes.get(taken) {
                step = self.scanner.step(*byte).map_err(Unreadable::Syntax)?;
                taken += usize::from(step != Step::Over);
            }
        }
        if self.bytes_max - self.text.len() < taken {
            return Err(Unreadable::TooLong(self.bytes_max));
        }
        self.text.extend_from_slice(&bytes[..taken]);
        bytes.advance(taken);
        Ok((step != Step::On).then(|| self.take()))
    }

    /// Handles the end of input. Returns the last value if only the end of input terminates it, or `None` if nothing is
    /// buffered.
    ///
    /// # Errors
    /// The input ends in the middle of a value.
    pub fn last(&mut self) -> Result<Option<Vec<u8>>, Unreadable> {
        if self.text.is_empty() {
            return Ok(None);
        }
        match self.scanner.step(b' ') {
            Ok(Step::Over) => Ok(Some(self.take())),
            Ok(_) | Err(_) => Err(Unreadable::Ended),
        }
    }

    /// Number of buffered bytes of the incomplete value.
    #[must_use]
    pub const fn buffered(&self) -> usize {
        self.text.len()
    }

    fn take(&mut self) -> Vec<u8> {
        self.scanner = Scanner::new();
        std::mem::take(&mut self.text)
    }
}

const fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

/// The effect of one input byte.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Step {
    On,
    /// The value ends with this byte.
    Last,
    /// The value ended before this byte.
    Over,
}

/// What the scanner expects next.
#[derive(Clone, Copy, Debug)]
enum Next {
    Value,
    /// The first value of an array, or its end.
    FirstElement,
    Key,
    /// The first key of an object, or its end.
    FirstKey,
    /// After a value: a comma, a colon or a closing bracket.
    Behind,
    /// Inside a string.
    Text,
    /// After a backslash.
    Escape,
    /// This many remaining digits of a `\u` escape.
    Hex(u8),
    /// The rest of `true`, `false` or `null`, starting at this index.
    Word(&'static str, usize),
    /// After a minus sign.
    FirstDigit,
    /// More integer digits, a decimal point or an exponent.
    Digits,
    /// After a leading zero: a decimal point or an exponent, but no more digits.
    Zero,
    /// After the decimal point.
    FirstOfFraction,
    Fraction,
    /// After an `e`.
    Exponent,
    /// After the sign of an exponent.
    FirstOfExponent,
    DigitsOfExponent,
}

/// The current position within an open object or array.
#[derive(Clone, Copy, Debug)]
enum Inside {
    Key,
    Field,
    Element,
}

#[derive(Debug)]
struct Scanner {
    next: Next,
    open: Vec<Inside>,
}

impl Scanner {
    const fn new() -> Self {
        Self { next: Next::Value, open: Vec::new() }
    }

    /// Inside a string, counts the leading bytes that need no handling. Elsewhere, returns zero.
    fn skip(&self, bytes: &[u8]) -> usize {
        let is_plain = |byte: &&u8| b' ' <= **byte && **byte != b'"' && **byte != b'\\';
        if matches!(self.next, Next::Text) { bytes.iter().take_while(is_plain).count() } else { 0 }
    }

    fn step(&mut self, byte: u8) -> Result<Step, String> {
        self.next = match (self.next, byte) {
            (Next::Value | Next::FirstElement | Next::Key | Next::FirstKey, byte) if is_space(byte) => self.next,
            (Next::FirstElement, b']') | (Next::FirstKey, b'}') => return Ok(self.close()),
            (Next::Value | Next::FirstElement, byte) => self.value(byte)?,
            (Next::Key | Next::FirstKey, b'"') => Next::Text,
            (Next::Key | Next::FirstKey, _) => return refuse(byte, "looking for beginning of object key string"),
            (Next::Text, b'"') => Next::Behind,
            (Next::Text, b'\\') => Next::Escape,
            (Next::Text, ..b' ') => return refuse(byte, "in string literal"),
            (Next::Text, _) => Next::Text,
            (Next::Escape, b'b' | b'f' | b'n' | b'r' | b't' | b'\\' | b'/' | b'"') => Next::Text,
            (Next::Escape, b'u') => Next::Hex(4),
            (Next::Escape, _) => return refuse(byte, "in string escape code"),
            (Next::Hex(left), byte) if byte.is_ascii_hexdigit() => {
                if left == 1 {
                    Next::Text
                } else {
                    Next::Hex(left - 1)
                }
            }
            (Next::Hex(_), _) => return refuse(byte, "in \\u hexadecimal character escape"),
            (Next::Word(word, at), byte) => {
                let expected = word.as_bytes()[at];
                if byte != expected {
                    let expected = char::from(expected);
                    return refuse(byte, &format!("in literal {word} (expecting '{expected}')"));
                }
                if at + 1 == word.len() { Next::Behind } else { Next::Word(word, at + 1) }
            }
            (Next::Behind, _) => return self.behind(byte),
            (number, _) => return self.number(number, byte),
        };
        Ok(Step::On)
    }

    fn value(&mut self, byte: u8) -> Result<Next, String> {
        let (inside, next) = match byte {
            b'{' => (Inside::Key, Next::FirstKey),
            b'[' => (Inside::Element, Next::FirstElement),
            b'"' => return Ok(Next::Text),
            b'-' => return Ok(Next::FirstDigit),
            b'0' => return Ok(Next::Zero),
            b'1'..=b'9' => return Ok(Next::Digits),
            b't' => return Ok(Next::Word("true", 1)),
            b'f' => return Ok(Next::Word("false", 1)),
            b'n' => return Ok(Next::Word("null", 1)),
            _ => return refuse(byte, "looking for beginning of value"),
        };
        if self.open.len() == DEPTH_MAX {
            return refuse(byte, "exceeded max depth");
        }
        self.open.push(inside);
        Ok(next)
    }

    /// Scans a byte in or right after a number. A number has no terminator of its own.
    fn number(&mut self, number: Next, byte: u8) -> Result<Step, String> {
        self.next = match (number, byte) {
            (Next::FirstDigit, b'0') => Next::Zero,
            (Next::FirstDigit | Next::Digits, b'0'..=b'9') => Next::Digits,
            (Next::FirstDigit, _) => return refuse(byte, "in numeric literal"),
            (Next::Digits | Next::Zero, b'.') => Next::FirstOfFraction,
            (Next::Digits | Next::Zero | Next::Fraction, b'e' | b'E') => Next::Exponent,
            (Next::FirstOfFraction | Next::Fraction, b'0'..=b'9') => Next::Fraction,
            (Next::FirstOfFraction, _) => return refuse(byte, "after decimal point in numeric literal"),
            (Next::Exponent, b'+' | b'-') => Next::FirstOfExponent,
            (Next::Exponent | Next::FirstOfExponent | Next::DigitsOfExponent, b'0'..=b'9') => Next::DigitsOfExponent,
            (Next::Exponent | Next::FirstOfExponent, _) => return refuse(byte, "in exponent of numeric literal"),
            _ => return self.behind(byte),
        };
        Ok(Step::On)
    }

    fn behind(&mut self, byte: u8) -> Result<Step, String> {
        let Some(inside) = self.open.last_mut() else { return Ok(Step::Over) };
        self.next = match (*inside, byte) {
            (_, byte) if is_space(byte) => Next::Behind,
            (Inside::Key, b':') => {
                *inside = Inside::Field;
                Next::Value
            }
            (Inside::Field, b',') => {
                *inside = Inside::Key;
                Next::Key
            }
            (Inside::Element, b',') => Next::Value,
            (Inside::Field, b'}') | (Inside::Element, b']') => return Ok(self.close()),
            (Inside::Key, _) => return refuse(byte, "after object key"),
            (Inside::Field, _) => return refuse(byte, "after object key:value pair"),
            (Inside::Element, _) => return refuse(byte, "after array element"),
        };
        Ok(Step::On)
    }

    fn close(&mut self) -> Step {
        self.open.pop();
        self.next = Next::Behind;
        if self.open.is_empty() { Step::Last } else { Step::On }
    }
}

fn refuse<T>(byte: u8, place: &str) -> Result<T, String> {
    let quoted = match byte {
        b'\'' => "\\'".to_owned(),
        b'"' => "\"".to_owned(),
        b'\\' => "\\\\".to_owned(),
        b'\n' => "\\n".to_owned(),
        b'\r' => "\\r".to_owned(),
        b'\t' => "\\t".to_owned(),
        b' '..=b'~' | 0xa1..=0xac | 0xae.. => char::from(byte).to_string(),
        0x80.. => format!("\\u{byte:04x}"),
        _ => format!("\\x{byte:02x}"),
    };
    Err(format!("invalid character '{quoted}' {place}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Feeds `text` in chunks of `size` bytes. Returns its values, and the error if there is one.
    fn values(text: &str, size: usize) -> (Vec<String>, Option<String>) {
        let (mut values, mut found) = (Values::new(1_000), Vec::new());
        let mut take = |value: Vec<u8>| found.push(String::from_utf8(value).expect("as it came"));
        for piece in text.as_bytes().chunks(size) {
            let mut piece = Bytes::copy_from_slice(piece);
            loop {
                match values.next(&mut piece) {
                    Ok(Some(value)) => take(value),
                    Ok(None) => break,
                    Err(error) => return (found, Some(error.to_string())),
                }
            }
            assert!(piece.is_empty());
        }
        match values.last() {
            Ok(value) => value.into_iter().for_each(take),
            Err(error) => return (found, Some(error.to_string())),
        }
        (found, None)
    }

    #[test]
    fn values_end_where_their_last_bracket_closes() {
        let text = " {\"a\": [1, {}, []], \"b}\": \"\\\"}\\u007d\"}\n{}[true,null]-1.5e+7 0 \"x\"7";
        let expected =
            ["{\"a\": [1, {}, []], \"b}\": \"\\\"}\\u007d\"}", "{}", "[true,null]", "-1.5e+7", "0", "\"x\"", "7"];
        for size in 1..=text.len() {
            assert_eq!(values(text, size), (expected.map(str::to_owned).to_vec(), None), "pieces of {size}");
        }
        assert_eq!(values(" \n\t", 1), (Vec::new(), None));
    }

    #[test]
    fn errors_are_gos() {
        for (text, expected) in [
            ("{\"a\":1", "unexpected EOF"),
            ("-", "unexpected EOF"),
            ("tru", "unexpected EOF"),
            ("nonsense", "invalid character 'o' in literal null (expecting 'u')"),
            ("key=a", "invalid character 'k' looking for beginning of value"),
            ("{a:1}", "invalid character 'a' looking for beginning of object key string"),
            ("{\"a\":1,}", "invalid character '}' looking for beginning of object key string"),
            ("{\"a\" 1}", "invalid character '1' after object key"),
            ("{\"a\":1 \"b\"}", "invalid character '\"' after object key:value pair"),
            ("[1 2]", "invalid character '2' after array element"),
            ("[1,]", "invalid character ']' looking for beginning of value"),
            ("\"\n\"", "invalid character '\\n' in string literal"),
            ("\"\\x\"", "invalid character 'x' in string escape code"),
            ("\"\\u12g4\"", "invalid character 'g' in \\u hexadecimal character escape"),
            ("[-a]", "invalid character 'a' in numeric literal"),
            ("[1.a]", "invalid character 'a' after decimal point in numeric literal"),
            ("[1e]", "invalid character ']' in exponent of numeric literal"),
            ("[01]", "invalid character '1' after array element"),
            ("'", "invalid character '\\'' looking for beginning of value"),
            ("\u{1}", "invalid character '\\x01' looking for beginning of value"),
        ] {
            assert_eq!(values(text, 3).1.as_deref(), Some(expected), "{text}");
        }
        let deep = "[".repeat(DEPTH_MAX + 1);
        let mut values = Values::new(usize::MAX);
        let error = values.next(&mut Bytes::from(deep)).unwrap_err().to_string();
        assert_eq!(error, "invalid character '[' exceeded max depth");
    }

    #[test]
    fn only_so_much_is_kept() {
        let mut values = Values::new(10);
        assert_eq!(values.next(&mut Bytes::from(" ".repeat(100))), Ok(None));
        assert_eq!(values.next(&mut Bytes::from("\"12345678\"")), Ok(None));
        assert_eq!(values.next(&mut Bytes::from("\"12345678\"")), Ok(Some(b"\"12345678\"".to_vec())));
        assert_eq!(values.next(&mut Bytes::from("\"123456789\"")), Err(Unreadable::TooLong(10)));
    }

    proptest! {
        #[test]
        fn agrees_with_another_reader(text in "[\\[\\]{}:,\"\\\\ 0-9.eE+\\-atruflsn]{0,12}") {
            let is_json = serde_json::from_str::<serde::de::IgnoredAny>(&text).is_ok();
            let (found, error) = values(&text, 2);
            prop_assert_eq!(is_json, found.len() == 1 && error.is_none(), "{:?} {:?}", found, error);
        }
    }
}
