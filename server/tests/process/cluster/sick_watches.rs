//! Tests the progress notifications with which a stalled member ends a watch stream of the Go client.

use std::collections::BTreeMap;

use detcd_proto::etcdserverpb as pb;
use futures_util::{StreamExt as _, stream};
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;

use super::sick::{HANG_MILLIS, as_go_client, delay, fill_window_of_appends, start_prepared};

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
    for _ in 0..3 {
        fill_window_of_appends(leader).await;
    }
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
