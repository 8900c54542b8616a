//! Which endpoints the proxy uses.

use std::io::Read as _;

use detcd_proto::etcdserverpb as pb;
use tokio::net::TcpListener;

use super::Server;
use crate::member::{TestDir, free_port};

#[tokio::test]
async fn metrics_come_from_a_healthy_endpoint_while_another_hangs() {
    let (member, hung) = (Server::member(&[]).await, std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    // The hung one also sorts first.
    let endpoints = format!("{},localhost:{}", hung.local_addr().unwrap(), member.test_dir.client_port);
    let proxy = Server::proxy(&endpoints, &[]).await;
    proxy.test_dir.wait_for_log(r#""healthy":true"#).await;
    assert!(proxy.get("/metrics").contains("etcd_server_has_leader"));
    drop(proxy.process);
    hung.set_nonblocking(true).unwrap();
    while let Ok((mut socket, _)) = hung.accept() {
        let mut method = [0; 3];
        assert!(socket.read_exact(&mut method).is_err() || method != *b"GET");
    }
}

#[tokio::test]
async fn endpoint_that_closes_each_connection_never_counts_as_connected() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = Server::proxy(&listener.local_addr().unwrap().to_string(), &[]).await;
    for _ in 0..2 {
        listener.accept().await.unwrap().0.readable().await.unwrap();
    }
    proxy.test_dir.wait_for_log("failed to reach an endpoint").await;
    assert!(!proxy.test_dir.log().contains("health changed"), "{}", proxy.test_dir.log());
}

#[tokio::test]
async fn auto_sync_does_not_leave_tls() {
    let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
    let mut test_dir = TestDir::new(directory.path());
    let urls = format!("client-urls=http://127.0.0.1:{},https://127.0.0.1:{port}", test_dir.client_port);
    test_dir.add_args(&["--auto-tls", &format!("--listen-{urls}"), &format!("--advertise-{urls}")]);
    let _member = test_dir.start().await;
    let args = ["--insecure-skip-tls-verify", "--endpoints-auto-sync-interval=50ms"];
    let proxy = Server::proxy(&format!("https://localhost:{port}"), &args).await;
    proxy.test_dir.wait_for_log(&format!("https://127.0.0.1:{port}")).await;
    proxy.test_dir.wait_for_log("removed an endpoint").await;
    proxy.put("v").await;
    assert!(!proxy.test_dir.log().contains(r#""endpoint":"http://"#), "{}", proxy.test_dir.log());
}

#[tokio::test]
async fn auto_sync_and_registration_log_in_but_clients_stay_anonymous() {
    let member = Server::member(&["--bcrypt-cost=4"]).await;
    let (port, file) = (member.test_dir.client_port, member.test_dir.directory.join("password"));
    let post = |path: &str, headers: &str, body: &str| {
        let response = member.test_dir.request(port, &format!("POST /v3/auth/{path}"), headers, body.as_bytes());
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        response
    };
    post("user/add", "", r#"{"name":"root","password":"old"}"#);
    post("user/grant", "", r#"{"user":"root","role":"root"}"#);
    post("enable", "", "{}");
    let register = async |address: &str| {
        let common =
            ["--user=root", "--resolver-prefix=p", "--resolver-ttl=600", "--endpoints-auto-sync-interval=50ms"];
        let own = ["--password-file", file.to_str().unwrap(), "--advertise-client-url", address];
        let proxy = Server::proxy(&format!("localhost:{port}"), &[common, own].concat()).await;
        proxy.test_dir.wait_for_log("registered session").await;
        proxy.test_dir.wait_for_log("removed an endpoint").await;
        proxy
    };
    std::fs::write(&file, "\u{feff}old\r\n").unwrap();
    let first = register("first:1").await;
    // A new password invalidates the first proxy's token.
    std::fs::write(&file, "new").unwrap();
    let login = post("authenticate", "", r#"{"name":"root","password":"old"}"#);
    let token = login.split('"').skip_while(|part| *part != "token").nth(2).unwrap();
    post("user/changepw", &format!("Authorization: {token}\r\n"), r#"{"name":"root","password":"new"}"#);
    let _second = register("second:1").await;
    let mut cluster = pb::cluster_client::ClusterClient::new(first.channel.clone());
    let both_listed = async {
        while cluster.member_list(pb::MemberListRequest::default()).await.unwrap().into_inner().members.len() < 2 {}
    };
    tokio::time::timeout(super::TIMEOUT, both_listed).await.unwrap();
    let denied = first.kv().range(pb::RangeRequest { key: "k".into(), ..Default::default() }).await.unwrap_err();
    assert_eq!(denied.message(), "etcdserver: user name is empty");
}

#[tokio::test]
async fn login_fails_over_from_a_frozen_member() {
    let members = [Server::member(&[]).await, Server::member(&[]).await];
    let proxy = Server::proxy(&members.each_ref().map(Server::address).join(","), &[]).await;
    for member in &members {
        proxy.test_dir.wait_for_log(&format!(r#"{}","healthy":true"#, member.address())).await;
    }
    members[0].process.pause();
    // Round-robin sends one of these to the frozen member, before its health check fails.
    let mut client = pb::auth_client::AuthClient::new(proxy.channel.clone());
    for _ in 0..2 {
        let status = client.authenticate(pb::AuthenticateRequest::default()).await.unwrap_err();
        assert_eq!(status.message(), "etcdserver: authentication is not enabled");
    }
}

/// Starts a member that responds only to these methods.
async fn member_that_serves(methods: &'static [&str]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        let mut streams = Vec::new();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            if methods.iter().any(|method| request.uri().path().ends_with(method)) {
                let head = http::Response::builder().header("grpc-status", "0").body(()).unwrap();
                let _ = respond.send_response(head, false).and_then(|mut body| body.send_data(vec![0; 5].into(), true));
            }
            streams.push((request, respond));
        }
    });
    address
}

/// Only the better member serves puts.
async fn assert_prefers(better: &'static [&str], worse: &'static [&str]) {
    let members = [member_that_serves(better).await, member_that_serves(worse).await];
    let proxy = Server::proxy(&members.join(","), &[]).await;
    proxy.test_dir.wait_for_log(&format!(r#"{}","healthy":{}"#, members[0], better.contains(&"Range"))).await;
    proxy.test_dir.wait_for_log(&format!(r#"{}","healthy":"#, members[1])).await;
    for _ in 0..4 {
        proxy.put("v").await;
    }
}

#[tokio::test]
async fn member_whose_reads_stall_is_avoided() {
    // An empty transaction is serializable, so it succeeds on a stalled member.
    assert_prefers(&["Txn", "Range", "Put"], &["Txn"]).await;
}

#[tokio::test]
async fn slow_member_is_preferred_to_a_frozen_one() {
    assert_prefers(&["Txn", "Put"], &[]).await;
}
