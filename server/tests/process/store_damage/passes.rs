//! Tests that a start and an online defragmentation find corruption which no client reads.

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;

use super::{SHORT_WAL, replace_in_store};
use crate::member::TestDir;

#[tokio::test]
async fn start_detects_a_corrupt_user_role_or_member() {
    for original in ["user-name", "role-name", "member-name"] {
        let directory = tempfile::tempdir().unwrap();
        let (client_port, peer_port) = (crate::member::free_port(), crate::member::free_port());
        let test_dir =
            TestDir::cluster_member(directory.path(), "member-name", client_port, peer_port).with_args(&SHORT_WAL);
        let (mut member, mut kv) = test_dir.start().await;
        for (path, body) in [
            ("user/add", r#"{"name":"user-name","options":{"no_password":true}}"#),
            ("role/add", r#"{"name":"role-name"}"#),
        ] {
            let response = test_dir.request(client_port, &format!("POST /v3/auth/{path}"), "", body.as_bytes());
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        }
        for _ in 0..20 {
            kv.put(pb::PutRequest { key: "other".into(), ..Default::default() }).await.unwrap();
        }
        member.signal(Signal::SIGTERM);
        member.wait();
        replace_in_store(&test_dir, original, &original.to_uppercase());

        assert_eq!(test_dir.spawn().wait().code(), Some(1), "{original}");
        assert!(test_dir.log().contains("the store is corrupt"), "{original}: {}", test_dir.log());
    }
}

#[tokio::test]
async fn defragmentation_finds_a_corrupt_row() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut kv) = test_dir.start().await;
    kv.put(pb::PutRequest { key: "account".into(), value: "balance=1000".into(), ..Default::default() }).await.unwrap();
    let defragment = || test_dir.request(test_dir.client_port, "POST /v3/maintenance/defragment", "", b"{}");
    // A physical compaction returns once the row is in the store's file.
    kv.compact(pb::CompactionRequest { revision: 2, physical: true }).await.unwrap();
    assert!(defragment().starts_with("HTTP/1.1 200"));
    replace_in_store(&test_dir, "balance=1000", "balance=9000");
    assert!(!defragment().starts_with("HTTP/1.1 200"), "{}", test_dir.log());
}
