//! Responses to HTTP/2 requests that are meant for gRPC but have the wrong method or content type.
//!
//! grpc-go has two server transports, which differ in the order of the checks and in the form of the error. etcd uses
//! the `net/http` one on a TLS port that also serves HTTP, and the native one everywhere else.

use axum::body::Body;
use axum::http::header::{ALLOW, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use tonic::Status;

use super::text;
use crate::grpc::services::has_grpc_content_type;
use crate::transport::tls::OverTls;

/// Whether etcd would pass the request to its gRPC server, whatever the path.
pub(super) fn claims_grpc<B>(request: &Request<B>) -> bool {
    request.version() == Version::HTTP_2 && content_type(request).contains("application/grpc")
}

/// Rejects the request on a port that serves both gRPC and HTTP.
pub(super) fn on_shared_port<B>(request: &Request<B>) -> Response<Body> {
    if request.extensions().get::<OverTls>().is_none() {
        return on_grpc_port(request);
    }
    if request.method() == Method::OPTIONS {
        return Response::new(Body::empty());
    }
    if request.method() == Method::POST {
        return text(StatusCode::UNSUPPORTED_MEDIA_TYPE, wrong_content_type(request) + "\n");
    }
    let message = format!("invalid gRPC request method {:?}\n", request.method().as_str());
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, message);
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
    response
}

/// Rejects the request on a port that serves only gRPC.
pub(super) fn on_grpc_port<B>(request: &Request<B>) -> Response<Body> {
    let (code, status) = if has_grpc_content_type(request) {
        let method = request.method().as_str();
        let message = format!("Received a HEADERS frame with :method {method:?} which should be POST");
        (StatusCode::METHOD_NOT_ALLOWED, Status::internal(message))
    } else {
        (StatusCode::UNSUPPORTED_MEDIA_TYPE, Status::invalid_argument(wrong_content_type(request)))
    };
    let mut response: Response<Body> = status.into_http();
    *response.status_mut() = code;
    response
}

fn wrong_content_type<B>(request: &Request<B>) -> String {
    format!("invalid gRPC request content-type {:?}", content_type(request))
}

fn content_type<B>(request: &Request<B>) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(request.headers().get(CONTENT_TYPE).map_or(&[], HeaderValue::as_bytes))
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;

    use super::*;

    #[tokio::test]
    async fn a_shared_tls_port_checks_the_method_first_and_responds_in_text() {
        for (method, code, expected) in [
            ("GET", 405, "invalid gRPC request method \"GET\"\n"),
            ("POST", 415, "invalid gRPC request content-type \"application/grpc-web\"\n"),
        ] {
            let request = Request::builder().method(method).header(CONTENT_TYPE, "application/grpc-web");
            let response = on_shared_port(&request.extension(OverTls).body(()).unwrap());
            assert_eq!(response.status(), code);
            assert_eq!(to_bytes(response.into_body(), 100).await.unwrap(), expected);
        }
    }
}
