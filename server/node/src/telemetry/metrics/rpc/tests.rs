//! Tests of the gRPC counters with hand-built bodies.

use axum::body::Bytes;
use axum::http::HeaderValue;
use http_body_util::{BodyExt as _, StreamBody};

use super::body::MessageScanner;
use super::*;

/// A slow-request threshold that no test reaches.
const SLOW: Duration = Duration::from_mins(1);

#[test]
fn method_table_matches_service_definitions() {
    assert!(METHODS.is_sorted_by(|one, other| one.0 < other.0), "binary search needs a sorted table");
    let defined = include_str!("../../../../../../proto/tests/methods.tsv");
    let rows = defined.lines().skip(1).map(|row| row.split('\t').collect::<Vec<_>>());
    let mut expected: Vec<_> = rows.collect();
    expected.sort_unstable();
    let expected: Vec<_> = expected.iter().map(|row| (row[0], row[3].replace('-', "_"))).collect();
    let table: Vec<_> = METHODS.iter().map(|(path, kind)| (*path, kind.label().to_owned())).collect();
    assert_eq!(table, expected);
}

#[test]
fn message_boundaries_are_found_for_any_chunk_size() {
    let bytes = b"\0\0\0\0\x03abc\0\0\0\0\0\0\0\0\0\x01d";
    for chunk_size in 1..=bytes.len() {
        let (mut messages, mut lengths) = (MessageScanner::default(), Vec::new());
        bytes.chunks(chunk_size).for_each(|bytes| messages.feed(bytes, |length| lengths.push(length)));
        assert_eq!(lengths, [3, 0, 1], "in chunks of {chunk_size}");
    }
}

fn request(path: &str) -> Request<Body> {
    let request = Request::post(path).version(Version::HTTP_2).header(CONTENT_TYPE, "application/grpc");
    request.body(Body::from(&b"\0\0\0\0\x02ab"[..])).expect("a request")
}

fn response(frames: Vec<http_body::Frame<Bytes>>) -> Response<Body> {
    let frames = tokio_stream::iter(frames.into_iter().map(Ok::<_, std::convert::Infallible>));
    Response::new(Body::new(StreamBody::new(frames)))
}

fn trailers(code: &'static str) -> http_body::Frame<Bytes> {
    http_body::Frame::trailers(HeaderMap::from_iter([(
        "grpc-status".parse().expect("a name"),
        HeaderValue::from_static(code),
    )]))
}

/// One method's counts: started, received, sent, and handled by code.
fn method_counts(rpcs: &Rpcs, path: &str) -> (u64, u64, u64, Vec<(&'static str, u64)>) {
    let method = &rpcs.methods[METHODS.binary_search_by(|(candidate, _)| (*candidate).cmp(path)).expect("a method")];
    let handled = CODES.iter().copied().zip(method.handled.iter().map(load)).filter(|(_, count)| *count > 0);
    (load(&method.started), load(&method.received), load(&method.sent), handled.collect())
}

const PUT: &str = "/etcdserverpb.KV/Put";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

#[tokio::test]
async fn unary_request_is_counted_by_final_status() {
    let rpcs = Arc::new(Rpcs::new(true, SLOW));
    for (frames, frames_read) in [
        (vec![http_body::Frame::data(Bytes::from_static(b"\0\0\0\0\x04abcd")), trailers("0")], 2),
        (vec![trailers("5")], 1),
        (vec![http_body::Frame::data(Bytes::from_static(b"\0\0\0\0\x01a")), trailers("0")], 0),
        // The client disconnects in the middle of the response, after the handler has finished.
        (vec![http_body::Frame::data(Bytes::from_static(b"\0\0\0\0\x09a")), trailers("0")], 1),
    ] {
        let mut request = request(PUT);
        let call = rpcs.begin(&mut request);
        request.into_body().collect().await.expect("a body in memory");
        let mut body = call.expect("a known method").on_response(response(frames)).into_body();
        for _ in 0..frames_read {
            body.frame().await.expect("a frame").expect("nothing fails");
        }
    }
    let expected = vec![("OK", 2), ("Canceled", 1), ("NotFound", 1)];
    assert_eq!(method_counts(&rpcs, PUT), (4, 4, 4, expected));
    assert_eq!((load(&rpcs.received_bytes), load(&rpcs.sent_bytes)), (8, 13));
    let index = METHODS.binary_search_by(|(candidate, _)| (*candidate).cmp(PUT)).expect("a method");
    assert_eq!(rpcs.methods[index].seconds.as_ref().expect("extensive").read().count, 4);
}

#[tokio::test]
async fn trailers_only_error_is_counted_immediately() {
    let rpcs = Arc::new(Rpcs::new(false, SLOW));
    let call = rpcs.begin(&mut request(PUT));
    let mut error_response = response(Vec::new());
    error_response.headers_mut().insert("grpc-status", HeaderValue::from_static("99"));
    drop(call.expect("a known method").on_response(error_response));
    assert_eq!(method_counts(&rpcs, PUT), (1, 0, 1, vec![("Unknown", 1)]));
}

#[tokio::test]
async fn stream_counts_messages_and_final_status() {
    let rpcs = Arc::new(Rpcs::new(false, SLOW));
    let mut request = request(WATCH);
    let call = rpcs.begin(&mut request);
    request.into_body().collect().await.expect("a body in memory");
    let two_messages = Bytes::from_static(b"\0\0\0\0\x01a\0\0\0\0\x02bc");
    let counted_response =
        call.expect("a known method").on_response(response(vec![http_body::Frame::data(two_messages), trailers("1")]));
    counted_response.into_body().collect().await.expect("a body in memory");
    assert_eq!(method_counts(&rpcs, WATCH), (1, 2, 2, vec![("Canceled", 1)]));
}

#[test]
fn only_grpc_to_known_methods_is_counted() {
    let rpcs = Arc::new(Rpcs::new(false, SLOW));
    let mut plain = request(PUT);
    *plain.version_mut() = Version::HTTP_11;
    let mut json = request(PUT);
    json.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    for mut other in [plain, json, request("/etcdserverpb.KV/Nothing"), request("/metrics")] {
        assert!(rpcs.begin(&mut other).is_none());
    }
    assert_eq!(method_counts(&rpcs, PUT), (0, 0, 0, Vec::new()));
}

#[test]
fn client_version_cardinality_is_bounded() {
    let rpcs = Rpcs::new(false, SLOW);
    let headers = |version: &str| {
        HeaderMap::from_iter([("client-api-version".parse().expect("a name"), version.parse().expect("a value"))])
    };
    rpcs.on_client(Unary, &HeaderMap::new());
    rpcs.on_client(Unary, &headers(&"9".repeat(VERSION_BYTES_MAX + 1)));
    rpcs.on_client(Unary, &headers(OTHER_VERSIONS));
    for version in 0..VERSIONS_MAX + 5 {
        rpcs.on_client(Unary, &headers(&version.to_string()));
    }
    rpcs.on_client(BidiStream, &headers("0"));
    let version_at = |index: usize| rpcs.clients[index].version.get().map(|version| version.to_string());
    let counts = |index: usize| rpcs.clients[index].requests.each_ref().map(load);
    assert_eq!((version_at(0).as_deref(), counts(0)), (Some("unknown"), [1, 0]));
    assert_eq!((version_at(1).as_deref(), counts(1)), (Some("0"), [1, 1]));
    assert_eq!((version_at(VERSIONS_MAX - 1), counts(VERSIONS_MAX - 1)), (None, [7 + 2, 0]));
}
