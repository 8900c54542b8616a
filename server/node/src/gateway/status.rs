//! Converts gRPC errors to HTTP responses.

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use axum::http::{Response, StatusCode};
use serde_json::{Value, json};
use tonic::{Code, Status};

pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // nginx's "client closed request" status.
        Code::Cancelled => StatusCode::from_u16(499).expect("three digits"),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn as_json(status: &Status) -> Value {
    json!({ "code": status.code() as i32, "message": status.message() })
}

/// Formats the error as the last line of a stream.
pub(super) fn error_line(status: &Status) -> String {
    format!("{}\n", json!({ "error": as_json(status) }))
}

/// The HTTP response for a failed unary call.
pub(super) fn error_response(status: &Status) -> Response<Body> {
    let mut response = json_response(status, as_json(status).to_string());
    if status.code() == Code::Unauthenticated
        && let Ok(message) = HeaderValue::from_bytes(status.message().as_bytes())
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, message);
    }
    response
}

/// The HTTP response for a stream that failed before its first message.
pub(super) fn stream_error_response(status: &Status) -> Response<Body> {
    json_response(status, error_line(status))
}

fn json_response(status: &Status, body: String) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = http_status(status.code());
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;

    use super::*;

    #[tokio::test]
    async fn grpc_errors_map_to_http_status_and_json_body() {
        let response = error_response(&Status::unauthenticated("etcdserver: invalid auth token"));
        assert_eq!(response.status(), 401);
        assert_eq!(response.headers()[WWW_AUTHENTICATE], "etcdserver: invalid auth token");
        let body = to_bytes(response.into_body(), 1_000).await.unwrap();
        assert_eq!(body, r#"{"code":16,"message":"etcdserver: invalid auth token"}"#);
        let response = stream_error_response(&Status::cancelled("gone"));
        assert_eq!(response.status(), 499);
        let body = to_bytes(response.into_body(), 1_000).await.unwrap();
        assert_eq!(body, "{\"error\":{\"code\":1,\"message\":\"gone\"}}\n");
    }
}
