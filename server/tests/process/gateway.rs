//! Tests the real binary's JSON gateway as scripts and web pages use it. The conformance tests compare its responses
//! with etcd's.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use detcd_proto::etcdserverpb as pb;
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::member::TestDir;

const TIMEOUT: Duration = Duration::from_secs(20);

fn b64(text: &str) -> String {
    STANDARD.encode(text)
}

/// A streaming HTTP request and its response.
struct Exchange {
    stream: BufReader<TcpStream>,
    head: String,
}

impl Exchange {
    /// Sends the request headers.
    fn begin(test_dir: &TestDir, path: &str, headers: &str) -> Self {
        let mut stream = TcpStream::connect(("127.0.0.1", test_dir.client_port)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        write!(stream, "POST {path} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n{headers}\r\n")
            .unwrap();
        Self { stream: BufReader::new(stream), head: String::new() }
    }

    /// Sends one body chunk. An empty chunk ends the body.
    fn send(&mut self, chunk: &str) {
        write!(self.stream.get_mut(), "{:x}\r\n{chunk}\r\n", chunk.len()).unwrap();
    }

    /// Reads the next response chunk, skipping the headers first if needed.
    fn next_chunk(&mut self) -> Vec<u8> {
        while !self.head.ends_with("\r\n\r\n") {
            assert!(self.stream.read_line(&mut self.head).unwrap() > 0, "{}", self.head);
        }
        let mut length = String::new();
        self.stream.read_line(&mut length).unwrap();
        let mut chunk = vec![0; usize::from_str_radix(length.trim(), 16).unwrap() + 2];
        self.stream.read_exact(&mut chunk).unwrap();
        chunk.truncate(chunk.len() - 2);
        chunk
    }

    fn next_result(&mut self) -> Value {
        let chunk = self.next_chunk();
        assert_eq!(chunk.last(), Some(&b'\n'), "{}", String::from_utf8_lossy(&chunk));
        serde_json::from_slice::<Value>(&chunk).unwrap()["result"].take()
    }
}

/// Sends one unary request. Returns the HTTP status and the JSON body.
fn post(test_dir: &TestDir, path: &str, headers: &str, body: &str) -> (u16, Value) {
    let response = test_dir.request(test_dir.client_port, &format!("POST {path}"), headers, body.as_bytes());
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.contains("content-length: "), "{head}");
    (head[9..12].parse().unwrap(), serde_json::from_str(body).unwrap())
}

#[tokio::test]
async fn gateway_serves_put_range_txn_and_errors() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut client) = test_dir.start().await;
    let put = json!({ "key": b64("a"), "value": b64("\u{0}\u{1}é"), "prevKv": true }).to_string();
    assert_eq!(post(&test_dir, "/v3/kv/put", "", &put).1["header"]["revision"], "2");
    let (status, range) = post(&test_dir, "/v3beta/kv/range", "", &json!({ "key": b64("a") }).to_string());
    assert_eq!((status, &range["count"], &range["kvs"][0]["value"]), (200, &json!("1"), &json!(b64("\u{0}\u{1}é"))));
    let via_grpc = client.range(pb::RangeRequest { key: "a".into(), ..Default::default() }).await.unwrap().into_inner();
    assert_eq!(via_grpc.kvs[0].value, "\u{0}\u{1}é");

    let txn = json!({
        "compare": [{ "key": b64("a"), "result": "GREATER", "target": "MOD", "mod_revision": 1 }],
        "success": [{ "request_put": { "key": b64("b") } }, { "requestRange": { "key": b64("b") } }],
    });
    let (status, txn) = post(&test_dir, "/v3/kv/txn", "", &txn.to_string());
    assert_eq!(
        (status, &txn["succeeded"], &txn["responses"][1]["response_range"]["count"]),
        (200, &json!(true), &json!("1"))
    );

    for (path, body, status, code, message) in [
        ("/v3/kv/put", "{}", 400, 3, "etcdserver: key is not provided"),
        ("/v3/kv/put", "key=a", 400, 3, "invalid character 'k' looking for beginning of value"),
        ("/v3/kv/nothing", "{}", 404, 5, "Not Found"),
        ("/v3/lease/revoke", "{\"ID\":7}", 404, 5, "etcdserver: requested lease not found"),
    ] {
        assert_eq!(
            post(&test_dir, path, "", body),
            (status, json!({ "code": code, "message": message })),
            "{path} {body}"
        );
    }
    let wrong_method = test_dir.get(test_dir.client_port, "/v3/kv/put");
    assert!(
        wrong_method.starts_with("HTTP/1.1 501 ")
            && wrong_method.ends_with(r#"{"code":12,"message":"Method Not Allowed"}"#),
        "{wrong_method}"
    );
    let scrape = test_dir.get(test_dir.client_port, "/metrics");
    let failed_puts = "grpc_server_handled_total{grpc_code=\"InvalidArgument\",grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1";
    assert!(scrape.contains(failed_puts), "{scrape}");
}

#[tokio::test]
async fn gateway_authenticates_with_token_headers() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--bcrypt-cost=4"]);
    let (_member, _client) = test_dir.start().await;
    for (path, body) in [
        ("/v3/auth/user/add", r#"{"name":"root","password":"top"}"#),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/enable", ""),
    ] {
        assert_eq!(post(&test_dir, path, "", body).0, 200, "{path}");
    }
    let put = json!({ "key": b64("a") }).to_string();
    assert_eq!(post(&test_dir, "/v3/kv/put", "", &put).1["message"], "etcdserver: user name is empty");
    assert_eq!(post(&test_dir, "/v3/kv/put", "Authorization: wrong\r\n", &put).0, 401);
    let login = post(&test_dir, "/v3/auth/authenticate", "", r#"{"name":"root","password":"top"}"#).1;
    let token = login["token"].as_str().unwrap();
    for header in ["Authorization: ", "Authorization: Bearer ", "Grpc-Metadata-Token: "] {
        assert_eq!(post(&test_dir, "/v3/kv/put", &format!("{header}{token}\r\n"), &put).0, 200, "{header}");
    }
}

/// A response of several megabytes is streamed, so neither side has to buffer the whole JSON.
#[tokio::test]
async fn large_responses_are_chunked() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut client) = test_dir.start().await;
    for number in 0..200 {
        let (key, value) = (format!("large-{number:03}").into(), vec![number as u8; 20_000 + number].into());
        client.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
    }
    let mut exchange = Exchange::begin(&test_dir, "/v3/kv/range", "");
    exchange.send(&json!({ "key": b64("large-"), "range_end": b64("large.") }).to_string());
    exchange.send("");
    let (mut text, mut largest) = (Vec::new(), 0);
    loop {
        let chunk = exchange.next_chunk();
        if chunk.is_empty() {
            break;
        }
        largest = largest.max(chunk.len());
        text.extend_from_slice(&chunk);
    }
    assert!(largest < 100_000, "{largest}");
    let range: Value = serde_json::from_slice(&text).unwrap();
    assert_eq!(range["count"], "200");
    for (number, kv) in range["kvs"].as_array().unwrap().iter().enumerate() {
        assert_eq!(kv["value"], STANDARD.encode(vec![number as u8; 20_000 + number]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_streams_are_bidirectional() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut client) = test_dir.start().await;
    let mut watch = Exchange::begin(&test_dir, "/v3/watch", "");
    watch.send(&json!({ "create_request": { "key": b64("k") } }).to_string());
    assert_eq!(watch.next_result()["created"], true);
    client.put(pb::PutRequest { key: "k".into(), value: "1".into(), ..Default::default() }).await.unwrap();
    assert_eq!(watch.next_result()["events"][0]["kv"]["value"], b64("1"));
    watch.send(&json!({ "create_request": { "key": b64("l"), "watch_id": 7 } }).to_string());
    assert_eq!(watch.next_result()["watch_id"], "7");
    watch.send("");
    client.put(pb::PutRequest { key: "l".into(), ..Default::default() }).await.unwrap();
    assert_eq!(watch.next_result()["events"][0]["kv"]["key"], b64("l"));

    let lease = post(&test_dir, "/v3/lease/grant", "", r#"{"TTL":100}"#).1;
    let mut keep_alive = Exchange::begin(&test_dir, "/v3/lease/keepalive", "");
    for _ in 0..2 {
        keep_alive.send(&json!({ "ID": lease["ID"] }).to_string());
        assert_eq!(keep_alive.next_result()["TTL"], "100");
    }
    keep_alive.send("");
    assert!(keep_alive.next_chunk().is_empty(), "the response ends when the request body does");

    let mut with_deadline = Exchange::begin(&test_dir, "/v3/watch", "Grpc-Timeout: 300m\r\n");
    with_deadline.send(&json!({ "create_request": { "key": b64("k") } }).to_string());
    with_deadline.next_result();
    let last: Value = serde_json::from_slice(&with_deadline.next_chunk()).unwrap();
    assert_eq!(last["error"], json!({ "code": 4, "message": "context deadline exceeded" }));
}

/// The number of watchers, according to the metrics.
fn watcher_count(test_dir: &TestDir) -> String {
    let scrape = test_dir.get(test_dir.client_port, "/metrics");
    let line = scrape.lines().find_map(|line| line.strip_prefix("etcd_debugging_mvcc_watcher_total "));
    line.expect("a metric").to_owned()
}

#[tokio::test]
async fn client_disconnect_cancels_its_watcher() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, _client) = test_dir.start().await;
    let mut watch = Exchange::begin(&test_dir, "/v3/watch", "");
    watch.send(&json!({ "create_request": { "key": b64("k") } }).to_string());
    watch.send("");
    watch.next_result();
    assert_eq!(watcher_count(&test_dir), "1");
    drop(watch);
    let is_gone = (0..1_000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        watcher_count(&test_dir) == "0"
    });
    assert!(is_gone);
}

#[tokio::test]
async fn watch_works_over_websocket() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut client) = test_dir.start().await;
    let mut stream = TcpStream::connect(("127.0.0.1", test_dir.client_port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let headers = "Upgrade: websocket\r\nConnection: keep-alive, Upgrade\r\nSec-WebSocket-Version: 13\r\n";
    let key = "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    write!(stream, "GET /v3/watch HTTP/1.1\r\nHost: localhost\r\n{headers}{key}\r\n").unwrap();
    let (mut head, mut byte) = (Vec::new(), [0]);
    while !head.ends_with(b"\r\n\r\n") {
        stream.read_exact(&mut byte).unwrap();
        head.push(byte[0]);
    }
    let head = String::from_utf8(head).unwrap();
    assert!(head.starts_with("HTTP/1.1 101 ") && head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");

    stream.set_nonblocking(true).unwrap();
    let stream = tokio::net::TcpStream::from_std(stream).unwrap();
    let mut socket = WebSocketStream::from_raw_socket(stream, Role::Client, None).await;
    let create = json!({ "create_request": { "key": b64("k") } }).to_string();
    socket.send(Message::text(create)).await.unwrap();
    let mut next = async || {
        let message = tokio::time::timeout(TIMEOUT, socket.next()).await.unwrap().unwrap().unwrap();
        serde_json::from_str::<Value>(message.to_text().unwrap()).unwrap()["result"].take()
    };
    assert_eq!(next().await["created"], true);
    // Each response is one message, even if it spans several frames.
    for size in [1, 300_000] {
        let value = "v".repeat(size);
        client
            .put(pb::PutRequest { key: "k".into(), value: value.clone().into(), ..Default::default() })
            .await
            .unwrap();
        assert_eq!(next().await["events"][0]["kv"]["value"], b64(&value));
    }
    assert_eq!(watcher_count(&test_dir), "1");
    socket.close(None).await.unwrap();
    let is_gone = (0..1_000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        watcher_count(&test_dir) == "0"
    });
    assert!(is_gone);

    let response = test_dir.request(test_dir.client_port, "GET /v3/watch", headers, b"");
    assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
}

#[tokio::test]
async fn disabled_gateway_returns_404() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--enable-grpc-gateway=false"]);
    let (_member, _client) = test_dir.start().await;
    for path in ["/v3/kv/range", "/v3beta/kv/range"] {
        let response = test_dir.request(test_dir.client_port, &format!("POST {path}"), "", b"{}");
        assert!(response.starts_with("HTTP/1.1 404 ") && response.ends_with("404 page not found\n"), "{response}");
    }
}

#[tokio::test]
async fn percent_encoded_paths_are_decoded_once() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let _member = test_dir.start().await;
    for (line, status) in [
        ("POST /v3/kv/%70ut", 200),
        ("POST /%763/kv%2Fput?a=%26", 200),
        ("POST /v3beta/kv%2fput", 200),
        ("GET /%68ealth", 200),
        ("POST /v3/kv/%2570ut", 404),
        ("POST /v3/kv/put%3F", 404),
        ("POST /v3%2Fkv/put", 404),
    ] {
        let response = test_dir.request(test_dir.client_port, line, "", br#"{"key":"YQ=="}"#);
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{line}: {response}");
    }
}
