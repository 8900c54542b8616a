//! Splits chunked JSON input into consecutive top-level values, which need no separator.
//!
//! Invariant: a returned value is well-formed except for the contents of its strings, so consumers need not check
//! commas or brackets. Errors match Go's `encoding/json`, which etcd clients are used to.

use bytes::{Buf as _, Bytes};

/// Maximum nesting depth, as in Go.
const DEPTH_MAX: usize = 10_000;

#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ScanError {
    /// The input is not valid JSON.
    #[error("{0}")]
    Syntax(String),
    /// The input ended in the middle of a value.
    #[error("unexpected EOF")]
    UnexpectedEof,
    /// The value exceeds this many bytes.
    #[error("JSON message exceeds {0} bytes")]
    TooLong(usize),
}

/// Consumes chunks of input and yields complete values.
#[derive(Debug)]
pub struct ValueSplitter {
    scanner: Scanner,
    /// The incomplete value read so far.
    buffer: Vec<u8>,
    bytes_max: usize,
}

impl ValueSplitter {
    /// Creates a splitter that accepts values of up to `bytes_max` bytes.
    #[must_use]
    pub const fn new(bytes_max: usize) -> Self {
        Self { scanner: Scanner::new(), buffer: Vec::new(), bytes_max }
    }

    /// Consumes input until a value is complete, leaving the rest in `bytes`. Returns `None` if it needs more input.
    ///
    /// # Errors
    /// The input is not JSON, or the value is too long. The splitter must not be used afterwards.
    pub fn next(&mut self, bytes: &mut Bytes) -> Result<Option<Vec<u8>>, ScanError> {
        if self.buffer.is_empty() {
            // Whitespace between values is not buffered, so it does not count towards the limit.
            bytes.advance(bytes.iter().take_while(|byte| is_space(**byte)).count());
        }
        let mut consumed = 0;
        let mut step = Step::Continue;
        while consumed < bytes.len() && step == Step::Continue {
            consumed += self.scanner.plain_prefix_len(&bytes[consumed..]);
            if let Some(byte) = bytes.get(consumed) {
                step = self.scanner.step(*byte).map_err(ScanError::Syntax)?;
                consumed += usize::from(step != Step::EndedBefore);
            }
        }
        if self.bytes_max - self.buffer.len() < consumed {
            return Err(ScanError::TooLong(self.bytes_max));
        }
        self.buffer.extend_from_slice(&bytes[..consumed]);
        bytes.advance(consumed);
        Ok((step != Step::Continue).then(|| self.take_value()))
    }

    /// Handles the end of input. Returns the last value if only the end of input terminates it, or `None` if nothing is
    /// buffered.
    ///
    /// # Errors
    /// The input ends in the middle of a value.
    pub fn finish(&mut self) -> Result<Option<Vec<u8>>, ScanError> {
        if self.buffer.is_empty() {
            return Ok(None);
        }
        match self.scanner.step(b' ') {
            Ok(Step::EndedBefore) => Ok(Some(self.take_value())),
            Ok(_) | Err(_) => Err(ScanError::UnexpectedEof),
        }
    }

    /// Number of buffered bytes of the incomplete value.
    #[must_use]
    pub const fn buffered(&self) -> usize {
        self.buffer.len()
    }

    fn take_value(&mut self) -> Vec<u8> {
        self.scanner = Scanner::new();
        std::mem::take(&mut self.buffer)
    }
}

const fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

/// The effect of one input byte.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Step {
    Continue,
    /// The value ends with this byte.
    EndsHere,
    /// The value ended before this byte.
    EndedBefore,
}

/// What the scanner expects next.
#[derive(Clone, Copy, Debug)]
enum State {
    Value,
    /// The first value of an array, or its end.
    FirstElement,
    Key,
    /// The first key of an object, or its end.
    FirstKey,
    /// After a value: a comma, a colon or a closing bracket.
    AfterValue,
    /// Inside a string.
    Text,
    /// After a backslash.
    Escape,
    /// This many remaining digits of a `\u` escape.
    Hex(u8),
    /// The rest of `true`, `false` or `null`, starting at this index.
    Literal(&'static str, usize),
    /// After a minus sign.
    FirstDigit,
    /// More integer digits, a decimal point or an exponent.
    Digits,
    /// After a leading zero: a decimal point or an exponent, but no more digits.
    Zero,
    /// After the decimal point.
    FirstFractionDigit,
    Fraction,
    /// After an `e`.
    Exponent,
    /// After the sign of an exponent.
    FirstExponentDigit,
    ExponentDigits,
}

/// The current position within an open object or array.
#[derive(Clone, Copy, Debug)]
enum Scope {
    Key,
    Field,
    Element,
}

#[derive(Debug)]
struct Scanner {
    state: State,
    stack: Vec<Scope>,
}

impl Scanner {
    const fn new() -> Self {
        Self { state: State::Value, stack: Vec::new() }
    }

    /// Inside a string, counts the leading bytes that need no handling. Elsewhere, returns zero.
    fn plain_prefix_len(&self, bytes: &[u8]) -> usize {
        let is_plain = |byte: &&u8| b' ' <= **byte && **byte != b'"' && **byte != b'\\';
        if matches!(self.state, State::Text) { bytes.iter().take_while(is_plain).count() } else { 0 }
    }

    fn step(&mut self, byte: u8) -> Result<Step, String> {
        self.state = match (self.state, byte) {
            (State::Value | State::FirstElement | State::Key | State::FirstKey, byte) if is_space(byte) => self.state,
            (State::FirstElement, b']') | (State::FirstKey, b'}') => return Ok(self.close()),
            (State::Value | State::FirstElement, byte) => self.start_value(byte)?,
            (State::Key | State::FirstKey, b'"') => State::Text,
            (State::Key | State::FirstKey, _) => {
                return invalid_character(byte, "looking for beginning of object key string");
            }
            (State::Text, b'"') => State::AfterValue,
            (State::Text, b'\\') => State::Escape,
            (State::Text, ..b' ') => return invalid_character(byte, "in string literal"),
            (State::Text, _) => State::Text,
            (State::Escape, b'b' | b'f' | b'n' | b'r' | b't' | b'\\' | b'/' | b'"') => State::Text,
            (State::Escape, b'u') => State::Hex(4),
            (State::Escape, _) => return invalid_character(byte, "in string escape code"),
            (State::Hex(remaining), byte) if byte.is_ascii_hexdigit() => {
                if remaining == 1 {
                    State::Text
                } else {
                    State::Hex(remaining - 1)
                }
            }
            (State::Hex(_), _) => return invalid_character(byte, "in \\u hexadecimal character escape"),
            (State::Literal(literal, index), byte) => {
                let expected = literal.as_bytes()[index];
                if byte != expected {
                    let expected = char::from(expected);
                    return invalid_character(byte, &format!("in literal {literal} (expecting '{expected}')"));
                }
                if index + 1 == literal.len() { State::AfterValue } else { State::Literal(literal, index + 1) }
            }
            (State::AfterValue, _) => return self.after_value(byte),
            (number, _) => return self.step_number(number, byte),
        };
        Ok(Step::Continue)
    }

    fn start_value(&mut self, byte: u8) -> Result<State, String> {
        let (scope, next) = match byte {
            b'{' => (Scope::Key, State::FirstKey),
            b'[' => (Scope::Element, State::FirstElement),
            b'"' => return Ok(State::Text),
            b'-' => return Ok(State::FirstDigit),
            b'0' => return Ok(State::Zero),
            b'1'..=b'9' => return Ok(State::Digits),
            b't' => return Ok(State::Literal("true", 1)),
            b'f' => return Ok(State::Literal("false", 1)),
            b'n' => return Ok(State::Literal("null", 1)),
            _ => return invalid_character(byte, "looking for beginning of value"),
        };
        if self.stack.len() == DEPTH_MAX {
            return invalid_character(byte, "exceeded max depth");
        }
        self.stack.push(scope);
        Ok(next)
    }

    /// Scans a byte in or right after a number. A number has no terminator of its own.
    fn step_number(&mut self, step_number: State, byte: u8) -> Result<Step, String> {
        self.state = match (step_number, byte) {
            (State::FirstDigit, b'0') => State::Zero,
            (State::FirstDigit | State::Digits, b'0'..=b'9') => State::Digits,
            (State::FirstDigit, _) => return invalid_character(byte, "in numeric literal"),
            (State::Digits | State::Zero, b'.') => State::FirstFractionDigit,
            (State::Digits | State::Zero | State::Fraction, b'e' | b'E') => State::Exponent,
            (State::FirstFractionDigit | State::Fraction, b'0'..=b'9') => State::Fraction,
            (State::FirstFractionDigit, _) => return invalid_character(byte, "after decimal point in numeric literal"),
            (State::Exponent, b'+' | b'-') => State::FirstExponentDigit,
            (State::Exponent | State::FirstExponentDigit | State::ExponentDigits, b'0'..=b'9') => State::ExponentDigits,
            (State::Exponent | State::FirstExponentDigit, _) => {
                return invalid_character(byte, "in exponent of numeric literal");
            }
            _ => return self.after_value(byte),
        };
        Ok(Step::Continue)
    }

    fn after_value(&mut self, byte: u8) -> Result<Step, String> {
        let Some(scope) = self.stack.last_mut() else { return Ok(Step::EndedBefore) };
        self.state = match (*scope, byte) {
            (_, byte) if is_space(byte) => State::AfterValue,
            (Scope::Key, b':') => {
                *scope = Scope::Field;
                State::Value
            }
            (Scope::Field, b',') => {
                *scope = Scope::Key;
                State::Key
            }
            (Scope::Element, b',') => State::Value,
            (Scope::Field, b'}') | (Scope::Element, b']') => return Ok(self.close()),
            (Scope::Key, _) => return invalid_character(byte, "after object key"),
            (Scope::Field, _) => return invalid_character(byte, "after object key:value pair"),
            (Scope::Element, _) => return invalid_character(byte, "after array element"),
        };
        Ok(Step::Continue)
    }

    fn close(&mut self) -> Step {
        self.stack.pop();
        self.state = State::AfterValue;
        if self.stack.is_empty() { Step::EndsHere } else { Step::Continue }
    }
}

fn invalid_character<T>(byte: u8, context: &str) -> Result<T, String> {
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
    Err(format!("invalid character '{quoted}' {context}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Feeds `text` in chunks of `size` bytes. Returns its values, and the error if there is one.
    fn split(text: &str, size: usize) -> (Vec<String>, Option<String>) {
        let (mut values, mut results) = (ValueSplitter::new(1_000), Vec::new());
        let mut push = |value: Vec<u8>| results.push(String::from_utf8(value).expect("input is UTF-8"));
        for chunk in text.as_bytes().chunks(size) {
            let mut chunk = Bytes::copy_from_slice(chunk);
            loop {
                match values.next(&mut chunk) {
                    Ok(Some(value)) => push(value),
                    Ok(None) => break,
                    Err(error) => return (results, Some(error.to_string())),
                }
            }
            assert!(chunk.is_empty());
        }
        match values.finish() {
            Ok(value) => value.into_iter().for_each(push),
            Err(error) => return (results, Some(error.to_string())),
        }
        (results, None)
    }

    #[test]
    fn values_are_split_correctly_for_any_chunk_size() {
        let text = " {\"a\": [1, {}, []], \"b}\": \"\\\"}\\u007d\"}\n{}[true,null]-1.5e+7 0 \"x\"7";
        let expected =
            ["{\"a\": [1, {}, []], \"b}\": \"\\\"}\\u007d\"}", "{}", "[true,null]", "-1.5e+7", "0", "\"x\"", "7"];
        for size in 1..=text.len() {
            assert_eq!(split(text, size), (expected.map(str::to_owned).to_vec(), None), "chunks of {size}");
        }
        assert_eq!(split(" \n\t", 1), (Vec::new(), None));
    }

    #[test]
    fn errors_match_go_encoding_json() {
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
            assert_eq!(split(text, 3).1.as_deref(), Some(expected), "{text}");
        }
        let deep = "[".repeat(DEPTH_MAX + 1);
        let mut values = ValueSplitter::new(usize::MAX);
        let error = values.next(&mut Bytes::from(deep)).unwrap_err().to_string();
        assert_eq!(error, "invalid character '[' exceeded max depth");
    }

    #[test]
    fn value_size_is_limited() {
        let mut values = ValueSplitter::new(10);
        assert_eq!(values.next(&mut Bytes::from(" ".repeat(100))), Ok(None));
        assert_eq!(values.next(&mut Bytes::from("\"12345678\"")), Ok(None));
        assert_eq!(values.next(&mut Bytes::from("\"12345678\"")), Ok(Some(b"\"12345678\"".to_vec())));
        assert_eq!(values.next(&mut Bytes::from("\"123456789\"")), Err(ScanError::TooLong(10)));
    }

    proptest! {
        #[test]
        fn scanner_agrees_with_serde_json(text in "[\\[\\]{}:,\"\\\\ 0-9.eE+\\-atruflsn]{0,12}") {
            let is_json = serde_json::from_str::<serde::de::IgnoredAny>(&text).is_ok();
            let (results, error) = split(&text, 2);
            prop_assert_eq!(is_json, results.len() == 1 && error.is_none(), "{:?} {:?}", results, error);
        }
    }
}
