//! A member keeps serving while it installs a snapshot from the leader: its clients notice only a pause.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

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

use super::{Cluster, Node, PATIENCE};
use crate::member::free_port;

/// More entries than a leader sends to an unresponsive follower.
const MISSED: i64 = 700;
/// Two stream types, in both directions, with two peers.
const STREAMS: usize = 8;

fn create() -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: "k".into(), prev_kv: true, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

async fn watch(node: &Node) -> Streaming<pb::WatchResponse> {
    let asked = tokio_stream::iter([create()]);
    let mut client = pb::watch_client::WatchClient::new(node.channel.clone());
    let mut stream = client.watch(asked.chain(tokio_stream::pending())).await.unwrap().into_inner();
    assert!(next(&mut stream).await.created);
    stream
}

async fn next(stream: &mut Streaming<pb::WatchResponse>) -> pb::WatchResponse {
    let answer = tokio::time::timeout(PATIENCE, stream.message()).await.expect("an answer in time");
    answer.expect("the stream goes on").expect("and does not end")
}

/// Runs serializable reads until `is_over` is set. Every read must succeed, and the revision must never decrease.
async fn read_on(node: &Node, is_over: Arc<AtomicBool>) -> JoinHandle<()> {
    // A connection without a timeout, because the member will be paused.
    let address = format!("http://127.0.0.1:{}", node.home.client_port);
    let (mut client, mut seen) = (pb::kv_client::KvClient::connect(address).await.unwrap(), 0);
    tokio::spawn(async move {
        while !is_over.load(Ordering::Relaxed) {
            let range = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
            let revision = client.range(range).await.expect("a read").into_inner().header.unwrap().revision;
            assert!(std::mem::replace(&mut seen, revision) <= revision);
        }
    })
}

/// Pauses a member once its peer streams are open. Before that, messages posted to it are lost, and the leader would
/// send it a snapshot of that early state.
async fn pause(node: &Node) {
    let began = Instant::now();
    while node.home.log().matches("established TCP streaming connection").count() < STREAMS {
        assert!(began.elapsed() < PATIENCE, "{}", node.home.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    node.pause();
}

/// Pauses a member and writes until the others have compacted the entries it needs. Returns the last revision.
pub(super) async fn leave_behind(cluster: &Cluster, away: usize) -> i64 {
    pause(&cluster.nodes[away]).await;
    let mut revision = 0;
    for number in 0..MISSED {
        revision = cluster.nodes[(away + 1) % 3].put("k", &number.to_string()).await;
    }
    revision
}

/// A cluster in which one follower serves a watcher and a reader.
struct Served {
    cluster: Cluster,
    away: usize,
    stream: Streaming<pb::WatchResponse>,
    is_over: Arc<AtomicBool>,
    reading: JoinHandle<()>,
}

impl Served {
    /// Also returns the revision after which the watcher starts.
    async fn start() -> (Self, i64) {
        let cluster = Cluster::of_with(3, &["--snapshot-count=20", "--snapshot-catchup-entries=5"]).await;
        let away = cluster.follower().await;
        let revision = cluster.nodes[away].put("k", "first").await;
        let (stream, is_over) = (watch(&cluster.nodes[away]).await, Arc::new(AtomicBool::new(false)));
        let reading = read_on(&cluster.nodes[away], Arc::clone(&is_over)).await;
        (Self { cluster, away, stream, is_over, reading }, revision)
    }

    /// Checks that the follower installed a snapshot, that no read failed, and that it has all data after a kill and
    /// restart.
    async fn finish(self) {
        let Self { mut cluster, away, is_over, reading, .. } = self;
        let written = cluster.nodes[away].put("k", "last").await;
        is_over.store(true, Ordering::Relaxed);
        reading.await.unwrap();
        cluster.nodes[away].home.logs("applied snapshot").await;
        cluster.nodes[away].home.logs(r#""format":"Rows""#).await;
        assert!(0 < cluster.nodes[away].process.as_ref().unwrap().niceness("detcd-install"), "others go first");
        cluster.nodes[away].kill();
        cluster.nodes[away].start().await;
        assert!(written <= cluster.agree().await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_gets_what_its_member_missed_out_of_a_leaders_store() {
    let (mut served, mut told) = Served::start().await;
    let last = leave_behind(&served.cluster, served.away).await;
    served.cluster.nodes[served.away].signal(Signal::SIGCONT);
    while told < last {
        for event in next(&mut served.stream).await.events {
            assert_eq!((event.prev_kv.unwrap().mod_revision, event.kv.unwrap().mod_revision), (told, told + 1));
            told += 1;
        }
    }
    served.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_is_told_that_a_leaders_store_is_compacted() {
    let (mut served, _) = Served::start().await;
    let (node, other) = (&served.cluster.nodes[served.away], &served.cluster.nodes[(served.away + 1) % 3]);
    let last = leave_behind(&served.cluster, served.away).await;
    other.kv().compact(pb::CompactionRequest { revision: last, physical: true }).await.unwrap();
    node.signal(Signal::SIGCONT);
    let ended = loop {
        let answer = next(&mut served.stream).await;
        if answer.events.is_empty() {
            break answer;
        }
    };
    assert_eq!((ended.canceled, ended.compact_revision), (true, last));
    node.maintenance().defragment(pb::DefragmentRequest {}).await.unwrap();
    served.finish().await;
}

/// Proxies connections to `port`, but cuts the first row snapshot transfer after 1 MiB.
async fn cut_first_rows(listener: TcpListener, port: u16) {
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
async fn rows_that_are_cut_off_leave_nothing_and_are_sent_again() {
    let mut cluster = Cluster::of_with(3, &["--snapshot-catchup-entries=5"]).await;
    let away = cluster.follower().await;
    cluster.miss_entries(away, &"v".repeat(100_000)).await;
    let (node, port) = (&mut cluster.nodes[away], free_port());
    tokio::spawn(cut_first_rows(TcpListener::bind(("127.0.0.1", node.home.peer_port)).await.unwrap(), port));
    node.home.add(&[&format!("--listen-peer-urls=http://127.0.0.1:{port}")]);
    node.start().await;
    node.home.logs("it was cut off").await;
    cluster.agree().await;
    let files = std::fs::read_dir(cluster.nodes[away].home.data_dir().join("member")).unwrap();
    let names: Vec<String> = files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
    assert!(!names.iter().any(|name| name.starts_with("lmdb.")), "{names:?}");
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_whose_token_went_with_a_leaders_store_is_told_to_come_again() {
    let cluster = Cluster::of_with(3, &["--snapshot-catchup-entries=5", "--bcrypt-cost=4"]).await;
    let away = cluster.follower().await;
    let (node, other) = (&cluster.nodes[away], &cluster.nodes[(away + 1) % 3]);
    let mut auth = pb::auth_client::AuthClient::new(other.channel.clone());
    let root = || "root".to_owned();
    auth.user_add(pb::AuthUserAddRequest { name: root(), password: root(), ..Default::default() }).await.unwrap();
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: root(), role: root() }).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    let login = auth.authenticate(pb::AuthenticateRequest { name: root(), password: root() });
    let token = login.await.unwrap().into_inner().token;
    let (ask, asked) = mpsc::channel(1);
    let mut watches = pb::watch_client::WatchClient::new(node.channel.clone());
    let mut stream = watches.watch(with_token(&token, ReceiverStream::new(asked))).await.unwrap().into_inner();
    ask.send(create()).await.unwrap();
    assert!(!next(&mut stream).await.canceled);

    pause(node).await;
    for _ in 0..MISSED {
        other.kv().put(with_token(&token, pb::PutRequest { key: "other".into(), ..Default::default() })).await.unwrap();
    }
    auth.role_add(with_token(&token, pb::AuthRoleAddRequest { name: "new".to_owned() })).await.unwrap();
    node.signal(Signal::SIGCONT);
    node.home.logs("applied snapshot").await;
    ask.send(create()).await.unwrap();
    assert_eq!(stream.message().await.unwrap_err().code(), Code::Unavailable);
}
