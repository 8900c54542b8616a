//! Tokenizes a value found by [`super::values`]. Its structure is already validated, so only string contents can still
//! be invalid.
//!
//! Errors report their position as Go's `protojson` does.

use std::borrow::Cow;

/// A JSON token. Commas and colons are skipped, because the neighbouring tokens imply them.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token<'a> {
    Object,
    EndOfObject,
    List,
    EndOfList,
    Text(Cow<'a, str>),
    Number(&'a str),
    Bool(bool),
    Null,
}

/// The tokenizer for one value.
#[derive(Debug)]
pub(super) struct Tokens<'a> {
    text: &'a [u8],
    at: usize,
    /// Start offset of the last token.
    began: usize,
}

impl<'a> Tokens<'a> {
    pub(super) const fn new(text: &'a [u8]) -> Self {
        Self { text, at: 0, began: 0 }
    }

    /// Returns the next token. The value must have one left.
    pub(super) fn next(&mut self) -> Result<Token<'a>, String> {
        let first = self.peek();
        self.began = self.at;
        self.at += 1;
        Ok(match first {
            b'{' => Token::Object,
            b'}' => Token::EndOfObject,
            b'[' => Token::List,
            b']' => Token::EndOfList,
            b'"' => Token::Text(self.string()?),
            _ => {
                let is_of_word = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
                self.at += self.text[self.at..].iter().take_while(is_of_word).count();
                match first {
                    b't' => Token::Bool(true),
                    b'f' => Token::Bool(false),
                    b'n' => Token::Null,
                    _ => Token::Number(std::str::from_utf8(&self.text[self.began..self.at]).expect("digits")),
                }
            }
        })
    }

    /// Returns the first byte of the next token.
    pub(super) fn peek(&mut self) -> u8 {
        let is_between = |byte: &&u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n' | b',' | b':');
        self.at += self.text[self.at..].iter().take_while(is_between).count();
        self.text[self.at]
    }

    /// Skips a whole value.
    pub(super) fn skip(&mut self) -> Result<(), String> {
        let mut open = 0_usize;
        loop {
            match self.next()? {
                Token::Object | Token::List => open += 1,
                Token::EndOfObject | Token::EndOfList => open -= 1,
                _ => {}
            }
            if open == 0 {
                return Ok(());
            }
        }
    }

    /// The source text of the last token.
    pub(super) fn written(&self) -> Cow<'a, str> {
        String::from_utf8_lossy(&self.text[self.began..self.at])
    }

    /// Formats an error at the position of the last token.
    pub(super) fn wrong(&self, what: &str) -> String {
        format!("proto: ({}): {what}", self.place())
    }

    /// Formats the error for an unexpected last token.
    pub(super) fn unexpected(&self) -> String {
        self.bad(&format!("unexpected token {}", self.written()))
    }

    fn bad(&self, what: &str) -> String {
        format!("proto: syntax error ({}): {what}", self.place())
    }

    fn place(&self) -> String {
        let before = &self.text[..self.began];
        let line = before.split(|byte| *byte == b'\n').next_back().unwrap_or_default();
        let lines = before.iter().filter(|byte| **byte == b'\n').count();
        format!("line {}:{}", lines + 1, String::from_utf8_lossy(line).chars().count() + 1)
    }

    /// Reads a string. The opening quote has been consumed.
    fn string(&mut self) -> Result<Cow<'a, str>, String> {
        let mut whole = Cow::Borrowed("");
        loop {
            let rest = &self.text[self.at..];
            let length = rest.iter().take_while(|byte| !matches!(byte, b'"' | b'\\')).count();
            let plain = std::str::from_utf8(&rest[..length]).map_err(|_| self.bad("invalid UTF-8 in string"))?;
            whole += plain;
            self.at += length + 1;
            if rest[length] == b'"' {
                return Ok(whole);
            }
            let escaped = self.escaped()?;
            whole.to_mut().push(escaped);
        }
    }

    /// Decodes an escape sequence. The backslash has been consumed.
    fn escaped(&mut self) -> Result<char, String> {
        let letter = self.text[self.at];
        self.at += 1;
        Ok(match letter {
            b'b' => '\u{8}',
            b'f' => '\u{c}',
            b'n' => '\n',
            b'r' => '\r',
            b't' => '\t',
            b'u' => {
                let first = self.hex(self.at).expect("the value is well-formed");
                self.at += 4;
                if !(0xd800..0xe000).contains(&first) {
                    return Ok(char::from_u32(first).expect("it is no surrogate"));
                }
                let second = self.text[self.at..].starts_with(b"\\u").then(|| self.hex(self.at + 2)).flatten();
                let pair = second.and_then(|second| {
                    let is_pair = first < 0xdc00 && (0xdc00..0xe000).contains(&second);
                    is_pair.then(|| 0x10000 + ((first - 0xd800) << 10) + (second - 0xdc00))
                });
                let Some(character) = pair.and_then(char::from_u32) else {
                    let Some(next) = self.text.get(self.at..self.at + 6) else {
                        return Err("proto: unexpected EOF".to_owned());
                    };
                    return Err(self.bad(&format!("invalid escape code {:?} in string", String::from_utf8_lossy(next))));
                };
                self.at += 6;
                character
            }
            other => char::from(other),
        })
    }

    fn hex(&self, at: usize) -> Option<u32> {
        let digits = std::str::from_utf8(self.text.get(at..at + 4)?).ok()?;
        u32::from_str_radix(digits, 16).ok()
    }
}

impl Token<'_> {
    /// Parses a number or string token as an integer, if it fits in `T`. `1.0` and `1e2` count as integers.
    pub(super) fn whole<T: TryFrom<i128>>(&self) -> Option<T> {
        let written = match self {
            Token::Number(written) => written,
            Token::Text(text) => &**text,
            _ => return None,
        };
        whole(written).and_then(|number| T::try_from(number).ok())
    }
}

/// Maximum number of decimal digits in a 64-bit integer.
const DIGITS_MAX: usize = 20;

/// Parses a JSON number that is an integer of at most `DIGITS_MAX` digits.
fn whole(written: &str) -> Option<i128> {
    let (is_negative, size) = written.strip_prefix('-').map_or((false, written), |size| (true, size));
    let (digits, exponent) = size.split_once(['e', 'E']).unwrap_or((size, "0"));
    let (integer, fraction) = digits.split_once('.').unwrap_or((digits, "0"));
    let is_of_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_of_digits(integer) || !is_of_digits(fraction) || integer.len() > 1 && integer.starts_with('0') {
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

    fn text(written: &str) -> Result<String, String> {
        match Tokens::new(written.as_bytes()).next()? {
            Token::Text(text) => Ok(text.into_owned()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn texts_lose_their_escapes() {
        assert_eq!(text(r#""plain é""#).as_deref(), Ok("plain é"));
        assert_eq!(text(r#""\"\\\/\b\f\n\r\t""#).as_deref(), Ok("\"\\/\u{8}\u{c}\n\r\t"));
        assert_eq!(text(r#""a\u00e9b\ud83d\ude00c""#).as_deref(), Ok("aéb😀c"));
        let bad = |what: &str| Err(format!("proto: syntax error (line 1:1): {what}"));
        assert_eq!(text(r#""\ud83dabcdef""#), bad(r#"invalid escape code "abcdef" in string"#));
        assert_eq!(text(r#""\ude00\ude00""#), bad(r#"invalid escape code "\\ude00" in string"#));
        assert_eq!(text(r#""\ud83d""#), Err("proto: unexpected EOF".to_owned()));
        assert_eq!(Tokens::new(b"\"\xff\"").next().map(|_| String::new()), bad("invalid UTF-8 in string"));
    }

    #[test]
    fn places_are_lines_and_characters() {
        let mut tokens = Tokens::new("{\n \"é\": 5}".as_bytes());
        let found: Vec<_> = (0..3).map(|_| tokens.next().unwrap()).collect();
        assert_eq!(found, [Token::Object, Token::Text("é".into()), Token::Number("5")]);
        assert_eq!(tokens.unexpected(), "proto: syntax error (line 2:7): unexpected token 5");
    }

    #[test]
    fn whole_numbers_are_taken_in_any_form() {
        for (written, expected) in [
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
            assert_eq!(Token::Text(written.into()).whole::<i64>(), expected, "{written:?}");
        }
        assert_eq!(Token::Number("-1").whole::<u64>(), None);
        assert_eq!(Token::Number("18446744073709551615").whole(), Some(u64::MAX));
        assert_eq!(Token::Bool(true).whole::<i64>(), None);
    }
}
