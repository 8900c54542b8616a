//! Members whose peer URLs lead to another cluster or through an intermediary.

use std::time::Duration;

use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::member::{Member, TestDir, free_port};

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

/// Advertises these ports on `0.0.0.0`, which reaches this host but is not exempt from proxies as loopback is.
fn advertise(members: [TestDir; 2], scheme: &str, ports: [u16; 2]) -> [TestDir; 2] {
    let urls = ports.map(|port| format!("{scheme}://0.0.0.0:{port}"));
    let (cluster, mut urls) = (format!("--initial-cluster=a={},b={}", urls[0], urls[1]), urls.iter());
    members.map(|member| {
        let listen = format!("--listen-peer-urls={scheme}://127.0.0.1:{}", member.peer_port);
        let tls = format!("--peer-auto-tls={}", scheme == "https");
        member.with_args(&[&cluster, &listen, &tls, "--initial-advertise-peer-urls", urls.next().unwrap()])
    })
}

fn spawn_with_proxy(test_dir: &TestDir, variable: &str, proxy: &TcpListener) -> Member {
    let mut command = test_dir.command();
    command.env(variable, format!("http://anna:secret@{}", proxy.local_addr().unwrap()));
    Member::run(command)
}

/// Serves one connection of a proxy that maps advertised ports to real ones.
async fn relay(mut client: TcpStream, ports: [(u16, u16); 2], is_tunnel: bool) -> std::io::Result<()> {
    let head = read_head(&mut client).await?;
    assert!(head.contains("Proxy-Authorization: Basic YW5uYTpzZWNyZXQ=\r\n"), "{head}");
    let prefix = if is_tunnel { "CONNECT " } else { " http://" };
    let (_, port) = ports.into_iter().find(|(port, _)| head.contains(&format!("{prefix}0.0.0.0:{port}"))).unwrap();
    let mut member = TcpStream::connect(("127.0.0.1", port)).await?;
    match is_tunnel {
        true => client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?,
        false => member.write_all(head.as_bytes()).await?,
    }
    tokio::io::copy_bidirectional(&mut client, &mut member).await.map(drop)
}

#[tokio::test]
async fn members_without_a_direct_route_form_a_cluster_through_the_proxy() {
    let run = async |scheme, variable| {
        let ((_directories, members), closed) = (pair(), [free_port(), free_port()]);
        let [a, b] = advertise(members, scheme, closed);
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut members = [&a, &b].map(|test_dir| spawn_with_proxy(test_dir, variable, &proxy));
        let (ports, is_tunnel) = ([(closed[0], a.peer_port), (closed[1], b.peer_port)], scheme == "https");
        tokio::spawn(async move {
            while let Ok((client, _)) = proxy.accept().await {
                tokio::spawn(relay(client, ports, is_tunnel));
            }
        });
        a.wait_until_serving(&mut members[0]).await;
        a.wait_for_log("using the proxy").await;
        assert!(!a.log().contains("anna:secret"));
    };
    tokio::join!(run("http", "HTTP_PROXY"), run("https", "https_proxy"));
}

#[tokio::test]
async fn proxy_that_denies_peers_gets_no_raft_message_and_does_no_harm() {
    let (_directories, members) = pair();
    let ports = members.each_ref().map(|member| member.peer_port);
    let [a, b] = advertise(members, "http", ports);
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut first = spawn_with_proxy(&a, "HTTP_PROXY", &proxy);
    for _ in 0..3 {
        let head = forbid(&proxy).await;
        assert!(head.is_empty() || head.contains("/raft/probing "), "{head}");
    }
    let _second = spawn_with_proxy(&b, "HTTP_PROXY", &proxy);
    a.wait_until_serving(&mut first).await;
}
