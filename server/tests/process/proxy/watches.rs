//! Watchers of different keys share the proxy's streams to a member, but not their failures.

use detcd_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;

use super::Server;
use crate::watch::{Watcher, prefix};

#[tokio::test]
async fn distinct_keys_share_streams_and_resume_after_a_restart() {
    const KEYS: i64 = 300;
    let member = Server::member(&[]).await;
    let proxy = Server::proxy(&member.address(), &[]).await;
    let mut watcher = Watcher::open(&proxy.test_dir).await;
    for number in 0..KEYS {
        watcher.create(prefix(&format!("{number}/"))).await;
    }
    let metrics = member.test_dir.wait_for_metric("mvcc_watcher_total 300\n").await;
    let streams = metrics.lines().find_map(|line| line.strip_prefix("etcd_debugging_mvcc_watch_stream_total "));
    assert!(streams.unwrap().parse::<i64>().unwrap() < 10, "{streams:?}");
    drop(member.process);
    let _member = member.test_dir.start().await;
    let mut direct = Watcher::open(&member.test_dir).await;
    for number in [0, 7, KEYS - 1] {
        direct.put(&format!("{number}/"), "v").await;
        assert_eq!(watcher.next().await.watch_id, number);
    }
    watcher.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    let progress = watcher.next().await;
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, 4));
    watcher.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 7 })).await;
    member.test_dir.wait_for_metric("mvcc_watcher_total 299\n").await;
}

#[tokio::test]
async fn watcher_that_a_member_rejects_does_not_end_the_stream() {
    let member = Server::member(&["--memory-budget=64MiB"]).await;
    let proxy = Server::proxy(&member.address(), &[]).await;
    let (mut watcher, mut direct) = (Watcher::open(&proxy.test_dir).await, Watcher::open(&member.test_dir).await);
    watcher.create(prefix("k")).await;
    for key_bytes in [50_000, 1] {
        while !direct.create(prefix(&"x".repeat(key_bytes))).await.canceled {}
    }
    // The member rejects the watcher, and then a new stream.
    for reason in ["too many watchers", "too many requests"] {
        let response = watcher.create(prefix("y")).await;
        assert!(response.canceled && response.cancel_reason.contains(reason), "{response:?}");
    }
    member.put("v").await;
    assert_eq!(watcher.next().await.events.len(), 1);
    drop(direct);
    member.test_dir.wait_for_metric("mvcc_watcher_total 1\n").await;
    assert!(!watcher.create(prefix("y")).await.canceled);
}

#[tokio::test]
async fn oversized_event_ends_only_the_streams_that_watch_its_key() {
    let member = Server::member(&[]).await;
    let proxy = Server::proxy(&member.address(), &["--max-recv-bytes=1000"]).await;
    let (mut large, mut small) = (Watcher::open(&proxy.test_dir).await, Watcher::open(&proxy.test_dir).await);
    large.create(prefix("k")).await;
    small.create(prefix("s")).await;
    member.put(&"v".repeat(2_000)).await;
    small.put("s", "v").await;
    assert_eq!(small.next().await.events.len(), 1);
    assert_eq!(large.responses.message().await.unwrap_err().code(), tonic::Code::ResourceExhausted);
}
