//! Tokenizes a value found by [`super::values`]. Its structure is already validated, so only string contents can still
//! be invalid.
//!
//! Errors report their position as Go's `protojson` does.

use std::borrow::Cow;

/// A JSON token. Commas and colons are skipped, because the neighbouring tokens imply them.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token<'a> {
    ObjectStart,
    ObjectEnd,
    ArrayStart,
    ArrayEnd,
    Text(Cow<'a, str>),
    Number(&'a str),
    Bool(bool),
    Null,
}

/// The tokenizer for one value.
#[derive(Debug)]
pub(super) struct Tokens<'a> {
    text: &'a [u8],
    offset: usize,
    /// Start offset of the last token.
    token_start: usize,
}

impl<'a> Tokens<'a> {
    pub(super) const fn new(text: &'a [u8]) -> Self {
        Self { text, offset: 0, token_start: 0 }
    }

    /// Returns the next token. The value must have one left.
    pub(super) fn next(&mut self) -> Result<Token<'a>, String> {
        let first = self.peek();
        self.token_start = self.offset;
        self.offset += 1;
        Ok(match first {
            b'{' => Token::ObjectStart,
            b'}' => Token::ObjectEnd,
            b'[' => Token::ArrayStart,
            b']' => Token::ArrayEnd,
            b'"' => Token::Text(self.string()?),
            _ => {
                let is_literal_byte = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
                self.offset += self.text[self.offset..].iter().take_while(is_literal_byte).count();
                match first {
                    b't' => Token::Bool(true),
                    b'f' => Token::Bool(false),
                    b'n' => Token::Null,
                    _ => Token::Number(std::str::from_utf8(&self.text[self.token_start..self.offset]).expect("digits")),
                }
            }
        })
    }

    /// Returns the first byte of the next token.
    pub(super) fn peek(&mut self) -> u8 {
        let is_separator = |byte: &&u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n' | b',' | b':');
        self.offset += self.text[self.offset..].iter().take_while(is_separator).count();
        self.text[self.offset]
    }

    /// Skips a whole value.
    pub(super) fn skip(&mut self) -> Result<(), String> {
        let mut depth = 0_usize;
        loop {
            match self.next()? {
                Token::ObjectStart | Token::ArrayStart => depth += 1,
                Token::ObjectEnd | Token::ArrayEnd => depth -= 1,
                _ => {}
            }
            if depth == 0 {
                return Ok(());
            }
        }
    }

    /// The source text of the last token.
    pub(super) fn raw(&self) -> Cow<'a, str> {
        String::from_utf8_lossy(&self.text[self.token_start..self.offset])
    }

    /// Formats an error at the position of the last token.
    pub(super) fn error(&self, detail: &str) -> String {
        format!("proto: ({}): {detail}", self.position())
    }

    /// Formats the error for an unexpected last token.
    pub(super) fn unexpected(&self) -> String {
        self.syntax_error(&format!("unexpected token {}", self.raw()))
    }

    fn syntax_error(&self, detail: &str) -> String {
        format!("proto: syntax error ({}): {detail}", self.position())
    }

    fn position(&self) -> String {
        let before = &self.text[..self.token_start];
        let line = before.split(|byte| *byte == b'\n').next_back().unwrap_or_default();
        let lines = before.iter().filter(|byte| **byte == b'\n').count();
        format!("line {}:{}", lines + 1, String::from_utf8_lossy(line).chars().count() + 1)
    }

    /// Reads a string. The opening quote has been consumed.
    fn string(&mut self) -> Result<Cow<'a, str>, String> {
        let mut decoded = Cow::Borrowed("");
        loop {
            let rest = &self.text[self.offset..];
            let length = rest.iter().take_while(|byte| !matches!(byte, b'"' | b'\\')).count();
            let plain =
                std::str::from_utf8(&rest[..length]).map_err(|_| self.syntax_error("invalid UTF-8 in string"))?;
            decoded += plain;
            self.offset += length + 1;
            if rest[length] == b'"' {
                return Ok(decoded);
            }
            let escaped = self.unescape()?;
            decoded.to_mut().push(escaped);
        }
    }

    /// Decodes an escape sequence. The backslash has been consumed.
    fn unescape(&mut self) -> Result<char, String> {
        let letter = self.text[self.offset];
        self.offset += 1;
        Ok(match letter {
            b'b' => '\u{8}',
            b'f' => '\u{c}',
            b'n' => '\n',
            b'r' => '\r',
            b't' => '\t',
            b'u' => {
                let first = self.hex(self.offset).expect("the value is well-formed");
                self.offset += 4;
                if !(0xd800..0xe000).contains(&first) {
                    return Ok(char::from_u32(first).expect("not a surrogate"));
                }
                let second = self.text[self.offset..].starts_with(b"\\u").then(|| self.hex(self.offset + 2)).flatten();
                let pair = second.and_then(|second| {
                    let is_pair = first < 0xdc00 && (0xdc00..0xe000).contains(&second);
                    is_pair.then(|| 0x10000 + ((first - 0xd800) << 10) + (second - 0xdc00))
                });
                let Some(character) = pair.and_then(char::from_u32) else {
                    let Some(next) = self.text.get(self.offset..self.offset + 6) else {
                        return Err("proto: unexpected EOF".to_owned());
                    };
                    return Err(self
                        .syntax_error(&format!("invalid escape code {:?} in string", String::from_utf8_lossy(next))));
                };
                self.offset += 6;
                character
            }
            other => char::from(other),
        })
    }

    fn hex(&self, offset: usize) -> Option<u32> {
        let digits = std::str::from_utf8(self.text.get(offset..offset + 4)?).ok()?;
        u32::from_str_radix(digits, 16).ok()
    }
}

impl Token<'_> {
    /// Parses a number or string token as an integer, if it fits in `T`. `1.0` and `1e2` count as integers.
    pub(super) fn to_integer<T: TryFrom<i128>>(&self) -> Option<T> {
        let raw = match self {
            Token::Number(raw) => raw,
            Token::Text(text) => &**text,
            _ => return None,
        };
        parse_integer(raw).and_then(|number| T::try_from(number).ok())
    }
}

/// Maximum number of decimal digits in a 64-bit integer.
const DIGITS_MAX: usize = 20;

/// Parses a JSON number that is an integer of at most `DIGITS_MAX` digits.
fn parse_integer(raw: &str) -> Option<i128> {
    let (is_negative, magnitude) = raw.strip_prefix('-').map_or((false, raw), |magnitude| (true, magnitude));
    let (digits, exponent) = magnitude.split_once(['e', 'E']).unwrap_or((magnitude, "0"));
    let (integer, fraction) = digits.split_once('.').unwrap_or((digits, "0"));
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(integer) || !is_digits(fraction) || integer.len() > 1 && integer.starts_with('0') {
        return None;
    }
    let exponent = exponent.parse::<i64>().ok()?;
    let (integer, fraction) = (integer.trim_start_matches('0'), fraction.trim_end_matches('0'));
    let mut digits = format!("{integer}{fraction}");
    if digits.is_empty() {
        return Some(0);
    }
    let zeros = exponent.checked_sub(i64::try_from(fraction.len()).ok()?)?;
    let length = i64::try_from(digits.len()).ok()?.checked_add(zeros)?;
    let length = usize::try_from(length).ok().filter(|length| *length <= DIGITS_MAX)?;
    if digits.bytes().skip(length).any(|digit| digit != b'0') {
        return None;
    }
    digits.truncate(length);
    digits.extend(std::iter::repeat_n('0', length - digits.len()));
    let number: i128 = digits.parse().ok()?;
    Some(if is_negative { -number } else { number })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_string(raw: &str) -> Result<String, String> {
        match Tokens::new(raw.as_bytes()).next()? {
            Token::Text(text) => Ok(text.into_owned()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn strings_are_unescaped() {
        assert_eq!(parse_string(r#""plain é""#).as_deref(), Ok("plain é"));
        assert_eq!(parse_string(r#""\"\\\/\b\f\n\r\t""#).as_deref(), Ok("\"\\/\u{8}\u{c}\n\r\t"));
        assert_eq!(parse_string(r#""a\u00e9b\ud83d\ude00c""#).as_deref(), Ok("aéb😀c"));
        let expected_error = |detail: &str| Err(format!("proto: syntax error (line 1:1): {detail}"));
        assert_eq!(parse_string(r#""\ud83dabcdef""#), expected_error(r#"invalid escape code "abcdef" in string"#));
        assert_eq!(parse_string(r#""\ude00\ude00""#), expected_error(r#"invalid escape code "\\ude00" in string"#));
        assert_eq!(parse_string(r#""\ud83d""#), Err("proto: unexpected EOF".to_owned()));
        assert_eq!(Tokens::new(b"\"\xff\"").next().map(|_| String::new()), expected_error("invalid UTF-8 in string"));
    }

    #[test]
    fn error_positions_count_lines_and_characters() {
        let mut tokens = Tokens::new("{\n \"é\": 5}".as_bytes());
        let parsed: Vec<_> = (0..3).map(|_| tokens.next().unwrap()).collect();
        assert_eq!(parsed, [Token::ObjectStart, Token::Text("é".into()), Token::Number("5")]);
        assert_eq!(tokens.unexpected(), "proto: syntax error (line 2:7): unexpected token 5");
    }

    #[test]
    fn integers_are_accepted_in_any_notation() {
        for (raw, expected) in [
            ("0", Some(0)),
            ("-0", Some(0)),
            ("-12", Some(-12)),
            ("1.0", Some(1)),
            ("1e1", Some(10)),
            ("1.25E+2", Some(125)),
            ("1200e-2", Some(12)),
            ("9223372036854775807", Some(i64::MAX)),
            ("9223372036854775808", None),
            ("1.5", None),
            ("12e-2", None),
            ("1e-1", None),
            ("1e99999999999", None),
            ("0e99999999999", Some(0)),
            ("", None),
            ("007", None),
            ("1.", None),
            ("1e", None),
            ("0x1", None),
            (" 1", None),
        ] {
            assert_eq!(Token::Text(raw.into()).to_integer::<i64>(), expected, "{raw:?}");
        }
        assert_eq!(Token::Number("-1").to_integer::<u64>(), None);
        assert_eq!(Token::Number("18446744073709551615").to_integer(), Some(u64::MAX));
        assert_eq!(Token::Bool(true).to_integer::<i64>(), None);
    }
}
