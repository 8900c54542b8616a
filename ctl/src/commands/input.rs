//! Reads values, lines and passwords from stdin, and splits lines into arguments.

use std::ffi::OsString;
use std::io::{self, BufRead as _, IsTerminal as _, Read as _};
use std::os::unix::ffi::OsStringExt as _;

use clap::Parser;

use crate::command_line::{RawArg, lenient};
use crate::failure::{Exit, Failure, Outcome};
use crate::output::print;
use crate::text::{ESCAPES, eprint_line, quoted};

/// Size limit of a line or value, far above any request size that a member accepts.
const BYTES_MAX: usize = 256 << 20;

/// Reads stdin to EOF.
pub(super) fn value() -> Outcome<Vec<u8>> {
    if io::stdin().is_terminal() {
        eprint_line("Type the value, then press Ctrl-D.");
    }
    let mut value = Vec::new();
    check_length(io::stdin().take(BYTES_MAX as u64).read_to_end(&mut value))?;
    Ok(value)
}

/// Reads one line, without its line ending or a leading UTF-8 BOM. Returns `None` at EOF.
pub(super) fn line() -> Outcome<Option<Vec<u8>>> {
    let mut line = Vec::new();
    if check_length(io::stdin().lock().take(BYTES_MAX as u64).read_until(b'\n', &mut line))? == 0 {
        return Ok(None);
    }
    if line.starts_with(b"\xff\xfe") || line.starts_with(b"\xfe\xff") {
        return Err(Exit::INVALID_INPUT
            .with_message("the input is UTF-16")
            .hint("convert it with iconv -f utf-16 -t utf-8"));
    }
    for end in *b"\n\r" {
        line.pop_if(|last| *last == end);
    }
    Ok(Some(line.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&line).to_vec()))
}

fn check_length(read: io::Result<usize>) -> Outcome<usize> {
    match read.map_err(read_failure)? {
        BYTES_MAX => Err(Exit::INVALID_INPUT.with_message(format!("the input must be shorter than {BYTES_MAX} bytes"))),
        length => Ok(length),
    }
}

fn read_failure(error: impl std::fmt::Display) -> Failure {
    Exit::IO.with_message(format!("cannot read standard input: {error}"))
}

pub(super) fn text_line() -> Outcome<String> {
    String::from_utf8(line()?.unwrap_or_default()).map_err(read_failure)
}

pub(super) fn password(prompt: &str) -> Outcome<String> {
    if io::stdin().is_terminal() {
        return rpassword::prompt_password(prompt).map_err(read_failure);
    }
    print(prompt.as_bytes())?;
    let password = text_line()?;
    print(b"\n").map(|()| password)
}

/// Warns about extra arguments instead of failing: etcdctl ignores them silently, and scripts may rely on that.
pub(super) fn warn_extra_args(args: &[RawArg]) {
    if let Some(RawArg(first)) = args.first() {
        eprint_line(format!(
            "Warning: ignoring arguments from {} onward; quote arguments that contain spaces",
            quoted(first)
        ));
    }
}

/// Parses a line as a command. The error is the first paragraph of the parser's message.
pub(super) fn parse<T: Parser>(line: &[u8]) -> Result<T, String> {
    let args = split_args(line).ok_or("unterminated quote or unknown escape sequence")?;
    let matches = lenient(T::command()).no_binary_name(true).try_get_matches_from(args);
    matches.and_then(|matches| T::from_arg_matches(&matches)).map_err(|error| {
        error.to_string().trim_start_matches("error: ").split("\n\n").next().unwrap_or_default().to_owned()
    })
}

fn split_args(mut rest: &[u8]) -> Option<Vec<OsString>> {
    let mut args = Vec::new();
    loop {
        rest = rest.trim_ascii_start();
        args.push(OsString::from_vec(match rest.first() {
            None => return Some(args),
            Some(b'"' | b'\'') => unquote(&mut rest)?,
            Some(_) => rest.split_off(..rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len()))?.to_vec(),
        }));
    }
}

/// Consumes a quoted string from the front of `rest`. Go's escape sequences apply inside double quotes.
pub(super) fn unquote(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let quote = *rest.split_off_first().filter(|quote| b"\"'`".contains(quote))?;
    let mut text = Vec::new();
    loop {
        match *rest.split_off_first()? {
            end if end == quote => return Some(text),
            b'\\' if quote == b'"' => text.extend(unescape(rest)?),
            byte => text.push(byte),
        }
    }
}

fn unescape(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let name = *rest.split_off_first()?;
    let mut number = |digits: usize, radix: u32| {
        let mut digits = rest.split_off(..digits)?.iter();
        digits.try_fold(0, |number, digit| Some(number * radix + char::from(*digit).to_digit(radix)?))
    };
    Some(match name {
        b'x' => vec![number(2, 16)?.try_into().ok()?],
        b'0'..=b'3' => vec![(name - b'0') * 64 + u8::try_from(number(2, 8)?).ok()?],
        b'u' => char::from_u32(number(4, 16)?)?.to_string().into(),
        b'U' => char::from_u32(number(8, 16)?)?.to_string().into(),
        _ => vec![ESCAPES.iter().find(|(known, _)| *known == name)?.1],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn args_are_split_at_whitespace_outside_quotes() {
        let args = split_args(br#" put 'a \n' "\x41\101\u00e9 \"\n" it's """#).unwrap();
        assert_eq!(args, ["put", "a \\n", "AAé \"\n", "it's", ""]);
        for malformed in [r#""a"#, r#""\q""#, r#""\x4"#, r#""\UFFFFFFFF""#] {
            assert_eq!(split_args(malformed.as_bytes()), None, "{malformed}");
        }
    }
}
