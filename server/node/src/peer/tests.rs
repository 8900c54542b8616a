//! Transport tests over real sockets: streams, reconnects, unknown peers, snapshots and misbehaving clients.

mod sender_members;
mod snapshots;
mod thin_links;

use std::time::Duration;

use bytes::Bytes;
use bytes::{Buf as _, BufMut as _, BytesMut};
use detcd_core::ids::{Index, Term};
use detcd_core::raft::{Configuration, Entry, EntryKind, LogPosition, Snapshot};
use detcd_io::disk::RealDisk;
use detcd_io::peer::snapshot_receiver::receiver;
use detcd_io::peer::{InboxReceiver, SnapshotBody, SnapshotRefused, codec, inbox};
use prost::Message as _;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::*;
use crate::transport::connection_limit::Listener;
use crate::transport::dialer::Dialer;

const CLUSTER: u64 = 0x1000;
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A member that consists of the transport only.
struct TestPeer {
    id: MemberId,
    address: String,
    network: Network,
    directory: Directory,
    inbox_receiver: InboxReceiver,
    server: JoinHandle<()>,
    snap: TempDir,
}

async fn spawn_server(address: &str, network: &Network) -> (String, JoinHandle<()>) {
    let listener = TcpListener::bind(address).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let router = router(network.clone());
    (address, tokio::spawn(serve::serve(Listener::for_test(listener), router, std::future::pending)))
}

impl TestPeer {
    async fn new(id: u64) -> Self {
        let (inbox, inbox_receiver) = inbox();
        let directory = Directory::new(CLUSTER, MemberId(id));
        let snap = TempDir::new().unwrap();
        let (receiver, receiver_handle) = receiver(RealDisk::default(), snap.path());
        tokio::spawn(receiver.run());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let membership: Membership = Arc::new(Arc::default);
        let network = Network::new(
            directory.clone(),
            inbox,
            receiver_handle,
            membership,
            &[format!("http://{address}")],
            Dialer::default(),
            Arc::default(),
        );
        let server =
            tokio::spawn(serve::serve(Listener::for_test(listener), router(network.clone()), std::future::pending));
        Self { id: MemberId(id), address, network, directory, inbox_receiver, server, snap }
    }

    fn set_peers(&self, others: &[&Self]) {
        self.directory.set(others.iter().map(|other| other.id).chain([self.id]), []);
        let peers: Vec<Peer> =
            others.iter().map(|other| Peer { id: other.id, urls: vec![format!("http://{}", other.address)] }).collect();
        self.network.set_peers(&peers);
    }

    /// Waits until `other` has opened both streams from this member.
    async fn wait_for_streams_to(&self, other: &Self) {
        let both_open = async {
            let remote = self.network.peer(other.id).unwrap();
            while !Kind::ALL.iter().all(|kind| remote.writer(*kind).is_open()) {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(TEST_TIMEOUT, both_open).await.expect("both streams are opened");
    }

    async fn next_incoming(&mut self) -> Incoming {
        timeout(TEST_TIMEOUT, self.inbox_receiver.recv())
            .await
            .expect("an event arrives in time")
            .expect("the inbox is open")
    }

    async fn next_message(&mut self) -> (MemberId, Message) {
        loop {
            if let Incoming::Message { from, message } = self.next_incoming().await {
                return (from, message);
            }
        }
    }
}

use detcd_io::peer::stream::Kind;

fn append(index: u64, bytes: usize) -> Message {
    let entry = Entry {
        term: Term(2),
        index: Index(index + 1),
        kind: EntryKind::Normal,
        payload: Bytes::from(vec![b'x'; bytes]),
    };
    let previous = LogPosition::new(Index(index), Term(u64::from(index > 0) * 2));
    Message::Append { term: Term(2), previous, entries: vec![entry], commit: Index(index) }
}

fn vote_granted(term: u64) -> Message {
    Message::VoteGranted { term: Term(term) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_exchange_messages_in_order_on_both_streams() {
    let (mut a, mut b, mut c) = (TestPeer::new(1).await, TestPeer::new(2).await, TestPeer::new(3).await);
    a.set_peers(&[&b, &c]);
    b.set_peers(&[&a, &c]);
    c.set_peers(&[&a, &b]);
    a.wait_for_streams_to(&b).await;
    a.wait_for_streams_to(&c).await;
    b.wait_for_streams_to(&a).await;
    for index in 0..3000 {
        a.network.send(b.id, append(index, 100));
        if index % 100 == 0 {
            a.network.send(b.id, vote_granted(index + 1));
            a.network.send(c.id, vote_granted(index + 1));
        }
    }
    b.network.send(a.id, vote_granted(77));
    assert_eq!(a.next_message().await, (b.id, vote_granted(77)));
    let (mut appends, mut others) = (0, 0);
    while (appends, others) != (3000, 30) {
        let (from, message) = b.next_message().await;
        assert_eq!(from, a.id);
        if let Message::VoteGranted { term } = message {
            assert_eq!(term, Term(others * 100 + 1));
            others += 1;
        } else {
            assert_eq!(message, append(appends, 100));
            appends += 1;
        }
    }
    for count in 0..30 {
        assert_eq!(c.next_message().await, (a.id, vote_granted(count * 100 + 1)));
    }
    assert!(a.network.active_since(b.id).is_some());
    assert!(a.network.active_since(MemberId(9)).is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_streams_stay_open() {
    let (a, mut b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    b.set_peers(&[&a]);
    a.wait_for_streams_to(&b).await;
    // `a` attaches a stream before `b` has read the response.
    a.network.send(b.id, vote_granted(1));
    b.next_message().await;
    let since = b.network.active_since(a.id).unwrap();
    sleep(timeouts::read() + Duration::from_secs(1)).await;
    let remote = a.network.peer(b.id).unwrap();
    for kind in Kind::ALL {
        assert!(remote.writer(kind).is_open());
        assert_eq!(remote.writer(kind).connections(), 1, "the stream was not reconnected");
    }
    assert_eq!(b.network.active_since(a.id), Some(since));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_append_arrives_intact() {
    let (a, mut b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    b.set_peers(&[&a]);
    a.wait_for_streams_to(&b).await;
    a.network.send(b.id, append(0, 30 << 20));
    assert_eq!(b.next_message().await, (a.id, append(0, 30 << 20)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_reconnect_and_lost_messages_are_reported() {
    let (mut a, mut b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    b.set_peers(&[&a]);
    a.wait_for_streams_to(&b).await;
    b.wait_for_streams_to(&a).await;
    // The streams that `a` sends on end with its own listener. Stopping `b`'s listener makes POSTs fail too.
    a.server.abort();
    b.server.abort();
    let stream_closed = async {
        while a.network.peer(b.id).unwrap().writer(Kind::Messages).is_open() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TEST_TIMEOUT, stream_closed).await.expect("the closed stream is detected");
    a.network.send(b.id, vote_granted(1));
    loop {
        if let Incoming::Unreachable { member } = a.next_incoming().await {
            assert_eq!(member, b.id);
            break;
        }
    }
    (a.address, a.server) = spawn_server(&a.address, &a.network).await;
    (b.address, b.server) = spawn_server(&b.address, &b.network).await;
    a.wait_for_streams_to(&b).await;
    b.wait_for_streams_to(&a).await;
    a.network.send(b.id, vote_granted(2));
    assert_eq!(b.next_message().await, (a.id, vote_granted(2)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_peer_exchanges_messages_by_post() {
    let (mut a, mut b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    // b does not know a: no stream in either direction.
    a.network.send(b.id, append(0, 10));
    assert_eq!(b.next_message().await, (a.id, append(0, 10)));
    b.network.send(a.id, vote_granted(5));
    assert_eq!(a.next_message().await, (b.id, vote_granted(5)));
    assert!(b.network.peer(a.id).is_none());
    // Once it joins the membership, it is no longer an unknown peer.
    b.set_peers(&[&a]);
    assert!(b.network.remotes.read().unwrap().unknown_peers.is_empty());
    a.wait_for_streams_to(&b).await;
    // A forwarded ReadIndex request keeps its origin, and is attributed to the forwarding member.
    let read = Message::ReadIndex { origin: MemberId(3), token: Bytes::from_static(b"8 bytes.") };
    a.network.send(b.id, read.clone());
    assert_eq!(b.next_message().await, (a.id, read));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_peer_gets_only_messages_queued_before_removal() {
    let (a, mut b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    b.set_peers(&[&a]);
    a.wait_for_streams_to(&b).await;
    (1..=100).for_each(|term| a.network.send(b.id, vote_granted(term)));
    a.network.set_peers(&[]);
    a.network.send(b.id, vote_granted(101));
    for term in 1..=100 {
        assert_eq!(b.next_message().await, (a.id, vote_granted(term)));
    }
    // The peer learns that it was removed, and from which member.
    a.directory.set([a.id], [b.id]);
    loop {
        match b.next_incoming().await {
            Incoming::Removed { by } => break assert_eq!(by, a.id),
            Incoming::Message { message, .. } => panic!("{message}"),
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_peer_does_not_delay_other_peers() {
    let (a, mut b, mut c) = (TestPeer::new(1).await, TestPeer::new(2).await, TestPeer::new(3).await);
    a.set_peers(&[&b, &c]);
    b.set_peers(&[&a]);
    c.set_peers(&[&a]);
    a.wait_for_streams_to(&b).await;
    a.wait_for_streams_to(&c).await;
    // `b` never reads its inbox, so its queue fills first, then the sockets, then `a`'s queue.
    let mut a = a;
    let reported = async {
        loop {
            for index in 0..200 {
                a.network.send(b.id, append(index, 1 << 20));
            }
            if let Ok(Some(Incoming::Unreachable { member })) =
                timeout(Duration::from_millis(50), a.inbox_receiver.recv()).await
            {
                return member;
            }
        }
    };
    assert_eq!(timeout(TEST_TIMEOUT, reported).await.unwrap(), b.id);
    a.network.send(c.id, vote_granted(1));
    let received = timeout(Duration::from_secs(2), c.next_message()).await.expect("no delay");
    assert_eq!(received, (a.id, vote_granted(1)));
    // The messages that did arrive are intact.
    assert!(matches!(b.next_message().await, (_, Message::Append { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_queue_reports_unreachable_immediately() {
    let mut a = TestPeer::new(1).await;
    // The listener accepts connections but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let urls = vec![format!("http://{}", silent.local_addr().unwrap())];
    a.network.set_peers(&[Peer { id: MemberId(2), urls }]);
    for _ in 0..limits::PIPELINE_MESSAGES_MAX + limits::PIPELINE_WORKERS + 1 {
        a.network.send(MemberId(2), vote_granted(1));
    }
    let reported =
        timeout(timeouts::read() / 2, a.next_incoming()).await.expect("reported before any request times out");
    assert!(matches!(reported, Incoming::Unreachable { member: MemberId(2) }));
}

fn snapshot(index: u64) -> Message {
    let configuration = Configuration::of_voters([MemberId(1), MemberId(2)]);
    Message::Snapshot {
        term: Term(3),
        snapshot: Snapshot { mark: LogPosition::new(Index(index), Term(2)), configuration },
    }
}

/// Sends raw bytes, and returns everything received until the connection closes.
async fn raw_exchange(peer: &TestPeer, request: &[u8]) -> String {
    let mut socket = TcpStream::connect(&peer.address).await.unwrap();
    let mut response = Vec::new();
    let exchange = async {
        // The server may reject the request before reading all of it.
        let _ = socket.write_all(request).await;
        let _ = socket.read_to_end(&mut response).await;
    };
    timeout(TEST_TIMEOUT, exchange).await.expect("the connection ends");
    String::from_utf8_lossy(&response).into_owned()
}

const PEER_HEADERS: &str = "Host: h\r\nX-Server-From: 2\r\nX-Server-Version: 3.7.5\r\nX-Min-Cluster-Version: 3.0.0\r\n\
                            X-Etcd-Cluster-ID: 1000\r\nX-Raft-To: 1\r\nConnection: close\r\n";

fn request(line: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let length = if body.is_empty() { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };
    [format!("{line} HTTP/1.1\r\n{headers}{length}\r\n").as_bytes(), body].concat()
}

/// Extracts the status code and body from a raw response.
fn parse_response(response: &str) -> (u16, String) {
    let status = response.split(' ').nth(1).and_then(|text| text.parse().ok()).unwrap_or(0);
    let text = response.split("\r\n\r\n").nth(1).unwrap_or_default();
    // For a chunked body, only the first chunk.
    let text = if response.to_lowercase().contains("transfer-encoding: chunked") {
        text.split("\r\n").nth(1).unwrap_or_default()
    } else {
        text
    };
    (status, text.trim_end().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejections_match_etcd_order_and_messages() {
    let (a, b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    a.directory.set([a.id, b.id], [MemberId(4)]);
    let with = |from: &str, to: &str| PEER_HEADERS.replace(from, to);
    let other_cluster = with("1000", "1001");
    let both_wrong = with("1000", "1001").replace("3.7.5", "2.3.0");
    let wrong_recipient = with("X-Raft-To: 1", "X-Raft-To: 01");
    let cases: &[(&str, &str, u16, &str)] = &[
        ("POST /raft/stream/msgapp/2", "Host: h\r\nConnection: close\r\n", 405, "Method Not Allowed"),
        ("GET /raft", "Host: h\r\nConnection: close\r\n", 405, "Method Not Allowed"),
        ("PUT /raft/snapshot", "Host: h\r\nConnection: close\r\n", 405, "Method Not Allowed"),
        ("GET /raft/stream/x/2", &both_wrong, 412, "incompatible version"),
        ("GET /raft/stream/x/2", &other_cluster, 412, "cluster ID mismatch"),
        ("POST /raft", &other_cluster, 412, "cluster ID mismatch"),
        ("POST /raft/snapshot", &both_wrong, 412, "incompatible version"),
        ("GET /raft/stream/x/2", PEER_HEADERS, 404, "invalid path"),
        ("GET /raft/stream/msgapp", PEER_HEADERS, 404, "invalid path"),
        ("GET /raft/stream/msgapp/2/", PEER_HEADERS, 404, "invalid path"),
        ("GET /raft/stream/", PEER_HEADERS, 404, "invalid path"),
        ("GET /raft/stream/msgapp/xyz", PEER_HEADERS, 404, "invalid from"),
        ("GET /raft/stream/msgapp/4", PEER_HEADERS, 410, "removed member"),
        ("GET /raft/stream/msgapp/5", PEER_HEADERS, 404, "error sender not found"),
        ("GET /raft/stream/msgapp/1", PEER_HEADERS, 404, "error sender not found"),
        ("GET /raft/stream/msgapp/2", &wrong_recipient, 412, "to field mismatch"),
        ("GET /raft/stream", PEER_HEADERS, 307, "<a href=\"/raft/stream/\">Temporary Redirect</a>."),
        ("POST /raft", PEER_HEADERS, 500, "error processing raft message"),
        ("POST /raft/snapshot", PEER_HEADERS, 400, "failed to decode raft message (EOF)"),
        ("GET /raft/", PEER_HEADERS, 404, ""),
    ];
    for (line, headers, status, text) in cases {
        let response = raw_exchange(&a, &request(line, headers, b"")).await;
        assert_eq!(parse_response(&response), (*status, (*text).to_owned()), "{line}: {response}");
        let has_cluster_id = response.contains("X-Etcd-Cluster-Id: 1000\r\n");
        assert_eq!(has_cluster_id, ![405, 307].contains(status) && *line != "GET /raft/", "{line}: {response}");
        let is_stream = line.starts_with("GET /raft/stream/");
        assert_eq!(response.contains("X-Server-Version: 3.7.5\r\n"), is_stream, "{line}: {response}");
    }
    // An unparsable version closes the connection without a response.
    assert_eq!(raw_exchange(&a, &request("POST /raft", &with("3.7.5", "3.7"), b"")).await, "");
    let probe = raw_exchange(&a, &request("DELETE /raft/probing", "Host: h\r\nConnection: close\r\n", b"")).await;
    assert!(parse_response(&probe).1.starts_with("{\"OK\":true,\"Now\":\"20"), "{probe}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn posted_messages_get_etcd_responses() {
    let (mut a, b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    a.directory.set([a.id, b.id], [MemberId(4)]);
    let post = |from: u64, to: u64, message: &Message| {
        let body = codec::to_proto(MemberId(from), MemberId(to), message).encode_to_vec();
        request("POST /raft", PEER_HEADERS, &body)
    };
    assert_eq!(parse_response(&raw_exchange(&a, &post(2, 1, &vote_granted(1))).await), (204, String::new()));
    assert_eq!(a.next_message().await, (b.id, vote_granted(1)));
    let process_error = (500, "error processing raft message".to_owned());
    for (from, to) in [(2, 3), (2, 0), (4, 1)] {
        let response = raw_exchange(&a, &post(from, to, &vote_granted(1))).await;
        assert_eq!(parse_response(&response), process_error);
        assert!(!response.ends_with("0\r\n\r\n"), "the response must be truncated: {response}");
    }
    let unmarshal_error = (400, "error unmarshalling raft message".to_owned());
    assert_eq!(parse_response(&raw_exchange(&a, &request("POST /raft", PEER_HEADERS, b"\xff")).await), unmarshal_error);
    let termless = post(2, 1, &vote_granted(0));
    assert_eq!(parse_response(&raw_exchange(&a, &termless).await), unmarshal_error);
    // Local message types, and a snapshot message without data, are accepted and dropped.
    for ignored in [request("POST /raft", PEER_HEADERS, &[8, 1, 0x10, 1, 0x18, 2]), post(2, 1, &snapshot(3))] {
        assert_eq!(parse_response(&raw_exchange(&a, &ignored).await), (204, String::new()));
    }
    assert!(a.inbox_receiver.try_recv().is_none());
}

fn snapshot_body(message: &Message, store: &[u8]) -> Vec<u8> {
    let wire = codec::to_proto(MemberId(2), MemberId(1), message);
    let mut body = BytesMut::new();
    body.put_u64(wire.encoded_len() as u64);
    wire.encode(&mut body).unwrap();
    body.put_slice(store);
    body.to_vec()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_or_misaddressed_snapshots_leave_no_files() {
    let (mut a, b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    let post = |body: &[u8]| request("POST /raft/snapshot", PEER_HEADERS, body);
    let complete = snapshot_body(&snapshot(7), &[7; 100_000]);
    let decode = |why: &str| (400, format!("failed to decode raft message ({why})"));
    assert_eq!(parse_response(&raw_exchange(&a, &post(&complete[..4])).await), decode("unexpected EOF"));
    assert_eq!(parse_response(&raw_exchange(&a, &post(&complete[..12])).await), decode("unexpected EOF"));
    assert_eq!(parse_response(&raw_exchange(&a, &post(&[0xff; 9])).await), decode("rafthttp: error limit exceeded"));
    let other_kind = snapshot_body(&vote_granted(1), b"");
    assert_eq!(
        parse_response(&raw_exchange(&a, &post(&other_kind)).await),
        (400, "wrong raft message type".to_owned())
    );
    let mut misaddressed = complete.clone();
    misaddressed[11] = 9;
    let misaddressed = parse_response(&raw_exchange(&a, &post(&misaddressed)).await);
    let mismatch = "failed to process raft message (cannot process message to mismatch member)";
    assert_eq!(misaddressed, (500, mismatch.to_owned()));
    // Truncated in the middle of the snapshot data.
    let mut socket = TcpStream::connect(&a.address).await.unwrap();
    let truncated = post(&complete);
    socket.write_all(&truncated[..truncated.len() - 1]).await.unwrap();
    drop(socket);
    // A snapshot that the member will refuse. While it is pending, no other is accepted.
    let mut socket = TcpStream::connect(&a.address).await.unwrap();
    let incoming = loop {
        // The previous snapshot's file is released shortly after its connection closes.
        socket.write_all(&post(&complete)).await.unwrap();
        let mut head = [0; 12];
        tokio::select! {
            incoming = a.next_incoming() => break incoming,
            _ = socket.read_exact(&mut head) => assert_eq!(&head[9..], b"503"),
        }
        socket = TcpStream::connect(&a.address).await.unwrap();
    };
    let Incoming::Snapshot { store: SnapshotBody::File(path), responder, .. } = incoming else {
        panic!("not a snapshot")
    };
    let busy = (503, "another snapshot is being received".to_owned());
    assert_eq!(parse_response(&raw_exchange(&a, &post(&complete)).await), busy);
    assert_eq!(std::fs::read(&path).unwrap(), vec![7; 100_000]);
    responder.send(Err(SnapshotRefused::Removed)).unwrap();
    let mut text = Vec::new();
    socket.read_to_end(&mut text).await.unwrap();
    let removed = "failed to process raft message (cannot process message from removed member)";
    assert_eq!(parse_response(&String::from_utf8(text).unwrap()), (500, removed.to_owned()));
    // Only the file passed to the member remains, and the member now owns it.
    let remaining: Vec<_> = std::fs::read_dir(a.snap.path()).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(remaining, [path]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misbehaving_clients_are_disconnected_without_affecting_peers() {
    let (a, mut b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    b.set_peers(&[&a]);
    a.wait_for_streams_to(&b).await;
    // Endless headers, then a false content length with a body that stalls.
    let endless =
        [b"GET /raft/stream/msgapp/2 HTTP/1.1\r\n".as_slice(), &b"X-A: bbbbbbbbbbbbbb\r\n".repeat(20_000)].concat();
    assert_eq!(parse_response(&raw_exchange(&a, &endless).await).0, 431);
    let false_length = format!("POST /raft HTTP/1.1\r\n{PEER_HEADERS}Content-Length: 99999999999\r\n\r\nabc");
    let started = Instant::now();
    assert_eq!(
        parse_response(&raw_exchange(&a, false_length.as_bytes()).await),
        (400, "error reading raft message".to_owned())
    );
    assert!(started.elapsed() < timeouts::read() * 2);
    assert_eq!(a.network.shared.inbox.memory().used(detcd_io::memory::Consumer::Peers), 0);
    // A body above the message size limit.
    let long = request("POST /raft", PEER_HEADERS, &vec![0; limits::FRAME_BYTES_MAX + 1]);
    let rejection = parse_response(&raw_exchange(&a, &long).await);
    assert!(rejection.0 == 400 || rejection.0 == 0, "{rejection:?}");
    // Slow headers.
    let mut slow = TcpStream::connect(&a.address).await.unwrap();
    slow.write_all(b"GET /raft/str").await.unwrap();
    let mut rest = Vec::new();
    timeout(timeouts::read() * 2, slow.read_to_end(&mut rest)).await.expect("the connection is closed").unwrap();
    a.network.send(b.id, vote_granted(3));
    assert_eq!(b.next_message().await, (a.id, vote_granted(3)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_stream_is_redialed() {
    let mut a = TestPeer::new(1).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    a.directory.set([a.id, MemberId(2)], []);
    a.network.set_peers(&[Peer { id: MemberId(2), urls: vec![format!("http://{address}")] }]);
    let head = "HTTP/1.1 200 OK\r\nX-Server-Version: 3.7.5\r\n\r\n";
    let mut valid_frame = BytesMut::new();
    let message = codec::to_proto(MemberId(2), MemberId(1), &vote_granted(8)).encode_to_vec();
    valid_frame.put_u64(message.len() as u64);
    valid_frame.put_slice(&message);
    let responses: Vec<Vec<u8>> = vec![
        [head.as_bytes(), &[0xff; 9]].concat(),
        [head.as_bytes(), &[2, 0xff]].concat(),
        b"HTTP/1.1 200 OK\r\nX-Server-Version: x\r\n\r\n".to_vec(),
        b"HTTP/1.1 200 OK\r\n\r\n".to_vec(),
        b"nonsense\r\n\r\n".to_vec(),
        [head.as_bytes(), &valid_frame].concat(),
    ];
    let mut open = Vec::new();
    let mut requests = 0;
    for response in &responses {
        // Both streams are redialed repeatedly. Only the message stream gets a response.
        loop {
            let (mut socket, _) = timeout(TEST_TIMEOUT, listener.accept()).await.expect("the member redials").unwrap();
            let mut buffer = BytesMut::new();
            while !buffer.ends_with(b"\r\n\r\n") {
                assert!(socket.read_buf(&mut buffer).await.unwrap() > 0);
            }
            requests += 1;
            let is_message = buffer.chunk().starts_with(b"GET /raft/stream/message/1 HTTP/1.1\r\n");
            if is_message {
                socket.write_all(response).await.unwrap();
                open.push(socket);
                break;
            }
        }
    }
    assert_eq!(a.next_message().await, (MemberId(2), vote_granted(8)));
    assert!(responses.len() <= requests);
    assert!(a.network.active_since(MemberId(2)).is_some());
}
