//! Enforces the deadline that a gRPC client sets with `grpc-timeout`. A request that takes longer is cancelled.

use axum::body::Body;
use axum::http::{HeaderValue, Response};
pub(crate) use detcd_services::request::timeout::HEADER;
use detcd_services::request::timeout::parse;

/// Runs the handler within the client's timeout, or responds with `DeadlineExceeded`.
pub(crate) async fn with_deadline(
    header: Option<HeaderValue>,
    handler: impl Future<Output = Response<Body>>,
) -> Response<Body> {
    let Some(header) = header else { return handler.await };
    let Some(timeout) = header.to_str().ok().and_then(parse) else {
        let text = format!("malformed grpc-timeout: {}", String::from_utf8_lossy(header.as_bytes()));
        return tonic::Status::internal(text).into_http();
    };
    match tokio::time::timeout(timeout, handler).await {
        Ok(response) => response,
        Err(_) => tonic::Status::deadline_exceeded("context deadline exceeded").into_http(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The `grpc-status` of a handler that takes two seconds, for the given `grpc-timeout` value.
    async fn status(timeout: &str) -> Option<String> {
        let slow = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            Response::default()
        };
        let response = with_deadline(Some(HeaderValue::from_bytes(timeout.as_bytes()).unwrap()), slow).await;
        response.headers().get("grpc-status").map(|code| code.to_str().unwrap().to_owned())
    }

    #[tokio::test(start_paused = true)]
    async fn exceeded_or_malformed_timeout_returns_an_error() {
        assert_eq!(status("1999m").await.as_deref(), Some("4"));
        assert_eq!(status("2001m").await, None);
        assert_eq!(status("soon").await.as_deref(), Some("13"));
    }

    #[test]
    fn timeout_is_up_to_eight_digits_and_a_unit() {
        assert_eq!(parse("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
        assert_eq!(parse("3M"), Some(Duration::from_secs(180)));
        assert_eq!(parse("20S"), Some(Duration::from_secs(20)));
        assert_eq!(parse("4999m"), Some(Duration::from_millis(4_999)));
        assert_eq!(parse("0u"), Some(Duration::ZERO));
        assert_eq!(parse("7n"), Some(Duration::from_nanos(7)));
        for malformed in ["", "S", "5", "+5S", "123456789S", "5s", "5 S", "é"] {
            assert_eq!(parse(malformed), None, "{malformed:?}");
        }
    }
}
