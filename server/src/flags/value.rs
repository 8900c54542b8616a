//! Parses flag values by Go's rules: those of `strconv`, `time.ParseDuration` and etcd's own list types.
//!
//! Invariant: the errors returned here are the texts that etcd prints after `invalid value "…" for flag -…: `, so
//! searches for them still match.

use std::collections::BTreeMap;

use detcd_io::boot::url::{self, Url};

use super::gates::GATES;
use super::table::{FLAGS, Flag, Kind};

/// The value of a flag.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Value {
    /// A string, or one of a flag's choices.
    Text(String),
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    /// Nanoseconds.
    Duration(i64),
    /// Valid URLs, sorted and deduplicated.
    Urls(Vec<Url>),
    Texts(Vec<String>),
    /// Feature gates that were set.
    Gates(BTreeMap<&'static str, bool>),
}

impl Value {
    /// Formats the value in command-line syntax.
    pub(super) fn text(&self) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::Bool(on) => on.to_string(),
            Self::Unsigned(number) => number.to_string(),
            Self::Signed(number) => number.to_string(),
            Self::Duration(nanos) => format_duration(*nanos),
            Self::Urls(urls) => url::join(urls),
            Self::Texts(texts) => texts.join(","),
            Self::Gates(gates) => gates.iter().map(|(name, on)| format!("{name}={on}")).collect::<Vec<_>>().join(","),
        }
    }

    #[must_use]
    pub fn default_of(flag: &Flag) -> Self {
        match flag.kind {
            Kind::Urls if flag.default.is_empty() => Self::Urls(Vec::new()),
            Kind::Texts | Kind::UniqueTexts if flag.default.is_empty() => Self::Texts(Vec::new()),
            Kind::Gates => Self::Gates(BTreeMap::new()),
            _ => Self::parse(flag, flag.default, &Self::Bool(false)).expect("defaults in the table are valid"),
        }
    }

    /// Parses a flag's value. `current` is the current value, to which feature gates are added.
    ///
    /// # Errors
    /// etcd's error text.
    pub fn parse(flag: &Flag, text: &str, current: &Self) -> Result<Self, String> {
        Ok(match flag.kind {
            Kind::Text => Self::Text(text.to_owned()),
            Kind::Ignored => Self::Bool(false),
            Kind::Bool => Self::Bool(parse_bool(text).ok_or("parse error")?),
            Kind::Uint | Kind::Uint64 => Self::Unsigned(parse_unsigned(text)?),
            Kind::Uint32 => Self::Unsigned(parse_uint32(text)?),
            Kind::Int | Kind::Int64 => Self::Signed(parse_signed(text)?),
            Kind::Duration => Self::Duration(parse_duration(text).map_err(|_| "parse error")?),
            Kind::Urls => {
                let mut urls = url::parse_list(text).map_err(|error| error.to_string())?;
                urls.dedup();
                Self::Urls(urls)
            }
            Kind::Origins if text == "*" => Self::Texts(vec!["*".to_owned()]),
            Kind::Origins => {
                let urls = url::parse_list(text).map_err(|error| error.to_string())?;
                Self::Texts(unique(urls.iter().map(Url::to_string).collect()))
            }
            Kind::Texts => Self::Texts(text.split(',').map(str::to_owned).collect()),
            Kind::UniqueTexts => Self::Texts(unique(text.split(',').map(str::to_owned).collect())),
            Kind::OneOf(choices) if choices.contains(&text) => Self::Text(text.to_owned()),
            Kind::OneOf(_) => return Err("invalid value".to_owned()),
            Kind::SomeOf(choices) => match text.split(',').find(|part| !choices.contains(part)) {
                Some(part) => return Err(format!("invalid value {part:?}")),
                None => Self::Text(text.to_owned()),
            },
            Kind::Gates => Self::Gates(parse_gates(text, current)?),
        })
    }
}

/// Whether a value equals the flag's default or an alias of it.
#[must_use]
pub fn is_default(flag: &Flag, value: &Value) -> bool {
    let default = Value::default_of(flag);
    *value == default
        || flag.default_aliases.iter().any(|text| Value::parse(flag, text, &default).as_ref() == Ok(value))
}

/// Sorts and deduplicates.
fn unique(mut texts: Vec<String>) -> Vec<String> {
    texts.sort();
    texts.dedup();
    texts
}

/// Parses a boolean like Go's `strconv.ParseBool`.
#[must_use]
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses an unsigned integer: decimal or with one of Go's base prefixes, with optional underscores between digits.
fn parse_unsigned(text: &str) -> Result<u64, &'static str> {
    let lower = text.to_ascii_lowercase();
    let (radix, digits) = match lower.as_bytes() {
        [b'0', b'x', ..] => (16, &lower[2..]),
        [b'0', b'b', ..] => (2, &lower[2..]),
        [b'0', b'o', ..] => (8, &lower[2..]),
        [b'0', _, ..] => (8, &lower[1..]),
        _ => (10, lower.as_str()),
    };
    // An underscore may directly follow a base prefix.
    let separated = if digits.len() < lower.len() { digits.strip_prefix('_').unwrap_or(digits) } else { digits };
    if separated.split('_').any(str::is_empty) {
        return Err("parse error");
    }
    let plain = separated.replace('_', "");
    if !plain.chars().all(|digit| digit.is_digit(radix)) {
        return Err("parse error");
    }
    u64::from_str_radix(&plain, radix).map_err(|_| "value out of range")
}

/// etcd's own 32-bit flag type reports Go's full `strconv` errors.
fn parse_uint32(text: &str) -> Result<u64, String> {
    let error = |reason: &str| format!("strconv.ParseUint: parsing {text:?}: {reason}");
    match parse_unsigned(text) {
        Ok(number) if number <= u64::from(u32::MAX) => Ok(number),
        Ok(_) | Err("value out of range") => Err(error("value out of range")),
        Err(_) => Err(error("invalid syntax")),
    }
}

fn parse_signed(text: &str) -> Result<i64, &'static str> {
    i64::try_from(parse_integer(text)?).map_err(|_| "value out of range")
}

/// Parses an integer with an optional sign.
///
/// # Errors
/// Go's error text.
pub fn parse_integer(text: &str) -> Result<i128, &'static str> {
    let number = i128::from(parse_unsigned(text.strip_prefix(['-', '+']).unwrap_or(text))?);
    Ok(if text.starts_with('-') { -number } else { number })
}

fn parse_gates(text: &str, current: &Value) -> Result<BTreeMap<&'static str, bool>, String> {
    let mut gates = match current {
        Value::Gates(gates) => gates.clone(),
        _ => BTreeMap::new(),
    };
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        let (name, value) = (name.trim(), value.trim());
        if !part.contains('=') {
            return Err(format!("missing bool value for {name}"));
        }
        let Some(on) = parse_bool(value) else {
            return Err(format!(
                "invalid value of {name}={value}, err: strconv.ParseBool: parsing {value:?}: invalid syntax"
            ));
        };
        let Some(known) = GATES.iter().find(|known| known.name == name) else {
            return Err(format!("unrecognized feature gate: {name}"));
        };
        gates.insert(known.name, on);
    }
    Ok(gates)
}

/// Parses a Go duration such as `1h15m`, `-1.5s` or `0` into nanoseconds.
///
/// # Errors
/// Go's error text.
pub fn parse_duration(text: &str) -> Result<i64, String> {
    let invalid = || format!("time: invalid duration {text:?}");
    let (sign, mut rest) = match text.as_bytes().first() {
        Some(b'-') => (-1, &text[1..]),
        Some(b'+') => (1, &text[1..]),
        _ => (1, text),
    };
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let mut total: i128 = 0;
    while !rest.is_empty() {
        let (whole, after) = split_digits(rest);
        let (fraction, after) = after.strip_prefix('.').map_or(("", after), split_digits);
        if whole.len() > 19 || (whole.is_empty() && fraction.is_empty()) {
            return Err(invalid());
        }
        let unit_end = after.find(|c: char| c == '.' || c.is_ascii_digit()).unwrap_or(after.len());
        let (unit, after) = after.split_at(unit_end);
        if unit.is_empty() {
            return Err(format!("time: missing unit in duration {text:?}"));
        }
        let Some(scale) = unit_nanos(unit) else {
            return Err(format!("time: unknown unit {unit:?} in duration {text:?}"));
        };
        let fraction = &fraction[..fraction.len().min(15)];
        let number = |digits: &str| digits.parse::<i128>().unwrap_or(0);
        total += number(whole) * scale + number(fraction) * scale / 10_i128.pow(fraction.len() as u32);
        if total > i128::from(i64::MAX) {
            return Err(invalid());
        }
        rest = after;
    }
    i64::try_from(sign * total).map_err(|_| invalid())
}

fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

fn unit_nanos(unit: &str) -> Option<i128> {
    Some(match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000,
        _ => return None,
    })
}

/// Formats a duration as Go does: `1h15m0s`, `1.5s`, `100ms`, `0s`.
#[must_use]
pub fn format_duration(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    let nanos = nanos.unsigned_abs();
    let decimal = |unit: u64| {
        let text = format!("{}.{:09}", nanos / unit, (nanos % unit) * (1_000_000_000 / unit));
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    };
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{sign}{nanos}ns"),
        1_000..1_000_000 => format!("{sign}{}µs", decimal(1_000)),
        1_000_000..1_000_000_000 => format!("{sign}{}ms", decimal(1_000_000)),
        _ => {
            let minutes = nanos / 60_000_000_000;
            let seconds = format!("{}.{:09}", nanos / 1_000_000_000 % 60, nanos % 1_000_000_000);
            let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
            match (minutes / 60, minutes % 60) {
                (0, 0) => format!("{sign}{seconds}s"),
                (0, minutes) => format!("{sign}{minutes}m{seconds}s"),
                (hours, minutes) => format!("{sign}{hours}h{minutes}m{seconds}s"),
            }
        }
    }
}

/// The default of every flag, in table order.
#[must_use]
pub fn defaults() -> Vec<Value> {
    FLAGS.iter().map(Value::default_of).collect()
}

#[cfg(test)]
mod tests {
    use super::super::table::position;
    use super::*;

    #[test]
    fn integer_parsing_matches_go() {
        let rows = [
            ("0", Ok(0)),
            ("12", Ok(12)),
            ("0x1F", Ok(31)),
            ("0b101", Ok(5)),
            ("0o17", Ok(15)),
            ("017", Ok(15)),
            ("1_000", Ok(1000)),
            ("0x_f", Ok(15)),
            ("18446744073709551615", Ok(u64::MAX)),
            ("18446744073709551616", Err("value out of range")),
            ("", Err("parse error")),
            ("1_", Err("parse error")),
            ("-1", Err("parse error")),
            ("09", Err("parse error")),
            ("ten", Err("parse error")),
        ];
        for (text, expected) in rows {
            assert_eq!(parse_unsigned(text), expected, "{text}");
        }
        assert_eq!(parse_signed("-0x10"), Ok(-16));
        assert_eq!(parse_signed("9223372036854775808"), Err("value out of range"));
        assert_eq!(parse_uint32("4294967295"), Ok(4_294_967_295));
        assert_eq!(parse_uint32("x"), Err("strconv.ParseUint: parsing \"x\": invalid syntax".to_owned()));
    }

    #[test]
    fn duration_parsing_and_formatting_match_go() {
        let rows = [
            ("0", "0s"),
            ("100ms", "100ms"),
            ("1m", "1m0s"),
            ("2h", "2h0m0s"),
            ("1h15m30.5s", "1h15m30.5s"),
            ("-1.5s", "-1.5s"),
            ("1500us", "1.5ms"),
            ("+10ns", "10ns"),
            (".5s", "500ms"),
        ];
        for (text, expected) in rows {
            assert_eq!(parse_duration(text).map(format_duration), Ok(expected.to_owned()), "{text}");
        }
        let invalid = [
            ("", "time: invalid duration \"\""),
            ("x", "time: invalid duration \"x\""),
            ("-1", "time: missing unit in duration \"-1\""),
            ("1x", "time: unknown unit \"x\" in duration \"1x\""),
            ("9999999h", "time: invalid duration \"9999999h\""),
        ];
        for (text, expected) in invalid {
            assert_eq!(parse_duration(text), Err(expected.to_owned()));
        }
    }

    #[test]
    fn feature_gates_accumulate_and_fail_with_etcd_error_texts() {
        let flag = &FLAGS[position("feature-gates").expect("listed")];
        let first = Value::parse(flag, "LeaseCheckpoint=true", &Value::default_of(flag)).unwrap();
        let Value::Gates(both) = Value::parse(flag, " CompactHashCheck = 1 ,", &first).unwrap() else {
            panic!("expected feature gates");
        };
        assert_eq!(both, BTreeMap::from([("LeaseCheckpoint", true), ("CompactHashCheck", true)]));
        let invalid = [
            ("X=true", "unrecognized feature gate: X"),
            ("AllAlpha", "missing bool value for AllAlpha"),
            ("AllAlpha=2", "invalid value of AllAlpha=2, err: strconv.ParseBool: parsing \"2\": invalid syntax"),
        ];
        for (text, expected) in invalid {
            assert_eq!(Value::parse(flag, text, &first), Err(expected.to_owned()));
        }
    }

    #[test]
    fn is_default_accepts_defaults_and_their_aliases() {
        for (flag, value) in FLAGS.iter().zip(defaults()) {
            assert!(is_default(flag, &value), "{}", flag.name);
        }
        let validity = &FLAGS[position("self-signed-cert-validity").expect("listed")];
        assert!(is_default(validity, &Value::Unsigned(0)));
        assert!(!is_default(validity, &Value::Unsigned(2)));
    }
}
