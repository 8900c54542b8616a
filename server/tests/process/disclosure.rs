//! Pages that need no credentials disclose no secret and no key.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use detcd_proto::etcdserverpb as pb;
use tokio::io::AsyncWriteExt as _;

use crate::member::{Member, TestDir, free_port};

#[tokio::test]
async fn debug_vars_redacts_secrets_and_escapes_non_utf8_arguments() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir =
        TestDir::new(directory.path()).with_args(&["--discovery-user=admin", "--discovery-password", "hunter2"]);
    let mut command = test_dir.command();
    command.arg("--wal-dir").arg(directory.path().join(OsStr::from_bytes(b"wal\xff")));
    let mut member = Member::run(command);
    test_dir.wait_until_serving(&mut member).await;
    let page = test_dir.get(test_dir.client_port, "/debug/vars");
    assert!(page.contains(r#""--discovery-password","<redacted>""#) && page.contains("wal%FF"), "{page}");
    assert!(!page.contains("hunter2") && !page.contains("admin"), "{page}");
}

#[tokio::test]
async fn quota_prefixes_are_hidden_while_authentication_is_on() {
    let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
    let test_dir =
        TestDir::new(directory.path()).with_args(&[&format!("--listen-metrics-urls=http://127.0.0.1:{port}")]);
    let (_member, mut kv) = test_dir.start().await;
    let quota = |prefix: &str, keys: u32| {
        let (key, value) = (format!("/_detcd/quota/{prefix}").into(), format!(r#"{{"keys":{keys}}}"#).into());
        pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })),
        }
    };
    for success in [vec![quota("/acme/b/", 1), quota("/acme/c/", 2)], vec![quota("/acme/a/", 3), quota("/acme/b/", 4)]]
    {
        kv.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
    }
    test_dir.wait_for_metric("etcd_server_prefix_quota{prefix=\"/acme/a/\",resource=\"keys\"} 3\n").await;
    for (path, body) in [
        ("user/add", r#"{"name":"root","options":{"no_password":true}}"#),
        ("user/grant", r#"{"user":"root","role":"root"}"#),
        ("enable", "{}"),
    ] {
        let response = test_dir.request(test_dir.client_port, &format!("POST /v3/auth/{path}"), "", body.as_bytes());
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    for (port, path) in
        [(test_dir.client_port, "/metrics"), (test_dir.client_port, "/debug/vars"), (port, "/metrics"), (port, "/")]
    {
        let page = test_dir.get(port, path);
        assert!(page.starts_with("HTTP/1.1 200") && !page.contains("acme"), "{page}");
    }
    for (id, keys) in [("id:3", 3), ("id:2", 4), ("id:2.2", 2)] {
        test_dir
            .wait_for_metric(&format!("etcd_server_prefix_quota{{prefix=\"{id}\",resource=\"keys\"}} {keys}\n"))
            .await;
    }
}

#[tokio::test]
async fn secrets_in_the_backup_url_are_not_printed() {
    let (directory, listener) =
        (tempfile::tempdir().unwrap(), tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
    let (test_dir, s3) = (TestDir::new(directory.path()), listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            // Readiness may be spurious, and a response before the request is a protocol error.
            let _ = socket.peek(&mut [0]).await;
            let _ = socket.write_all(b"HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: 0\r\n\r\n").await;
            let _ = tokio::io::copy(&mut socket, &mut tokio::io::sink()).await;
        }
    });
    let run = |args: &[&str]| {
        let mut command = test_dir.command();
        command.args(args).env("AWS_ACCESS_KEY_ID", "id").env("AWS_SECRET_ACCESS_KEY", "key");
        command.env("AWS_ENDPOINT_URL", format!("http://{s3}"));
        Member::run(command)
    };
    for args in [
        &["--backup-url=s3://id:a/hunter2@bucket"][..],
        &["--backup-url", "s3://id:/hunter2@bucket"],
        &["--backup-url", &format!("s3://bucket?endpoint=http://{s3}/hunter2@{s3}")],
        &["--backup-url", &format!("s3://bucket?endpoint=http://id:a&hunter2@{s3}")],
        &["--backup-url=az://container?sig=hunter2"],
        &["--backup-url=", "s3://id:hunter2@bucket"],
        &["--backup-url s3://id:hunter2@bucket"],
    ] {
        assert!(!run(args).wait().success() && !test_dir.log().contains("hunter2"), "{}", test_dir.log());
    }
    let mut member = run(&["--backup-url", &format!("s3://bucket?endpoint=http://id:hunter2@{s3}")]);
    test_dir.wait_until_serving(&mut member).await;
    test_dir.wait_for_log("403 Forbidden").await;
    let printed = test_dir.get(test_dir.client_port, "/debug/vars") + &test_dir.log();
    assert!(!printed.contains("hunter2"), "{printed}");
}

#[tokio::test]
async fn status_page_escapes_control_characters_in_member_names() {
    let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
    let test_dir = TestDir::cluster_member(directory.path(), "é\u{1b}\u{9b}\u{202e}<", free_port(), free_port())
        .with_args(&[&format!("--listen-metrics-urls=http://127.0.0.1:{port}")]);
    let _member = test_dir.start().await;
    let page = test_dir.get(port, "/");
    assert!(page.contains(r"<td>é\u{1b}\u{9b}\u{202e}&lt;") && !page.contains('\u{1b}'), "{page:?}");
}
