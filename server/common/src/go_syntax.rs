//! Parses booleans, integers and durations by Go's rules, with Go's error texts.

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
///
/// # Errors
/// Go's error text.
pub fn parse_unsigned(text: &str) -> Result<u64, &'static str> {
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

/// Parses a signed 64-bit integer.
///
/// # Errors
/// Go's error text.
pub fn parse_signed(text: &str) -> Result<i64, &'static str> {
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

/// Parses a Go duration such as `1h15m`, `-1.5s` or `0` into nanoseconds.
///
/// # Errors
/// Go's error text.
pub fn parse_duration(text: &str) -> Result<i64, String> {
    parse_with_units(text, unit_nanos)
}

/// Like [`parse_duration`], but also takes days and weeks, which Go does not. For detcd's own settings.
///
/// # Errors
/// The text is not a duration.
pub fn parse_long_duration(text: &str) -> Result<i64, &'static str> {
    let hours = |count: i128| unit_nanos("h").map(|hour| count * hour);
    // "M" could mean months.
    let scale = |unit: &str| match unit.trim().to_lowercase().as_str() {
        "h" | "hour" | "hours" => hours(1),
        "d" | "day" | "days" => hours(24),
        "w" | "week" | "weeks" => hours(168),
        _ => unit_nanos(unit.trim()),
    };
    parse_with_units(text.trim(), scale).map_err(|_| "use the units s, m, h, d or w, such as 7d or 168h for a week")
}

fn parse_with_units(text: &str, unit_nanos: impl Fn(&str) -> Option<i128>) -> Result<i64, String> {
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

#[cfg(test)]
mod tests {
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
}
