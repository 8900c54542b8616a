//! The response to a request that is shed on its headers.
//!
//! The CPU may be the limit, so this skips decoding, the memory budget and the gRPC metrics.

use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Response};
use detcd_common::status;
use detcd_io::handle::ProposeError;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tonic::Status;
use tonic::metadata::GRPC_CONTENT_TYPE;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Discards the rest of the body first. h2 would reset the stream otherwise, and closes a connection that keeps sending
/// on such streams.
pub(super) async fn reject(mut body: Incoming) -> Response<Body> {
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, async { while let Some(Ok(_)) = body.frame().await {} }).await;
    let (code, message) = status::propose_error(ProposeError::TooManyRequests);
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    headers.insert(Status::GRPC_STATUS, (code as i32).into());
    headers.insert(Status::GRPC_MESSAGE, HeaderValue::from_static(message));
    response
}
