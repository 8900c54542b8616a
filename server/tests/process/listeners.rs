//! Tests which listener serves gRPC, HTTP and metrics.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use pb::kv_client::KvClient;
use tonic::transport::Endpoint;

use crate::member::{TestDir, free_port};

/// Sends `bytes` to a port and reads the response until the connection closes.
fn raw_request(port: u16, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.write_all(bytes).unwrap();
    let mut response = Vec::new();
    // The read fails if the server resets the connection.
    let _ = stream.read_to_end(&mut response);
    response
}

#[tokio::test]
async fn http_and_metrics_can_use_separate_ports() {
    let directory = tempfile::tempdir().unwrap();
    let (http, metrics) = (free_port(), free_port());
    let test_dir = TestDir::new(directory.path()).with_args(&[
        &format!("--listen-client-http-urls=http://127.0.0.1:{http}"),
        &format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
    ]);
    let (_member, mut client) = test_dir.start().await;
    client.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    let status = |port, line: &str| test_dir.request(port, line, "", b"")[9..12].to_owned();
    for path in ["/version", "/health", "/livez", "/readyz/non_learner", "/metrics", "/debug/vars"] {
        assert_eq!(status(http, &format!("GET {path}")), "200", "{path}");
        let expected = if matches!(path, "/version" | "/debug/vars") { "404" } else { "200" };
        assert_eq!(status(metrics, &format!("GET {path}")), expected, "{path}");
    }
    assert_eq!([http, metrics].map(|port| status(port, "OPTIONS /health")), ["200", "405"]);
    assert!(test_dir.get(metrics, "/metrics").contains("\netcd_mvcc_put_total 1\n"));
    let response =
        raw_request(test_dir.client_port, b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    assert!(!response.starts_with(b"HTTP/"), "{}", response.escape_ascii());
    for port in [http, metrics] {
        let response = raw_request(port, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0");
        assert_eq!(response.escape_ascii().to_string(), "", "this port must not serve gRPC");
    }
}

/// Monitoring must be able to show why a member is not coming up.
#[tokio::test]
async fn metrics_port_responds_while_waiting_for_quorum() {
    let directory = tempfile::tempdir().unwrap();
    let (metrics, absent_peer) = (free_port(), free_port());
    let mut test_dir = TestDir::new(directory.path());
    test_dir
        .set_initial_cluster(&format!("{},b=http://127.0.0.1:{absent_peer}", test_dir.initial_cluster_entry()), "new");
    test_dir.add_args(&[&format!("--listen-metrics-urls=http://127.0.0.1:{metrics}")]);
    let _member = test_dir.spawn();
    let started = Instant::now();
    while TcpStream::connect(("127.0.0.1", metrics)).is_err() {
        assert!(started.elapsed() < Duration::from_secs(30), "{}", test_dir.log());
        std::thread::sleep(Duration::from_millis(5));
    }
    let health = test_dir.get(metrics, "/health");
    assert!(health.starts_with("HTTP/1.1 503 ") && health.contains("RAFT NO LEADER"), "{health}");
    assert!(test_dir.get(metrics, "/livez").starts_with("HTTP/1.1 200 "));
    assert!(test_dir.get(metrics, "/metrics").contains("\netcd_server_has_leader 0\n"));
}

#[tokio::test]
async fn cors_and_host_whitelist_are_enforced() {
    let directory = tempfile::tempdir().unwrap();
    let metrics = free_port();
    let test_dir = TestDir::new(directory.path()).with_args(&[
        "--cors=http://page.example:80",
        "--host-whitelist=localhost",
        &format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
    ]);
    let (_member, _client) = test_dir.start().await;
    let get_version = |port, host: &str, origin: &str| {
        let request = format!("GET /version HTTP/1.1\r\nHost: {host}\r\nOrigin: {origin}\r\nConnection: close\r\n\r\n");
        String::from_utf8(raw_request(port, request.as_bytes())).unwrap().to_lowercase()
    };
    let allowed = get_version(test_dir.client_port, "localhost:1", "http://page.example:80");
    assert!(
        allowed.starts_with("http/1.1 200 ")
            && allowed.contains("access-control-allow-origin: http://page.example:80\r\n"),
        "{allowed}"
    );
    let from_browser = get_version(test_dir.client_port, "localhost:1", "http://page.example");
    assert!(from_browser.contains("access-control-allow-origin: http://page.example\r\n"), "{from_browser}");
    let other = get_version(test_dir.client_port, "localhost:1", "http://other.example:80");
    assert!(other.starts_with("http/1.1 403 ") && !other.contains("access-control"), "{other}");
    for (origin, status) in [("http://other.example", 403), ("http://page.example", 200), ("http://localhost", 200)] {
        let headers = format!("Origin: {origin}\r\nContent-Type: text/plain\r\n");
        let response = test_dir.request(test_dir.client_port, "POST /v3/kv/put", &headers, br#"{"key":"YQ=="}"#);
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{origin}: {response}");
    }
    let upgrade = "Origin: http://other.example\r\nConnection: upgrade\r\nUpgrade: websocket\r\n";
    assert!(test_dir.request(test_dir.client_port, "GET /v3/watch", upgrade, b"").starts_with("HTTP/1.1 403 "));
    assert!(test_dir.get(test_dir.client_port, "/version").starts_with("HTTP/1.1 200 "));
    let rebound = get_version(test_dir.client_port, "evil.example", "http://page.example:80");
    assert!(rebound.starts_with("http/1.1 421 ") && rebound.contains("--host-whitelist \"evil.example\""), "{rebound}");
    assert!(!rebound.contains("access-control"), "{rebound}");
    let on_metrics_port = get_version(metrics, "evil.example", "http://page.example:80");
    assert!(
        on_metrics_port.starts_with("http/1.1 404 ") && !on_metrics_port.contains("access-control"),
        "{on_metrics_port}"
    );
}

/// Two members and a client on one machine, none of which uses a TCP port. Peers send their URLs in a header, so the
/// path is not ASCII.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_and_peers_can_use_unix_sockets() {
    let directory = tempfile::tempdir().unwrap();
    let url = |name: &str| format!("unix://{}", directory.path().join(name).display());
    let cluster = format!("a={},b={}", url("a.pëer"), url("b.pëer"));
    let mut members = Vec::new();
    for name in ["a", "b"] {
        let test_dir = TestDir::cluster_member(&directory.path().join(name), name, free_port(), free_port());
        let (client, peer) = (url(&format!("{name}.client")), url(&format!("{name}.pëer")));
        let test_dir = test_dir.with_args(&[
            &format!("--listen-client-urls={client}"),
            &format!("--advertise-client-urls={client}"),
            &format!("--listen-peer-urls={peer}"),
            &format!("--initial-advertise-peer-urls={peer}"),
            &format!("--initial-cluster={cluster}"),
        ]);
        members.push((test_dir.spawn(), test_dir));
    }
    let path = directory.path().join("b.client");
    let started = Instant::now();
    let response = loop {
        if let Ok(channel) = Endpoint::from_shared(format!("unix://{}", path.display())).unwrap().connect().await {
            let put = pb::PutRequest { key: "k".into(), ..Default::default() };
            if let Ok(response) = KvClient::new(channel).put(put).await {
                break response.into_inner();
            }
        }
        assert!(started.elapsed() < Duration::from_secs(30), "{}", members[1].1.log());
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert_eq!(response.header.unwrap().revision, 2);
    let is_healthy = || {
        let Ok(mut stream) = std::os::unix::net::UnixStream::connect(&path) else { return false };
        stream.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).is_ok() && response.starts_with("HTTP/1.1 200 ")
    };
    assert!(is_healthy(), "{}", members[1].1.log());
    // A killed member leaves its socket files behind, and must be able to restart despite them.
    members[1].0.signal(Signal::SIGKILL);
    members[1].0.wait();
    assert!(path.exists());
    members[1].0 = members[1].1.spawn();
    while !is_healthy() {
        assert!(started.elapsed() < Duration::from_secs(60), "{}", members[1].1.log());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    members[1].0.signal(Signal::SIGTERM);
    members[1].0.wait();
    assert!(!path.exists(), "a graceful shutdown removes the socket files");
}
