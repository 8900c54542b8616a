//! A member keeps serving while it installs a snapshot from the leader: its clients notice only a pause.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use detcd_io::peer::limits::IN_FLIGHT_MESSAGES_MAX;
use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use pb::watch_request::RequestUnion;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Streaming};

use super::{Cluster, Node, TIMEOUT};
use crate::member::free_port;

/// More entries than the leaders of these tests keep for a follower that is down.
const MISSED: i64 = 700;
/// Two stream types, in both directions, with two peers.
const STREAMS: usize = 8;

fn create_request() -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: "k".into(), prev_kv: true, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

async fn watch(node: &Node) -> Streaming<pb::WatchResponse> {
    let requests = tokio_stream::iter([create_request()]);
    let mut client = pb::watch_client::WatchClient::new(node.channel.clone());
    let mut stream = client.watch(requests.chain(tokio_stream::pending())).await.unwrap().into_inner();
    assert!(next_response(&mut stream).await.created);
    stream
}

async fn next_response(stream: &mut Streaming<pb::WatchResponse>) -> pb::WatchResponse {
    let response = tokio::time::timeout(TIMEOUT, stream.message()).await.expect("watch response timed out");
    response.expect("watch stream failed").expect("watch stream ended")
}

/// Runs serializable reads until `stop` is set. Every read must succeed, and the revision must never decrease.
async fn spawn_reader(node: &Node, stop: Arc<AtomicBool>) -> JoinHandle<()> {
    // A connection without a timeout, because the member will be paused.
    let address = format!("http://127.0.0.1:{}", node.test_dir.client_port);
    let (mut client, mut last_revision) = (pb::kv_client::KvClient::connect(address).await.unwrap(), 0);
    tokio::spawn(async move {
        while !stop.load(Ordering::Relaxed) {
            let range = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
            let revision = client.range(range).await.expect("read failed").into_inner().header.unwrap().revision;
            assert!(std::mem::replace(&mut last_revision, revision) <= revision);
        }
    })
}

/// Pauses a member once its peer streams are open. Before that, messages posted to it are lost, and the leader would
/// send it a snapshot of that early state.
async fn pause(node: &Node) {
    let started = Instant::now();
    while node.test_dir.log().matches("established TCP streaming connection").count() < STREAMS {
        assert!(started.elapsed() < TIMEOUT, "{}", node.test_dir.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    node.pause();
}

/// Calls `write` more often than a leader sends appends to a follower that acknowledges none. The writes must go to the
/// leader, because it sends forwarded ones in batches. Returns the highest result.
pub(super) async fn overflow_window_of_appends<F: Future<Output = i64>>(write: impl Fn() -> F) -> i64 {
    let writes = (0..IN_FLIGHT_MESSAGES_MAX + 200).map(|_| write());
    let mut highest = 0;
    let mut results = futures_util::StreamExt::buffer_unordered(tokio_stream::iter(writes), 16);
    while let Some(result) = results.next().await {
        highest = highest.max(result);
    }
    highest
}

/// Pauses a member and writes until the others have compacted the entries it needs. Returns the last revision.
pub(super) async fn make_lag(cluster: &Cluster, lagging: usize) -> i64 {
    let leader = &cluster.nodes[cluster.leader().await];
    pause(&cluster.nodes[lagging]).await;
    overflow_window_of_appends(|| leader.put("k", "missed")).await
}

/// A cluster in which one follower serves a watcher and a reader.
struct Fixture {
    cluster: Cluster,
    lagging: usize,
    stream: Streaming<pb::WatchResponse>,
    stop: Arc<AtomicBool>,
    reader: JoinHandle<()>,
}

impl Fixture {
    /// Also returns the revision after which the watcher starts.
    async fn start() -> (Self, i64) {
        let cluster = Cluster::start_with_flags(3, &["--snapshot-count=20", "--snapshot-catchup-entries=5"]).await;
        let lagging = cluster.follower().await;
        let revision = cluster.nodes[lagging].put("k", "first").await;
        let (stream, stop) = (watch(&cluster.nodes[lagging]).await, Arc::new(AtomicBool::new(false)));
        let reader = spawn_reader(&cluster.nodes[lagging], Arc::clone(&stop)).await;
        (Self { cluster, lagging, stream, stop, reader }, revision)
    }

    /// Checks that the follower installed a snapshot, that no read failed, and that it has all data after a kill and
    /// restart.
    async fn finish(self) {
        let Self { mut cluster, lagging, stop, reader, .. } = self;
        let written = cluster.nodes[lagging].put("k", "last").await;
        stop.store(true, Ordering::Relaxed);
        reader.await.unwrap();
        cluster.nodes[lagging].test_dir.wait_for_log("applied snapshot").await;
        cluster.nodes[lagging].test_dir.wait_for_log(r#""format":"Rows""#).await;
        let process = cluster.nodes[lagging].process.as_ref().unwrap();
        assert_eq!(process.niceness("detcd-install"), process.niceness("detcd-store"), "quorum may need this member");
        cluster.nodes[lagging].kill();
        cluster.nodes[lagging].start().await;
        assert!(written <= cluster.wait_for_convergence().await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watcher_gets_missed_events_from_installed_snapshot() {
    let (mut fixture, mut revision) = Fixture::start().await;
    let last = make_lag(&fixture.cluster, fixture.lagging).await;
    fixture.cluster.nodes[fixture.lagging].signal(Signal::SIGCONT);
    while revision < last {
        for event in next_response(&mut fixture.stream).await.events {
            assert_eq!((event.prev_kv.unwrap().mod_revision, event.kv.unwrap().mod_revision), (revision, revision + 1));
            revision += 1;
        }
    }
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_to_the_store_follows_an_installed_snapshot_and_a_repair() {
    let mut cluster = Cluster::start_with_flags(3, &["--snapshot-count=20", "--snapshot-catchup-entries=5"]).await;
    let lagging = cluster.follower().await;
    let member = cluster.nodes[lagging].test_dir.data_dir().join("member");
    let inodes = || ["snap/db", "lmdb/data.mdb"].map(|name| member.join(name).metadata().unwrap().ino());
    cluster.nodes[lagging].kill();
    cluster.nodes[lagging].test_dir.prelude = Some("export DETCD_LINK_SNAP_DB=true".to_owned());
    cluster.nodes[lagging].start().await;
    let [first, _] = inodes();
    // An open file keeps its inode number from being reused.
    let _first_store = std::fs::File::open(member.join("snap/db")).unwrap();

    cluster.nodes[lagging].kill();
    for number in 0..MISSED {
        cluster.nodes[(lagging + 1) % 3].put("k", &number.to_string()).await;
    }
    cluster.nodes[lagging].start().await;
    let is_relinked = || matches!(inodes(), [link, store] if link == store && link != first);
    cluster.nodes[lagging].test_dir.wait_until("the link to the received store", is_relinked);

    cluster.nodes[lagging].kill();
    std::fs::write(member.join("corrupt"), "").unwrap();
    cluster.nodes[lagging].start().await;
    cluster.wait_for_convergence().await;
    assert!(member.join("corrupt.mdb").exists() && is_relinked());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watcher_is_cancelled_if_installed_snapshot_is_compacted() {
    let (mut fixture, _) = Fixture::start().await;
    let (node, other) = (&fixture.cluster.nodes[fixture.lagging], &fixture.cluster.nodes[(fixture.lagging + 1) % 3]);
    let last = make_lag(&fixture.cluster, fixture.lagging).await;
    other.kv().compact(pb::CompactionRequest { revision: last, physical: true }).await.unwrap();
    node.signal(Signal::SIGCONT);
    let cancellation = loop {
        let response = next_response(&mut fixture.stream).await;
        if response.events.is_empty() {
            break response;
        }
    };
    assert_eq!((cancellation.canceled, cancellation.compact_revision), (true, last));
    node.maintenance().defragment(pb::DefragmentRequest {}).await.unwrap();
    fixture.finish().await;
}

/// Proxies connections to `port`, but cuts the first row snapshot transfer after 1 MiB.
async fn truncating_proxy(listener: TcpListener, port: u16) {
    let has_cut = Arc::new(AtomicBool::new(false));
    while let Ok((mut from, _)) = listener.accept().await {
        let has_cut = Arc::clone(&has_cut);
        tokio::spawn(async move {
            let (mut to, mut head) = (TcpStream::connect(("127.0.0.1", port)).await?, [0; 24]);
            from.read_exact(&mut head).await?;
            to.write_all(&head).await?;
            if head == *b"POST /raft/snapshot-rows" && !has_cut.swap(true, Ordering::Relaxed) {
                tokio::io::copy(&mut from.take(1 << 20), &mut to).await.map(drop)
            } else {
                copy_bidirectional(&mut from, &mut to).await.map(drop)
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_snapshot_leaves_no_files_and_is_resent() {
    let mut cluster = Cluster::start_with_flags(3, &["--snapshot-catchup-entries=5"]).await;
    let lagging = cluster.follower().await;
    cluster.miss_entries(lagging, &detcd_tests::incompressible(100_000)).await;
    let (node, port) = (&mut cluster.nodes[lagging], free_port());
    tokio::spawn(truncating_proxy(TcpListener::bind(("127.0.0.1", node.test_dir.peer_port)).await.unwrap(), port));
    node.test_dir.add_args(&[&format!("--listen-peer-urls=http://127.0.0.1:{port}")]);
    node.start().await;
    node.test_dir.wait_for_log("the stream is truncated").await;
    cluster.wait_for_convergence().await;
    let files = std::fs::read_dir(cluster.nodes[lagging].test_dir.data_dir().join("member")).unwrap();
    let names: Vec<String> = files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
    assert!(!names.iter().any(|name| name.starts_with("lmdb.")), "{names:?}");
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_whose_token_is_lost_in_snapshot_install_gets_unavailable() {
    let cluster = Cluster::start_with_flags(3, &["--snapshot-catchup-entries=5", "--bcrypt-cost=4"]).await;
    let lagging = cluster.follower().await;
    let (node, leader) = (&cluster.nodes[lagging], &cluster.nodes[cluster.leader().await]);
    let mut auth = pb::auth_client::AuthClient::new(leader.channel.clone());
    let root = || "root".to_owned();
    auth.user_add(pb::AuthUserAddRequest { name: root(), password: root(), ..Default::default() }).await.unwrap();
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: root(), role: root() }).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    let login = auth.authenticate(pb::AuthenticateRequest { name: root(), password: root() });
    let token = login.await.unwrap().into_inner().token;
    let (sender, requests) = mpsc::channel(1);
    let mut watches = pb::watch_client::WatchClient::new(node.channel.clone());
    let mut stream = watches.watch(with_token(&token, ReceiverStream::new(requests))).await.unwrap().into_inner();
    sender.send(create_request()).await.unwrap();
    assert!(!next_response(&mut stream).await.canceled);

    pause(node).await;
    overflow_window_of_appends(|| async {
        let put = with_token(&token, pb::PutRequest { key: "other".into(), ..Default::default() });
        leader.kv().put(put).await.unwrap().into_inner().header.unwrap().revision
    })
    .await;
    auth.role_add(with_token(&token, pb::AuthRoleAddRequest { name: "new".to_owned() })).await.unwrap();
    node.signal(Signal::SIGCONT);
    node.test_dir.wait_for_log("applied snapshot").await;
    sender.send(create_request()).await.unwrap();
    assert_eq!(stream.message().await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_of_another_cluster_with_the_same_ids_cannot_move_the_revision_back() {
    let mut cluster = Cluster::start_with_flags(3, &["--snapshot-count=20", "--snapshot-catchup-entries=5"]).await;
    cluster.nodes[2].put("k", "acknowledged").await;
    let old_term = cluster.nodes[2].status().await.unwrap().raft_term;
    let (others, [survivor]) = cluster.nodes.split_at_mut(2) else { unreachable!() };
    for node in &mut *others {
        node.kill();
        std::fs::remove_dir_all(node.test_dir.data_dir()).unwrap();
    }
    // A graceful shutdown commits the store.
    survivor.signal(Signal::SIGTERM);
    survivor.wait_for_exit();
    // The new cluster needs a higher term and index, but no revisions.
    loop {
        others[1].spawn();
        others[0].start().await;
        if old_term < others[0].status().await.unwrap().raft_term {
            break;
        }
        others.iter_mut().for_each(Node::kill);
    }
    for _ in 0..60 {
        others[0].kv().delete_range(pb::DeleteRangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    }
    survivor.spawn();
    survivor.test_dir.wait_for_log("would move the revision back from 2 to 1").await;
    survivor.kill();
    others.iter_mut().for_each(Node::kill);
    survivor.test_dir.add_args(&["--force-new-cluster"]);
    survivor.start().await;
    assert_eq!(survivor.put("k", "later").await, 3);
}
