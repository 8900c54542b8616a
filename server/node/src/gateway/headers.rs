//! Selects and converts the HTTP request headers that are forwarded to the gRPC services.

use std::time::Duration;

use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, TE};
use tonic::Status;

const TIMEOUT: &str = "grpc-timeout";
const PREFIX: &str = "grpc-metadata-";
/// The units of `grpc-timeout`, in nanoseconds.
const UNITS: [(char, u128); 6] =
    [('n', 1), ('u', 1_000), ('m', 1_000_000), ('S', 1_000_000_000), ('M', 60_000_000_000), ('H', 3_600_000_000_000)];
/// gRPC allows at most eight digits.
const COUNT_MAX: u128 = 99_999_999;

/// Returns the headers for the gRPC request, and the client's timeout.
pub(super) fn forwarded(headers: &HeaderMap) -> Result<(HeaderMap, Option<Duration>), Status> {
    let mut forwarded = HeaderMap::from_iter([
        (CONTENT_TYPE, HeaderValue::from_static("application/grpc")),
        (TE, HeaderValue::from_static("trailers")),
    ]);
    for (name, value) in headers {
        if name == AUTHORIZATION {
            forwarded.append(AUTHORIZATION, value.clone());
        } else if let Some(name) = name.as_str().strip_prefix(PREFIX)
            && !is_reserved(name)
            && let Ok(name) = HeaderName::try_from(name)
        {
            forwarded.append(name, value.clone());
        }
    }
    let timeout = headers.get(TIMEOUT).map(parse_timeout).transpose()?.flatten();
    if let Some(timeout) = timeout {
        forwarded.insert(TIMEOUT, format_timeout(timeout));
    }
    Ok((forwarded, timeout))
}

/// Whether gRPC or HTTP reserves this header name, so that it must not be forwarded as metadata.
fn is_reserved(name: &str) -> bool {
    name.starts_with("grpc-") || ["content-type", "te", "user-agent", "host", "connection"].contains(&name)
}

/// Parses a `grpc-timeout` header. Zero means no timeout.
fn parse_timeout(header: &HeaderValue) -> Result<Option<Duration>, Status> {
    let text = String::from_utf8_lossy(header.as_bytes());
    let parsed = UNITS.iter().find_map(|(unit, nanos)| {
        let count: i64 = text.strip_suffix(*unit)?.parse().ok()?;
        // A negative timeout expires immediately.
        let nanos = u128::try_from(count).unwrap_or(0).saturating_mul(*nanos);
        let time = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        Some((count != 0).then_some(time))
    });
    parsed.ok_or_else(|| Status::invalid_argument(format!("invalid grpc-timeout: {text}")))
}

/// Formats a `grpc-timeout` value: up to eight digits and a unit, rounded up.
fn format_timeout(timeout: Duration) -> HeaderValue {
    let counts = UNITS.iter().map(|(unit, nanos)| (timeout.as_nanos().div_ceil(*nanos), unit));
    let (count, unit) = counts.into_iter().find(|(count, _)| *count <= COUNT_MAX).unwrap_or((COUNT_MAX, &'H'));
    HeaderValue::try_from(format!("{count}{unit}")).expect("digits and a letter")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forward(pairs: &[(&'static str, &'static str)]) -> Result<(HeaderMap, Option<Duration>), String> {
        let pairs = pairs.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        forwarded(&HeaderMap::from_iter(pairs)).map_err(|status| status.message().to_owned())
    }

    #[test]
    fn only_authorization_and_metadata_are_forwarded() {
        let (headers, timeout) = forward(&[
            ("authorization", "Bearer token"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-content-type", "text/plain"),
            ("grpc-metadata-grpc-timeout", "1n"),
            ("grpc-metadata-", "nothing"),
            ("cookie", "a=b"),
        ])
        .unwrap();
        assert_eq!(
            (headers[AUTHORIZATION].as_bytes(), &headers["hasleader"]),
            (&b"Bearer token"[..], &"true".parse::<HeaderValue>().unwrap())
        );
        assert_eq!((headers.len(), &headers[CONTENT_TYPE]), (4, &HeaderValue::from_static("application/grpc")));
        assert_eq!(timeout, None);
    }

    #[test]
    fn timeout_is_reformatted_to_at_most_eight_digits() {
        for (input, expected, header) in [
            ("5S", Duration::from_secs(5), "5000000u"),
            ("100000000n", Duration::from_millis(100), "100000u"),
            ("-1m", Duration::ZERO, "0n"),
            ("1000000H", Duration::from_hours(1_000_000), "60000000M"),
        ] {
            let (headers, timeout) = forward(&[(TIMEOUT, input)]).unwrap();
            assert_eq!((timeout, &headers[TIMEOUT]), (Some(expected), &HeaderValue::from_static(header)), "{input}");
        }
        assert_eq!(forward(&[(TIMEOUT, "0S")]).unwrap().1, None);
        for input in ["5", "S", "5s", "1.5S"] {
            assert_eq!(forward(&[(TIMEOUT, input)]).unwrap_err(), format!("invalid grpc-timeout: {input}"));
        }
    }
}
