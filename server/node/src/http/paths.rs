//! Responses that etcd's HTTP server sends before routing: to `OPTIONS` requests, which load balancers send, and
//! redirects from non-canonical paths.

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, HeaderValue, LOCATION};
use axum::http::{Method, Request, Response, StatusCode};

use super::access::is_grpc_request;

/// The kind of listener that received a request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Port {
    Client,
    Metrics,
    Peer,
}

/// Returns the response to a request that needs no routing.
pub(crate) fn early_response<B>(request: &Request<B>, port: Port) -> Option<Response<Body>> {
    let method = request.method();
    let path = request.uri().path();
    if is_grpc_request(request) {
        return None;
    }
    if method == Method::OPTIONS && (port == Port::Client || path == "*") {
        return Some(Response::new(Body::empty()));
    }
    clean(path).map(|clean| redirect(request, &clean))
}

/// Redirects to `path`, keeping the query.
pub(crate) fn redirect<B>(request: &Request<B>, path: &str) -> Response<Body> {
    let location = request.uri().query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    if request.method() == Method::GET {
        *response.body_mut() =
            Body::from(format!("<a href=\"{}\">Temporary Redirect</a>.\n\n", escape_html(&location)));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    }
    let location = HeaderValue::from_bytes(location.as_bytes()).expect("a URI has no control characters");
    response.headers_mut().insert(LOCATION, location);
    response
}

/// Removes repeated slashes and dot segments. Returns `None` if the path is already clean.
fn clean(path: &str) -> Option<String> {
    if !path.starts_with('/') {
        return None;
    }
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let end = if path.ends_with('/') && !parts.is_empty() { "/" } else { "" };
    let clean = format!("/{}{end}", parts.join("/"));
    (clean != path).then_some(clean)
}

pub(super) fn escape_html(plain: &str) -> String {
    let mut text = String::new();
    for character in plain.chars() {
        match character {
            '&' => text.push_str("&amp;"),
            '<' => text.push_str("&lt;"),
            '>' => text.push_str("&gt;"),
            '"' => text.push_str("&#34;"),
            '\'' => text.push_str("&#39;"),
            character => text.push(character),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use axum::http::Version;

    use super::*;
    use crate::transport::tls::OverTls;

    fn response_to(method: Method, path: &str, port: Port) -> Option<Response<Body>> {
        early_response(&Request::builder().method(method).uri(path).body(Body::empty()).unwrap(), port)
    }

    #[test]
    fn options_is_handled_on_all_paths_only_on_client_ports() {
        for path in ["/", "/health", "/nothing", "//health", "*"] {
            assert_eq!(response_to(Method::OPTIONS, path, Port::Client).unwrap().status(), 200, "{path}");
        }
        for port in [Port::Peer, Port::Metrics] {
            assert_eq!(response_to(Method::OPTIONS, "*", port).unwrap().status(), 200);
            assert!(response_to(Method::OPTIONS, "/health", port).is_none());
        }
        assert!(response_to(Method::GET, "/health", Port::Client).is_none());
        let mut over_http2 = Request::options("/").version(Version::HTTP_2).body(Body::empty()).unwrap();
        assert!(early_response(&over_http2, Port::Client).is_none(), "plaintext HTTP/2 is left to gRPC");
        over_http2.extensions_mut().insert(OverTls);
        assert_eq!(early_response(&over_http2, Port::Client).unwrap().status(), 200, "CORS preflight over TLS");
    }

    #[tokio::test]
    async fn non_canonical_paths_redirect_to_clean_paths() {
        for (path, expected) in [
            ("//health", "/health"),
            ("/x/../health?a=b&c", "/health?a=b&c"),
            ("/./readyz//non_learner/", "/readyz/non_learner/"),
            ("//café?a=é", "/café?a=é"),
            ("/../..", "/"),
            ("//", "/"),
        ] {
            let response = response_to(Method::GET, path, Port::Client).unwrap();
            assert_eq!(
                (response.status().as_u16(), response.headers()[LOCATION].as_bytes()),
                (307, expected.as_bytes()),
                "{path}"
            );
            let page = to_bytes(response.into_body(), 1_000).await.unwrap();
            let page = String::from_utf8(page.to_vec()).unwrap();
            assert_eq!(page, format!("<a href=\"{}\">Temporary Redirect</a>.\n\n", expected.replace('&', "&amp;")));
        }
        for path in ["/", "/health", "/health/", "/a.b/..c", "*"] {
            assert!(response_to(Method::GET, path, Port::Client).is_none(), "{path}");
        }
        assert_eq!(escape_html("/<a href='x'>\""), "/&lt;a href=&#39;x&#39;&gt;&#34;");
    }
}
