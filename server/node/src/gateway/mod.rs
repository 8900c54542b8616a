//! The JSON gateway: etcd's API over plain HTTP, for browsers, scripts and clients without gRPC.
//!
//! Each request becomes an in-process gRPC request to this member's services. Authentication, limits, deadlines and
//! metrics therefore apply automatically, and the gateway needs no knowledge of individual methods. Memory is bounded
//! in both directions: request JSON has a size limit, and a response is transcoded as the client reads it.
//!
//! - [`routes`]: maps paths to methods
//! - [`headers`]: header forwarding
//! - [`requests`], [`answers`]: the bodies
//! - [`status`]: error responses
//! - [`websocket`]: the WebSocket transport

mod headers;
mod metered_socket;
mod requests;
mod responses;
mod routes;
mod status;
mod websocket;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use axum::routing::any;
use detcd_common::status::WARNING_KEY;
use detcd_services::request::certificate::{ClientCertificate, GatewayCertificate};
use tonic::{Code, Status};

use self::requests::RequestBody;
use self::responses::ResponseBody;
use crate::grpc::services::GrpcServices;
use crate::http::{self, paths};

struct Gateway {
    services: Arc<GrpcServices>,
    is_auth_enabled: Box<dyn Fn() -> bool + Send + Sync>,
    /// The maximum size of one JSON message in bytes.
    json_max: usize,
}

/// The allowance for JSON over protobuf size: a third for base64, and the rest for field names and formatting.
const JSON_FACTOR: usize = 2;

/// The gateway's routes, which forward to these gRPC services.
pub(crate) fn router(services: Arc<GrpcServices>, is_auth_enabled: Box<dyn Fn() -> bool + Send + Sync>) -> Router {
    let json_max = services.receive_max().saturating_mul(JSON_FACTOR);
    let gateway = Arc::new(Gateway { services, is_auth_enabled, json_max });
    let call = any(move |request| handle(Arc::clone(&gateway), request));
    let redirect = any(async |request: Request<Body>| paths::redirect(&request, "/v3/"));
    let paths = ["/v3/", "/v3/{*path}", "/v3beta/", "/v3beta/{*path}"];
    paths.into_iter().fold(Router::new(), |router, path| router.route(path, call.clone())).route("/v3", redirect)
}

async fn handle(gateway: Arc<Gateway>, request: Request<Body>) -> Response<Body> {
    let certificate = request.extensions().get::<ClientCertificate>();
    if certificate.is_some_and(|certificate| !certificate.common_name.is_empty()) && (gateway.is_auth_enabled)() {
        let message =
            "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
        return http::text(StatusCode::BAD_REQUEST, message.to_owned());
    }
    if websocket::is_upgrade(request.headers()) {
        return websocket::accept(gateway, request);
    }
    gateway.call(request).await
}

impl Gateway {
    async fn call(&self, request: Request<Body>) -> Response<Body> {
        self.try_call(request).await.unwrap_or_else(|status| status::error_response(&status))
    }

    async fn try_call(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        // Unlike the router in front of it, etcd's gateway also decodes slashes.
        let path = head.uri.path().replace("%2F", "/").replace("%2f", "/");
        let path = path.strip_prefix("/v3beta/").map_or_else(|| path.clone(), |rest| format!("/v3/{rest}"));
        let method = routes::find(&path).ok_or_else(|| Status::not_found("Not Found"))?;
        if head.method != Method::POST {
            return Err(Status::unimplemented("Method Not Allowed"));
        }
        let (headers, timeout) = headers::forwarded(&head.headers)?;
        let requests = RequestBody::new(body, method.input, self.json_max, self.services.memory().clone());
        let body = if method.takes_stream { Body::new(requests) } else { Body::from(requests.single().await?) };
        let mut request = Request::new(body);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = method.path.parse().expect("a path");
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = headers;
        if let Some(address) = head.extensions.get::<SocketAddr>() {
            request.extensions_mut().insert(*address);
        }
        head.extensions
            .get()
            .cloned()
            .map(|certificate| request.extensions_mut().insert(GatewayCertificate(certificate)));
        let (head, body) = self.services.handle(request).await.into_parts();
        let mut response_body = ResponseBody::new(method, body, timeout, self.services.memory().clone());
        let result = match Status::from_header_map(&head.headers) {
            Some(status) if status.code() != Code::Ok => Err(status),
            _ => response_body.read_first_chunk().await,
        };
        if let Err(status) = result {
            return if method.gives_stream { Ok(status::stream_error_response(&status)) } else { Err(status) };
        }
        let is_empty = response_body.is_empty();
        let mut response = Response::new(Body::new(response_body));
        if let Some(warning) = head.headers.get(WARNING_KEY) {
            response.headers_mut().insert(HeaderName::from_static("grpc-metadata-detcd-warning"), warning.clone());
        }
        if !is_empty {
            response.headers_mut().insert(CONTENT_TYPE, status::JSON);
            // etcd's gateway echoes the gRPC response's content type, and some clients check for it.
            let (name, value) = ("grpc-metadata-content-type", "application/grpc");
            response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        Ok(response)
    }
}
