//! Tests watches against the real binary: all options, slow clients, progress notifications and shutdown.

use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_client::KvClient;
use detcd_proto::etcdserverpb::watch_client::WatchClient;
use detcd_proto::mvccpb::Event;
use nix::sys::signal::Signal;
use pb::watch_request::RequestUnion;
use prost::Message as _;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Streaming};

use crate::member::TestDir;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A watch stream plus a KV client for writes.
pub(crate) struct Watcher {
    requests: Option<mpsc::Sender<pb::WatchRequest>>,
    pub(crate) responses: Streaming<pb::WatchResponse>,
    kv: KvClient<Channel>,
}

impl Watcher {
    pub(crate) async fn open(test_dir: &TestDir) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", test_dir.client_port)).unwrap();
        let channel = endpoint.connect().await.unwrap();
        let (sender, receiver) = mpsc::channel(100);
        let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let responses = client.watch(ReceiverStream::new(receiver)).await.unwrap().into_inner();
        Self { requests: Some(sender), responses, kv: KvClient::new(channel) }
    }

    /// Like `open`, but retries until a starting member accepts connections.
    async fn open_when_ready(test_dir: &TestDir) -> Self {
        loop {
            let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", test_dir.client_port)).unwrap();
            if endpoint.connect().await.is_ok() {
                return Self::open(test_dir).await;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) async fn send(&self, union: RequestUnion) {
        let request = pb::WatchRequest { request_union: Some(union) };
        self.requests.as_ref().unwrap().send(request).await.unwrap();
    }

    /// Creates a watcher and returns the create response.
    pub(crate) async fn create(&mut self, request: pb::WatchCreateRequest) -> pb::WatchResponse {
        self.send(RequestUnion::CreateRequest(request)).await;
        let response = self.next().await;
        assert!(response.created);
        response
    }

    pub(crate) async fn next(&mut self) -> pb::WatchResponse {
        tokio::time::timeout(TIMEOUT, self.responses.message()).await.unwrap().unwrap().unwrap()
    }

    /// Asserts that no response arrives within 150 ms.
    async fn assert_no_response(&mut self) {
        let result = tokio::time::timeout(Duration::from_millis(150), self.responses.message()).await;
        assert!(result.is_err(), "{result:?}");
    }

    pub(crate) async fn put(&mut self, key: &str, value: impl Into<Bytes>) -> i64 {
        let request = pb::PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() };
        self.kv.put(request).await.unwrap().into_inner().header.unwrap().revision
    }

    async fn delete(&mut self, key: &str) -> i64 {
        let request = pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
        self.kv.delete_range(request).await.unwrap().into_inner().header.unwrap().revision
    }
}

pub(crate) fn prefix(key: &str) -> pb::WatchCreateRequest {
    let mut range_end = key.as_bytes().to_vec();
    *range_end.last_mut().unwrap() += 1;
    pb::WatchCreateRequest { key: key.to_owned().into(), range_end: range_end.into(), ..Default::default() }
}

/// Returns the revision, key, value and previous value of each event. A delete has no value.
fn summarize(events: &[Event]) -> Vec<(i64, String, Option<String>, Option<String>)> {
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    let summarize_event = |event: &Event| {
        let kv = event.kv.as_ref().unwrap();
        let value = (event.r#type == 0).then(|| text(&kv.value));
        (kv.mod_revision, text(&kv.key), value, event.prev_kv.as_ref().map(|prev| text(&prev.value)))
    };
    events.iter().map(summarize_event).collect()
}

fn row(
    revision: i64,
    key: &str,
    value: Option<&str>,
    prev: Option<&str>,
) -> (i64, String, Option<String>, Option<String>) {
    (revision, key.to_owned(), value.map(str::to_owned), prev.map(str::to_owned))
}

fn revision(response: &pb::WatchResponse) -> i64 {
    response.header.as_ref().unwrap().revision
}

#[tokio::test]
async fn watch_options_select_the_delivered_events() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, _client) = test_dir.start().await;
    let mut watcher = Watcher::open(&test_dir).await;
    assert_eq!((watcher.put("a1", "x").await, watcher.put("b", "x").await, watcher.delete("a1").await), (2, 3, 4));

    // Historical events, with previous values.
    let historical = pb::WatchCreateRequest { start_revision: 2, prev_kv: true, ..prefix("a") };
    let created = watcher.create(historical).await;
    assert_eq!((created.watch_id, revision(&created), created.canceled), (0, 4, false));
    let events = watcher.next().await;
    assert_eq!((events.watch_id, revision(&events)), (0, 4));
    assert_eq!(summarize(&events.events), [row(2, "a1", Some("x"), None), row(4, "a1", None, Some("x"))]);
    assert_eq!(events.events[1].kv.as_ref().unwrap().version, 0);

    // One watcher that filters out puts, and one that starts at a future revision.
    let filtered = pb::WatchCreateRequest { filters: vec![0, 77], watch_id: 9, ..prefix("a") };
    assert_eq!(watcher.create(filtered).await.watch_id, 9);
    let future = pb::WatchCreateRequest { start_revision: 6, ..prefix("a") };
    assert_eq!(watcher.create(future).await.watch_id, 1);
    // Progress is withheld while a watcher's start revision is in the future.
    watcher.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    watcher.assert_no_response().await;
    assert_eq!(watcher.put("a2", "y").await, 5);
    assert_eq!(summarize(&watcher.next().await.events), [row(5, "a2", Some("y"), None)]);
    assert_eq!(watcher.delete("a2").await, 6);
    for id in [0, 1, 9] {
        let events = watcher.next().await;
        assert_eq!((events.watch_id, revision(&events)), (id, 6));
        let prev = (id == 0).then_some("y");
        assert_eq!(summarize(&events.events), [row(6, "a2", None, prev)]);
    }
    watcher.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    let progress = watcher.next().await;
    assert_eq!((progress.watch_id, revision(&progress), progress.events.len()), (-1, 6, 0));

    check_rejections_and_cancel(&mut watcher).await;

    // A client that closes its send side still receives all events.
    watcher.requests = None;
    watcher.assert_no_response().await;
    assert_eq!(watcher.put("a3", "z").await, 7);
    assert_eq!(summarize(&watcher.next().await.events), [row(7, "a3", Some("z"), None)]);
    let metrics = test_dir.get(test_dir.client_port, "/metrics");
    let assert_metric =
        |line: &str| assert!(metrics.contains(&format!("\netcd_debugging_mvcc_{line}\n")), "{line}:\n{metrics}");
    assert_metric("watch_stream_total 1");
    assert_metric("watcher_total 2");
    assert_metric("slow_watcher_total 0");
    assert_metric("events_total 8");
    assert_metric("pending_events_total 0");
}

async fn check_rejections_and_cancel(watcher: &mut Watcher) {
    let rejection_reason = |response: pb::WatchResponse| {
        assert!(response.canceled && response.created && response.watch_id == -1 && response.compact_revision == 0);
        assert_eq!(revision(&response), 6);
        response.cancel_reason
    };
    let duplicate = pb::WatchCreateRequest { watch_id: 9, ..prefix("a") };
    assert_eq!(
        rejection_reason(watcher.create(duplicate).await),
        "mvcc: duplicate watch ID provided on the WatchStream"
    );
    let inverted = pb::WatchCreateRequest { range_end: "a".into(), ..prefix("a") };
    assert_eq!(rejection_reason(watcher.create(inverted).await), "mvcc: watcher range is empty");
    let negative = pb::WatchCreateRequest { start_revision: -1, ..prefix("a") };
    assert_eq!(
        rejection_reason(watcher.create(negative).await),
        "etcdserver: mvcc: required revision has been compacted"
    );
    let cancel = |watch_id| RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
    watcher.send(cancel(77)).await;
    watcher.send(cancel(9)).await;
    let cancelled = watcher.next().await;
    assert!(cancelled.canceled && !cancelled.created && cancelled.cancel_reason.is_empty());
    assert_eq!((cancelled.watch_id, revision(&cancelled)), (9, 6));
}

#[tokio::test]
async fn compacted_start_revision_cancels_only_that_watcher() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, _client) = test_dir.start().await;
    let mut watcher = Watcher::open(&test_dir).await;
    watcher.create(prefix("a")).await;
    for value in ["1", "2", "3", "4"] {
        watcher.put("a", value).await;
        watcher.next().await;
    }
    watcher.kv.compact(pb::CompactionRequest { revision: 4, physical: true }).await.unwrap();
    let created = watcher.create(pb::WatchCreateRequest { start_revision: 3, ..prefix("a") }).await;
    assert_eq!((created.watch_id, created.canceled, revision(&created)), (1, false, 5));
    let canceled = watcher.next().await;
    assert_eq!((canceled.watch_id, canceled.canceled, canceled.compact_revision, revision(&canceled)), (1, true, 4, 0));
    assert_eq!(canceled.cancel_reason, "");
    // The watch ID stays in use until the client cancels it, but does not suppress progress notifications.
    watcher.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    let progress = watcher.next().await;
    assert_eq!((progress.watch_id, revision(&progress)), (-1, 5));
    let duplicate = watcher.create(pb::WatchCreateRequest { watch_id: 1, ..prefix("a") }).await;
    assert_eq!(duplicate.cancel_reason, "mvcc: duplicate watch ID provided on the WatchStream");
    watcher.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 })).await;
    assert!(watcher.next().await.canceled);
    // A watch from the compaction revision gets all events, but not the previous value that was compacted.
    let request = pb::WatchCreateRequest { start_revision: 4, prev_kv: true, ..prefix("a") };
    assert_eq!(watcher.create(request).await.watch_id, 2);
    let events = watcher.next().await.events;
    assert_eq!(summarize(&events), [row(4, "a", Some("3"), None), row(5, "a", Some("4"), Some("3"))]);
    watcher.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    assert_eq!(watcher.next().await.watch_id, -1);
}

#[tokio::test]
async fn large_responses_are_fragmented_on_request() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, _client) = test_dir.start().await;
    let mut watcher = Watcher::open(&test_dir).await;
    for index in 0..3 {
        watcher.put(&format!("a{index}"), vec![b'v'; 1_200_000]).await;
    }
    let request = pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    watcher.create(pb::WatchCreateRequest { prev_kv: true, fragment: true, ..prefix("a") }).await;
    watcher.create(pb::WatchCreateRequest { prev_kv: true, ..prefix("a") }).await;
    watcher.kv.delete_range(request).await.unwrap();
    let mut fragments = Vec::new();
    for _ in 0..4 {
        let response = watcher.next().await;
        fragments.push((response.watch_id, response.fragment, response.events.len()));
    }
    assert_eq!(fragments, [(0, true, 1), (0, true, 1), (0, false, 1), (1, false, 3)]);
}

/// The Go client gives a watch up for good after any other error, even one that a sick member has sent here.
#[tokio::test]
async fn watch_of_the_go_client_that_finds_no_memory_is_unavailable() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--memory-budget=64MiB"]);
    let (_member, _client) = test_dir.start().await;
    let open_as_go_client = async |receiver| {
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        request.metadata_mut().insert("client-api-version", "3.7".parse().unwrap());
        WatchClient::connect(format!("http://127.0.0.1:{}", test_dir.client_port)).await.unwrap().watch(request).await
    };
    let (requests, receiver) = mpsc::channel(1);
    let mut responses = open_as_go_client(receiver).await.unwrap().into_inner();
    let mut hog = Watcher::open(&test_dir).await;
    for key_bytes in [50_000, 1] {
        while !hog.create(prefix(&"x".repeat(key_bytes))).await.canceled {}
    }

    assert_eq!(open_as_go_client(mpsc::channel(1).1).await.unwrap_err().code(), Code::Unavailable, "a new stream");
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(prefix("y"))) };
    requests.send(create).await.unwrap();
    assert_eq!(responses.message().await.unwrap_err().code(), Code::Unavailable, "a stream's first watcher");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_client_delays_no_other_and_misses_no_events() {
    const WRITES: usize = 3_000;
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, _client) = test_dir.start().await;
    let (mut slow, mut fast) = (Watcher::open(&test_dir).await, Watcher::open(&test_dir).await);
    slow.create(prefix("k")).await;
    fast.create(prefix("k")).await;
    let mut writer = fast.kv.clone();
    let write_task = tokio::spawn(async move {
        for index in 0..WRITES {
            let key = format!("k{}", index % 10);
            let value = format!("{index}:{}", "v".repeat(8_000));
            let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
            writer.put(request).await.unwrap();
        }
    });
    for watcher in [&mut fast, &mut slow] {
        let mut expected = 2;
        while expected < 2 + WRITES as i64 {
            let response = watcher.next().await;
            for event in &response.events {
                assert_eq!(event.kv.as_ref().unwrap().mod_revision, expected);
                expected += 1;
            }
        }
    }
    write_task.await.unwrap();
}

#[tokio::test]
async fn idle_watcher_receives_progress_notifications() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let mut child = test_dir.command().arg("--watch-progress-notify-interval=200ms").spawn().unwrap();
    let mut watcher = Watcher::open_when_ready(&test_dir).await;
    watcher.create(prefix("a")).await;
    let started = Instant::now();
    watcher.create(pb::WatchCreateRequest { progress_notify: true, ..prefix("b") }).await;
    let mut revisions = Vec::new();
    // While a slow put is in flight, any number of notifications can still report the old revision.
    while revisions.len() < 4 || revisions.last() == Some(&1) {
        assert!(started.elapsed() < TIMEOUT, "{revisions:?}");
        let progress = watcher.next().await;
        assert_eq!((progress.watch_id, progress.events.len()), (1, 0));
        revisions.push(revision(&progress));
        if revisions.len() == 2 {
            watcher.put("x", "1").await;
        }
    }
    assert!(revisions.is_sorted(), "{revisions:?}");
    assert_eq!((revisions[0], revisions.last()), (1, Some(&2)));
    assert!(Duration::from_millis(600) <= started.elapsed(), "{:?}", started.elapsed());
    child.kill().unwrap();
    child.wait().unwrap();
}

/// There are more watchers than the stream's outbox can hold. A watcher skipped at one tick is notified at the next.
#[tokio::test]
async fn progress_notifications_reach_all_of_many_watchers() {
    const WATCHERS: i64 = 1_500;
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let mut child = test_dir.command().arg("--watch-progress-notify-interval=100ms").spawn().unwrap();
    let mut watcher = Watcher::open_when_ready(&test_dir).await;
    let mut notified = std::collections::BTreeSet::new();
    for id in 1..=WATCHERS {
        let request = pb::WatchCreateRequest { progress_notify: true, watch_id: id, ..prefix("p") };
        watcher.send(RequestUnion::CreateRequest(request)).await;
        loop {
            let response = watcher.next().await;
            if response.created {
                break;
            }
            notified.insert(response.watch_id);
        }
    }
    let deadline = Instant::now() + TIMEOUT;
    while notified.len() < WATCHERS as usize {
        assert!(Instant::now() < deadline, "only {} watchers were notified", notified.len());
        notified.insert(watcher.next().await.watch_id);
    }
    child.kill().unwrap();
    child.wait().unwrap();
}

#[tokio::test]
async fn progress_requested_during_catch_up_follows_the_events() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let _member = test_dir.start().await;
    let mut watcher = Watcher::open(&test_dir).await;
    // More than the stream buffers, so the watcher stays unsynced until the client reads.
    for _ in 0..40 {
        watcher.put("a", vec![0; 1_000_000]).await;
    }
    let current = watcher.put("b", "unwatched").await;
    watcher.create(pb::WatchCreateRequest { start_revision: 1, ..prefix("a") }).await;
    watcher.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    let mut events = 0;
    while events < 40 {
        events += watcher.next().await.events.len();
    }
    let progress = watcher.next().await;
    assert_eq!((progress.watch_id, revision(&progress)), (-1, current));
}

/// With hundreds of synced watchers, event delivery pauses between batches, and a progress request must wait for the
/// next batch. Later requests on the stream must wait too, because a new unsynced watcher would suppress the progress
/// response.
#[tokio::test]
async fn requested_progress_follows_earlier_writes() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, _client) = test_dir.start().await;
    let mut background = Watcher::open(&test_dir).await;
    for _ in 0..400 {
        background.create(prefix("a")).await;
    }
    let drain_task = tokio::spawn(async move { while let Ok(Some(_)) = background.responses.message().await {} });
    let mut watcher = Watcher::open(&test_dir).await;
    watcher.create(prefix("a")).await;
    for _ in 0..20 {
        watcher.put("a", "1").await;
        let put_revision = watcher.put("a", "2").await;
        watcher.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
        let historical = pb::WatchCreateRequest { start_revision: 1, watch_id: 7, ..prefix("z") };
        watcher.send(RequestUnion::CreateRequest(historical)).await;
        watcher.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 7 })).await;
        let mut last_event_revision = 0;
        let progress = loop {
            let response = watcher.next().await;
            let Some(event) = response.events.last() else { break response };
            last_event_revision = event.kv.as_ref().unwrap().mod_revision;
        };
        assert_eq!((progress.watch_id, last_event_revision, revision(&progress)), (-1, put_revision, put_revision));
        let (created, canceled) = (watcher.next().await, watcher.next().await);
        assert_eq!((created.watch_id, created.created, canceled.watch_id, canceled.canceled), (7, true, 7, true));
    }
    drain_task.abort();
}

/// The Go client sends a burst of requests as many small frames. The backlog must wait at the client and must not cause
/// the connection to be closed.
#[tokio::test]
async fn burst_of_small_create_requests_is_served() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, _client) = test_dir.start().await;
    let socket = TcpStream::connect(("127.0.0.1", test_dir.client_port)).await.unwrap();
    let (client, connection) = h2::client::handshake(socket).await.unwrap();
    let connection_task = tokio::spawn(connection);
    let path = format!("http://127.0.0.1:{}/etcdserverpb.Watch/Watch", test_dir.client_port);
    let bursts: Vec<_> = (0..8).map(|_| tokio::spawn(create_burst(client.clone(), path.clone(), 5_000))).collect();
    for burst in bursts {
        burst.await.unwrap();
    }
    connection_task.abort();
}

/// Sends `count` create requests on a new stream, one frame each, before reading the first response.
async fn create_burst(mut client: h2::client::SendRequest<Bytes>, path: String, count: usize) {
    let builder = http::Request::post(path).header("content-type", "application/grpc").header("te", "trailers");
    let (response, mut requests) = client.send_request(builder.body(()).unwrap(), false).unwrap();
    let request_union = Some(RequestUnion::CreateRequest(prefix("a")));
    let message = pb::WatchRequest { request_union }.encode_to_vec();
    let frame = Bytes::from([&[0, 0, 0, 0, message.len() as u8][..], &message].concat());
    for _ in 0..count {
        requests.send_data(frame.clone(), false).unwrap();
    }
    let (mut body, mut buffer, mut received) = (response.await.unwrap().into_body(), BytesMut::new(), 0);
    while received < count {
        let data = tokio::time::timeout(TIMEOUT, body.data()).await.unwrap().unwrap();
        let data = data.unwrap_or_else(|error| panic!("stream failed after {received} responses: {error}"));
        body.flow_control().release_capacity(data.len()).unwrap();
        buffer.extend_from_slice(&data);
        while let Some(length) = buffer.get(1..5).map(|length| u32::from_be_bytes(length.try_into().unwrap()) as usize)
            && 5 + length <= buffer.len()
        {
            let response = pb::WatchResponse::decode(&buffer.split_to(5 + length)[5..]).unwrap();
            assert!(response.created);
            received += 1;
        }
    }
}

#[tokio::test]
async fn graceful_shutdown_ends_watch_streams_with_unavailable() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (mut member, _client) = test_dir.start().await;
    let mut watcher = Watcher::open(&test_dir).await;
    watcher.create(prefix("a")).await;
    watcher.put("a", "1").await;
    assert_eq!(watcher.next().await.events.len(), 1);
    member.signal(Signal::SIGTERM);
    let result = tokio::time::timeout(TIMEOUT, watcher.responses.message()).await.unwrap();
    let status = result.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: server stopped"));
    assert_eq!(std::os::unix::process::ExitStatusExt::signal(&member.wait()), Some(15));
}

#[tokio::test]
async fn catch_up_responses_shrink_while_stalled_watchers_hold_the_memory_share() {
    let directory = tempfile::tempdir().unwrap();
    // Watch events get 16 MiB of this budget, and a chunk is 4 MiB.
    let test_dir = TestDir::new(directory.path()).with_args(&["--memory-budget=256MiB"]);
    let (_member, mut kv) = test_dir.start().await;
    for _ in 0..40 {
        let put = pb::PutRequest { key: "k".into(), value: vec![b'v'; 1 << 20].into(), ..Default::default() };
        kv.put(put).await.unwrap();
    }
    let (mut stalled, mut event_counts) = (Vec::new(), Vec::new());
    for _ in 0..8 {
        let mut watcher = Watcher::open(&test_dir).await;
        watcher.create(pb::WatchCreateRequest { start_revision: 1, ..prefix("k") }).await;
        event_counts.push(watcher.next().await.events.len());
        stalled.push(watcher);
    }
    assert_eq!((event_counts[0], event_counts[7]), (4, 1));
}
