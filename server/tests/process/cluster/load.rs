//! A steady load through all members, and the invariants that are checked afterwards:
//!
//! - Every acknowledged write is in every member's history, exactly once, at its revision.
//! - Reads are never stale.
//! - A watcher that moves between members sees every event exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::{Cluster, REQUEST_TIMEOUT, TIMEOUT};

const WRITERS: usize = 6;
const READERS: usize = 2;
/// Prefix of all keys that the load writes.
const PREFIX: &str = "key-";

/// A write in the history: revision, key, value.
type WriteRecord = (i64, String, String);

#[derive(Default)]
struct Shared {
    is_stopped: AtomicBool,
    members: Mutex<Vec<Channel>>,
    /// By revision.
    acknowledged: Mutex<BTreeMap<i64, (String, String)>>,
    /// The revision of each key's newest acknowledged write.
    newest: Mutex<BTreeMap<String, i64>>,
    reads: AtomicU64,
}

/// A load that runs until it is checked.
pub(crate) struct Load {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<()>>,
    watcher: JoinHandle<Vec<WriteRecord>>,
}

impl Load {
    /// Starts the load. The watcher first connects to the member at index `watched`.
    pub(crate) fn start(cluster: &Cluster, watch_member: usize) -> Self {
        let shared = Arc::new(Shared::default());
        *shared.members.lock().unwrap() = cluster.nodes.iter().map(|node| node.channel.clone()).collect();
        let mut tasks = Vec::new();
        for writer in 0..WRITERS {
            tasks.push(tokio::spawn(write(Arc::clone(&shared), writer)));
        }
        for reader in 0..READERS {
            tasks.push(tokio::spawn(read(Arc::clone(&shared), reader)));
        }
        let watcher = tokio::spawn(watch(Arc::clone(&shared), watch_member));
        Self { shared, tasks, watcher }
    }

    /// Updates the list of members after the cluster has grown.
    pub(crate) fn update_members(&self, cluster: &Cluster) {
        *self.shared.members.lock().unwrap() = cluster.nodes.iter().map(|node| node.channel.clone()).collect();
    }

    pub(crate) fn acknowledged(&self) -> usize {
        self.shared.acknowledged.lock().unwrap().len()
    }

    /// Waits until `writes` more writes are acknowledged.
    pub(crate) async fn wait_for_writes(&self, writes: usize) {
        let (started, target) = (Instant::now(), self.acknowledged() + writes);
        while self.acknowledged() < target {
            assert!(started.elapsed() < TIMEOUT, "writes stalled: {} of {target}", self.acknowledged());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Stops the load, checks the invariants on every member, and returns a summary.
    pub(crate) async fn check(self, cluster: &Cluster) -> String {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
        let running: Vec<_> = cluster.nodes.iter().filter(|node| node.is_running()).collect();
        let last = running[0].put("key-end", "end").await;
        assert_eq!(cluster.wait_for_convergence().await, last, "a write followed the end marker");
        let first = history(&running[0].channel, last).await;
        for node in &running[1..] {
            assert!(
                history(&node.channel, last).await == first,
                "members have different histories\n{}",
                cluster.logs()
            );
        }
        let values: BTreeSet<_> = first.iter().map(|(_, _, value)| value).collect();
        assert_eq!(values.len(), first.len(), "a write was applied twice");
        let by_revision: BTreeMap<_, _> = first.iter().map(|(revision, key, value)| (revision, (key, value))).collect();
        let acknowledged = self.shared.acknowledged.lock().unwrap().clone();
        for (revision, (key, value)) in &acknowledged {
            assert_eq!(
                by_revision.get(revision),
                Some(&(key, value)),
                "acknowledged at {revision}\n{}",
                cluster.logs()
            );
        }
        for node in &running {
            let range = pb::RangeRequest { key: PREFIX.into(), range_end: "key.".into(), ..Default::default() };
            let response = node.kv().range(range).await.unwrap().into_inner();
            let newest: BTreeMap<_, _> = first.iter().map(|(revision, key, _)| (key.as_bytes(), *revision)).collect();
            let read: BTreeMap<_, _> = response.kvs.iter().map(|kv| (&kv.key[..], kv.mod_revision)).collect();
            assert_eq!(read, newest);
        }
        let watched = tokio::time::timeout(TIMEOUT, self.watcher).await.unwrap().unwrap();
        let from = watched[0].0;
        let expected: Vec<_> = first.into_iter().filter(|(revision, _, _)| from <= *revision).collect();
        assert!(watched == expected, "the watcher saw {} writes of {}", watched.len(), expected.len());
        let reads = self.shared.reads.load(Ordering::Relaxed);
        assert!(reads > 20, "only {reads} linearizable reads");
        format!("{} acknowledged writes, {} watched, {reads} linearizable reads", acknowledged.len(), watched.len())
    }
}

impl Shared {
    fn member(&self, index: usize) -> Channel {
        let members = self.members.lock().unwrap();
        members[index % members.len()].clone()
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }
}

/// Each value is sent only once, because the outcome of a failed put is unknown.
async fn write(shared: Arc<Shared>, writer: usize) {
    for number in 0.. {
        if shared.is_stopped() {
            return;
        }
        let (key, value) = (format!("{PREFIX}{writer}-{}", number % 5), format!("{writer}/{number}"));
        let put = pb::PutRequest { key: key.clone().into(), value: value.clone().into(), ..Default::default() };
        let mut client = KvClient::new(shared.member(writer + number));
        let Ok(Ok(response)) = tokio::time::timeout(REQUEST_TIMEOUT, client.put(put)).await else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        let revision = response.into_inner().header.unwrap().revision;
        let previous = shared.acknowledged.lock().unwrap().insert(revision, (key.clone(), value));
        assert_eq!(previous, None, "two writes were acknowledged at revision {revision}");
        shared.newest.lock().unwrap().insert(key, revision);
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
}

/// Checks that a read on any member sees every write that was acknowledged before the read started.
async fn read(shared: Arc<Shared>, reader: usize) {
    for round in reader.. {
        if shared.is_stopped() {
            return;
        }
        let key = format!("{PREFIX}{}-{}", round % WRITERS, round % 5);
        let newest = shared.newest.lock().unwrap().get(&key).copied().unwrap_or(0);
        let last = shared.acknowledged.lock().unwrap().keys().last().copied().unwrap_or(0);
        let mut client = KvClient::new(shared.member(round));
        let range = pb::RangeRequest { key: key.clone().into(), ..Default::default() };
        if let Ok(Ok(response)) = tokio::time::timeout(REQUEST_TIMEOUT, client.range(range)).await {
            let response = response.into_inner();
            let revision = response.header.unwrap().revision;
            assert!(last <= revision, "a read at {revision} after a write at {last} was acknowledged");
            let mod_revision = response.kvs.first().map_or(0, |kv| kv.mod_revision);
            assert!(
                newest <= mod_revision,
                "{key} has revision {mod_revision}, but a write at {newest} was acknowledged"
            );
            shared.reads.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn open_watch(channel: &Channel, start_revision: i64) -> Option<tonic::Streaming<pb::WatchResponse>> {
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    let create =
        pb::WatchCreateRequest { key: PREFIX.into(), range_end: "key.".into(), start_revision, ..Default::default() };
    sender.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await.unwrap();
    // Keep the request stream open: closing it would end the watch.
    let requests = tokio_stream::StreamExt::chain(ReceiverStream::new(requests), tokio_stream::pending());
    let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    Some(tokio::time::timeout(REQUEST_TIMEOUT, client.watch(requests)).await.ok()?.ok()?.into_inner())
}

/// Appends a response's events, checking that their revisions increase.
fn append_events(response: pb::WatchResponse, events: &mut Vec<WriteRecord>) {
    assert!(!response.canceled, "{}", response.cancel_reason);
    for event in response.events {
        let kv = event.kv.unwrap();
        let last = events.last().map_or(0, |(revision, _, _)| *revision);
        assert!(last < kv.mod_revision, "event at revision {} follows revision {last}", kv.mod_revision);
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        events.push((kv.mod_revision, text(&kv.key), text(&kv.value)));
    }
}

/// Watches until the end marker arrives. Resumes on the next member when one fails.
async fn watch(shared: Arc<Shared>, first: usize) -> Vec<WriteRecord> {
    let mut events: Vec<WriteRecord> = Vec::new();
    for attempt in first.. {
        let from = events.last().map_or(1, |(revision, _, _)| revision + 1);
        let Some(mut responses) = open_watch(&shared.member(attempt), from).await else {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        // A paused member sends nothing, so treat a timeout like a broken stream.
        while let Ok(Ok(Some(response))) = tokio::time::timeout(REQUEST_TIMEOUT, responses.message()).await {
            append_events(response, &mut events);
            if events.last().is_some_and(|(_, _, value)| value == "end") {
                return events;
            }
        }
    }
    unreachable!("the loop is endless");
}

/// The load's writes in a member's history, up to revision `upto`.
async fn history(channel: &Channel, upto: i64) -> Vec<WriteRecord> {
    let mut events = Vec::new();
    let mut responses = open_watch(channel, 1).await.unwrap();
    while events.last().is_none_or(|(revision, _, _)| *revision < upto) {
        let response = tokio::time::timeout(TIMEOUT, responses.message()).await.unwrap().unwrap().unwrap();
        append_events(response, &mut events);
    }
    events
}
