//! Tests that the Go client can resume a watch stream that a stalled member ends.

use std::collections::BTreeMap;
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use futures_util::{StreamExt as _, stream};
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;

use super::Cluster;
use super::sick::{HANG_MILLIS, REFUSAL, as_go_client, delay, start_prepared};
use super::snapshot::overflow_window_of_appends;

const NO_LEADER: &str = "etcdserver: no leader";
const QUIET: i64 = 1;
const UNSYNCED: i64 = 2;
const FUTURE: i64 = 3;
/// More than a stream buffers, together with the client's window.
const LARGE_PUTS: usize = 40;

fn create(watch_id: i64, key: &'static str, start_revision: i64) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { watch_id, key: key.into(), start_revision, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_watchers_that_have_all_events_are_notified_before_their_stream_ends() {
    let (cluster, _) = start_prepared("true", |_| {}).await;
    let (leader, sick) = (&cluster.nodes[cluster.leader().await], &cluster.nodes[cluster.follower().await]);
    let creates = [create(QUIET, "quiet", 0), create(FUTURE, "quiet", 1_000_000), create(UNSYNCED, "large", 0)];
    let requests = as_go_client(stream::iter(creates).chain(stream::pending()));
    // The stream is not read until it has ended, so it must not share a connection with other calls.
    let endpoint = format!("http://127.0.0.1:{}", sick.test_dir.client_port);
    let mut client = WatchClient::connect(endpoint).await.unwrap().max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(requests).await.unwrap().into_inner();
    for _ in 0..3 {
        assert!(responses.message().await.unwrap().unwrap().created);
    }
    let mut last_large = 0;
    for _ in 0..LARGE_PUTS {
        last_large = sick.put("large", &"x".repeat(1_000_000)).await;
    }
    delay(sick, HANG_MILLIS, 0);
    overflow_window_of_appends(|| leader.put("filler", "")).await;
    sick.test_dir.wait_for_metric("\netcd_debugging_mvcc_watcher_total 0\n").await;

    let mut notified = BTreeMap::new();
    let mut events = 0;
    while let Ok(Some(response)) = responses.message().await {
        events += response.events.len();
        if response.events.is_empty() {
            notified.insert(response.watch_id, response.header.unwrap().revision);
        }
    }
    assert!(events < LARGE_PUTS, "the watcher was unsynced");
    assert_eq!(notified.keys().collect::<Vec<_>>(), [&QUIET]);
    assert!(last_large <= notified[&QUIET]);
    delay(sick, 0, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn go_watch_that_requires_a_leader_can_be_retried_just_after_the_leader_is_lost() {
    let mut cluster = Cluster::start(3).await;
    let survivor = cluster.follower().await;
    // The member must have had a leader at a tick of its health monitor.
    tokio::time::sleep(Duration::from_secs(1)).await;
    for other in [(survivor + 1) % 3, (survivor + 2) % 3] {
        cluster.nodes[other].kill();
    }
    let node = &cluster.nodes[survivor];
    let endpoint = format!("http://127.0.0.1:{}", node.test_dir.client_port);
    let mut client = WatchClient::connect(endpoint).await.unwrap();
    let mut errors = Vec::new();
    while errors.last().is_none_or(|error| error != NO_LEADER) {
        let mut request = as_go_client(stream::iter([create(QUIET, "quiet", 0)]));
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        errors.extend(client.watch(request).await.err().map(|status| status.message().to_owned()));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    errors.dedup();
    assert_eq!(errors, [REFUSAL, NO_LEADER]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compacted_history_stays_while_watchers_that_need_it_keep_arriving() {
    let cluster = Cluster::start(3).await;
    let leader = &cluster.nodes[cluster.leader().await];
    // The health monitor must have seen the peers connected.
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.nodes[cluster.follower().await].pause();
    let first = leader.put("a", "1").await;
    let revision = leader.put("a", "2").await;
    leader.kv().compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();

    let client = WatchClient::connect(format!("http://127.0.0.1:{}", leader.test_dir.client_port)).await.unwrap();
    let is_canceled = async || {
        let requests = stream::iter([create(0, "a", first)]).chain(stream::pending());
        let mut responses = client.clone().watch(requests).await.unwrap().into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);
        responses.message().await.unwrap().unwrap().canceled
    };
    // Without them, the hold ends after 7 s.
    for watcher in 0..90 {
        assert!(!is_canceled().await, "watcher {watcher} was canceled");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    leader.test_dir.wait_for_log("finished scheduled compaction").await;
    assert!(is_canceled().await);
}
