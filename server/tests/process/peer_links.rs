//! Members whose peer URLs lead to another cluster or through an intermediary.

use std::time::Duration;

use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::member::TestDir;

/// The two members of a cluster.
fn pair() -> ([TempDir; 2], [TestDir; 2]) {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [a, b] = directories.each_ref().map(|directory| TestDir::new(directory.path()));
    let cluster = format!("--initial-cluster=a={},b={}", a.peer_url(), b.peer_url());
    (directories, [a.with_args(&[&cluster]), b.with_args(&[&cluster, "--name=b"])])
}

#[tokio::test]
async fn id_mismatches_are_logged_as_bitnami_expects() {
    let (_directories, [a, b]) = pair();
    let b = b.with_args(&["--initial-cluster-token=other"]);
    let _members = [a.spawn(), b.spawn()];
    a.wait_for_log(r#""error":"cluster ID mismatch""#).await;

    let (log, response) = (a.log(), a.get(a.peer_port, "/raft/stream/message/1"));
    let peer = log.split(r#""remote-peer-id":""#).nth(1).unwrap().split('"').next().unwrap();
    let cluster = response.lines().find(|line| line.starts_with("X-Etcd-Cluster-Id")).unwrap();
    let headers = format!("{cluster}\r\nX-Server-Version: 3.7.5\r\nX-Raft-To: 1\r\n");
    a.request(a.peer_port, &format!("GET /raft/stream/message/{peer}"), &headers, b"");
    a.wait_for_log("ignored streaming request; ID mismatch").await;
}

async fn read_head(socket: &mut TcpStream) -> std::io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(socket.read_u8().await?.into());
    }
    Ok(head)
}

/// Responds to the next request with 403, and returns its head.
async fn forbid(listener: &TcpListener) -> String {
    let accepted = tokio::time::timeout(Duration::from_secs(30), listener.accept()).await;
    let (mut socket, _) = accepted.expect("the member keeps dialing").unwrap();
    let head = read_head(&mut socket).await.unwrap_or_default();
    let _ = socket.write_all(b"HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: 0\r\n\r\n").await;
    let _ = socket.read_to_end(&mut Vec::new()).await;
    head
}

const FAST_ELECTIONS: &[&str] = &["--heartbeat-interval=10", "--election-timeout=50"];

#[tokio::test]
async fn status_403_from_an_intermediary_does_not_remove_the_member() {
    let (_directories, [a, b]) = pair();
    let sidecar = TcpListener::bind(("127.0.0.1", b.peer_port)).await.unwrap();
    let a = a.with_args(FAST_ELECTIONS);
    let _member = a.spawn();
    for _ in 0..5 {
        while !forbid(&sidecar).await.starts_with("POST /raft ") {}
        assert!(!a.log().contains("permanently removed"), "{}", a.log());
    }
}
