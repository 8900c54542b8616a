//! The `grpc-timeout` header. "gRPC over HTTP/2", section "Requests", defines it: up to eight digits and a unit.

use std::time::Duration;

use http::HeaderMap;

pub const HEADER: &str = "grpc-timeout";
const DIGITS_MAX: usize = 8;

/// A request's timeout, if it has a valid one.
#[must_use]
pub fn of(headers: &HeaderMap) -> Option<Duration> {
    parse(super::header::find(headers, HEADER)?.to_str().ok()?)
}

#[must_use]
pub fn parse(text: &str) -> Option<Duration> {
    let unit = text.chars().next_back()?;
    let digits = text.strip_suffix(unit)?;
    if digits.is_empty() || DIGITS_MAX < digits.len() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    match unit {
        'H' => Some(Duration::from_secs(count * 3_600)),
        'M' => Some(Duration::from_secs(count * 60)),
        'S' => Some(Duration::from_secs(count)),
        'm' => Some(Duration::from_millis(count)),
        'u' => Some(Duration::from_micros(count)),
        'n' => Some(Duration::from_nanos(count)),
        _ => None,
    }
}
