//! Clients that close their side of the connection before the member reads their request.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;

use crate::member::{Member, TestDir};

fn connect(test_dir: &TestDir) -> TcpStream {
    TcpStream::connect(("127.0.0.1", test_dir.client_port)).unwrap()
}

/// Queues the request and its EOF for a paused member, and resumes it. Returns once the member has disconnected.
fn send_and_close(mut stream: TcpStream, member: &Member, request: &[u8]) -> String {
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    stream.write_all(request).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    member.signal(Signal::SIGCONT);
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    String::from_utf8_lossy(&response).into_owned()
}

async fn assert_put_never_starts(request: &[u8]) {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (member, mut client) = test_dir.start().await;
    for _ in 0..10 {
        // The connection waits in the listen backlog, as during startup.
        member.pause();
        send_and_close(connect(&test_dir), &member, request);
    }
    let retry = client.put(pb::PutRequest { key: "a".into(), ..Default::default() }).await.unwrap().into_inner();
    assert_eq!(retry.header.unwrap().revision, 2);
    // A put that starts races with its cancellation, so the revision alone would often pass.
    let metrics = test_dir.get(test_dir.client_port, "/metrics");
    let is_counter = |line: &&str| line.starts_with("grpc_server_started_total{") && line.contains(r#"="Put""#);
    assert_eq!(metrics.lines().find(is_counter).unwrap().split(' ').next_back(), Some("1"));
}

#[tokio::test]
async fn abandoned_json_put_is_not_applied() {
    assert_put_never_starts(b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}")
        .await;
}

#[tokio::test]
async fn abandoned_grpc_put_is_not_applied() {
    let preface: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let headers = b"\0\0\x2d\x01\x04\0\0\0\x01\x83\x86\x41\x01a\x04\x14/etcdserverpb.KV/Put\x5f\x10application/grpc";
    let data = b"\0\0\x08\0\x01\0\0\0\x01\0\0\0\0\x03\x0a\x01a";
    assert_put_never_starts(&[preface, headers, data].concat()).await;
}

#[tokio::test]
async fn half_closed_get_is_answered() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (member, _client) = test_dir.start().await;
    for line in ["/version HTTP/1.0", "/version HTTP/1.1", "/metrics HTTP/1.1"] {
        let stream = connect(&test_dir);
        // Connections are accepted in order, so the member now waits for the first one's request.
        test_dir.get(test_dir.client_port, "/version");
        member.pause();
        let response = send_and_close(stream, &member, format!("GET {line}\r\nHost: a\r\n\r\n").as_bytes());
        let (head, body) = response.split_once("\r\n\r\n").expect(line);
        assert!(head.contains(" 200 OK") && head.contains(&format!("content-length: {}", body.len())), "{head}");
    }
}
