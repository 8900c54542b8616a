//! Pages that need no credentials disclose no secret and no key.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use detcd_proto::etcdserverpb as pb;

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
