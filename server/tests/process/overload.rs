//! Load shedding in an overloaded member.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tokio::io::AsyncWriteExt as _;
use tokio::runtime::Builder;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

use crate::cluster::Cluster;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Together these take longer than [`DEADLINE`] allows.
const CONNECTIONS: usize = 16;
const REQUESTS_PER_CONNECTION: usize = 100;
const DEADLINE: Duration = Duration::from_secs(1);
/// What arrives within three syncs is proposed whole. With a busy disk and CPU, it must still apply in time.
const RAMP_UP: Duration = Duration::from_secs(10);

/// Serializes the tests, because a small machine cannot serve two floods at once.
static FLOOD_LOCK: Mutex<()> = Mutex::const_new(());

fn put(key: String) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

async fn ramp_up(number: usize, total: usize, requests: impl Future<Output = ()>) {
    tokio::time::sleep(RAMP_UP * number as u32 / total as u32).await;
    requests.await;
}

/// Repeatedly sends a transaction that is slower to apply than to send, and counts the `too many requests` errors.
async fn flood(mut client: KvClient<Channel>, compares: usize, deadline: Option<Duration>, rejections: Arc<AtomicU64>) {
    let range_compare = pb::Compare {
        key: "key".into(),
        range_end: "kez".into(),
        target: pb::compare::CompareTarget::Lease.into(),
        ..Default::default()
    };
    let write = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put("flood".to_owned()))) };
    let txn = pb::TxnRequest { compare: vec![range_compare; compares], success: vec![write], failure: Vec::new() };
    loop {
        let mut request = tonic::Request::new(txn.clone());
        deadline.into_iter().for_each(|deadline| request.set_timeout(deadline));
        if client.txn(request).await.is_err_and(|status| status.message() == "etcdserver: too many requests") {
            rejections.fetch_add(1, Ordering::Relaxed);
            // Retries at once would overload this process instead.
            tokio::time::sleep(DEADLINE).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flooding_clients_are_rejected_while_light_clients_are_served() {
    let _guard = FLOOD_LOCK.lock().await;
    // This election timeout raises the request timeout to 25 s, which a busy machine needs.
    let cluster = Cluster::start_with_flags(1, &["--election-timeout=10000", "--log-level=error"]).await;
    let (node, rejections) = (&cluster.nodes[0], Arc::new(AtomicU64::new(0)));
    for number in 0..200 {
        node.put(&format!("key{number}"), "").await;
    }
    let flooders = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    for _ in 0..CONNECTIONS {
        let url = format!("http://127.0.0.1:{}", node.test_dir.client_port);
        let client = flooders.spawn(KvClient::connect(url)).await.unwrap().unwrap();
        for number in 0..REQUESTS_PER_CONNECTION {
            let requests = flood(client.clone(), 4, Some(DEADLINE), Arc::clone(&rejections));
            flooders.spawn(ramp_up(number, REQUESTS_PER_CONNECTION, requests));
        }
    }
    let (started, mut served, mut failures) = (Instant::now(), 0, Vec::new());
    while served < 2 && started.elapsed() < TIMEOUT {
        let before = rejections.load(Ordering::Relaxed);
        let operator = KvClient::connect(format!("http://127.0.0.1:{}", node.test_dir.client_port)).await.unwrap();
        let puts: JoinSet<_> = std::iter::repeat_n(operator, 4)
            .map(async |mut operator| operator.put(put("operator".to_owned())).await)
            .collect();
        let probe = node.test_dir.get(node.test_dir.client_port, "/readyz");
        failures.extend(Some(probe).filter(|probe| !probe.starts_with("HTTP/1.1 200")));
        failures.extend(puts.join_all().await.into_iter().filter_map(|put| Some(put.err()?.to_string())));
        served += usize::from(RAMP_UP < started.elapsed() && before < rejections.load(Ordering::Relaxed));
    }
    flooders.shutdown_background();
    assert_eq!(failures, Vec::<String>::new());
    assert!(served > 0, "the member was never overloaded, so the test is inconclusive");
    let started = Instant::now();
    while !node.test_dir.get(node.test_dir.client_port, "/metrics").contains("\netcd_server_proposals_pending 0\n") {
        assert!(started.elapsed() < TIMEOUT, "requests of disconnected clients are still pending");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Revokes leases on a flooding connection. Returns true once a revocation is rejected, or false once many writes sent
/// alongside them were rejected.
async fn rejects_revocations_during_flood(gate: &str) -> bool {
    const PAIRS: usize = 256;
    const REJECTED_WRITES: usize = 32;
    let is_too_many = |status: &tonic::Status| status.message() == "etcdserver: too many requests";
    // The flood has no deadlines, because an h2 client closes its connection after 1,024 responses that came too late.
    let cluster = Cluster::start_with_flags(1, &["--log-level=error", gate]).await;
    let node = &cluster.nodes[0];
    for number in 0..200 {
        node.put(&format!("key{number}"), "").await;
    }
    let endpoint = Channel::from_shared(format!("http://127.0.0.1:{}", node.test_dir.client_port)).unwrap();
    let (mut flooders, mut pairs) = (JoinSet::new(), JoinSet::new());
    let channel = endpoint.connect().await.unwrap();
    let total = CONNECTIONS * REQUESTS_PER_CONNECTION;
    for number in 0..total {
        flooders.spawn(ramp_up(number, total, flood(KvClient::new(channel.clone()), 16, None, Arc::default())));
    }
    let (started, mut rejected_writes) = (Instant::now(), 0);
    while rejected_writes < REJECTED_WRITES {
        assert!(started.elapsed() < TIMEOUT, "the member was never overloaded, so the test is inconclusive");
        while pairs.len() < PAIRS {
            let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel.clone()));
            let mut write = tonic::Request::new(put("beside".to_owned()));
            let mut revoke = tonic::Request::new(pb::LeaseRevokeRequest { id: 7 });
            write.set_timeout(2 * DEADLINE);
            revoke.set_timeout(2 * DEADLINE);
            pairs.spawn(async move { tokio::join!(kv.put(write), leases.lease_revoke(revoke)) });
        }
        let (put_result, revoke_result) = pairs.join_next().await.unwrap().unwrap();
        let status = revoke_result.unwrap_err();
        if is_too_many(&status) {
            return true;
        }
        // On a busy machine, an admitted request may time out.
        if matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded) {
            continue;
        }
        // Only apply detects a missing lease, so the request went through the Raft log.
        assert_eq!(status.message(), "etcdserver: requested lease not found");
        rejected_writes += usize::from(put_result.as_ref().is_err_and(is_too_many));
    }
    false
}

#[tokio::test]
async fn priority_request_gate_admits_revocations_during_flood() {
    let _guard = FLOOD_LOCK.lock().await;
    assert!(rejects_revocations_during_flood("--feature-gates=PriorityRequest=false").await);
    assert!(!rejects_revocations_during_flood("--feature-gates=PriorityRequest=true").await);
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The client acknowledges no ping, as if the acknowledgement waited behind its requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_that_wait_in_their_connection_are_shed_and_their_host_is_named() {
    const RANGE: &[u8] = b"\x83\x86\x04\x16/etcdserverpb.KV/Range\x0f\x10\x10application/grpc\0\x0cgrpc-timeout\x0350m";
    let _guard = FLOOD_LOCK.lock().await;
    let cluster = Cluster::start_with_flags(1, &[]).await;
    let test_dir = &cluster.nodes[0].test_dir;
    let socket = tokio::net::TcpStream::connect(("127.0.0.1", test_dir.client_port)).await.unwrap();
    let (mut input, mut output) = socket.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut input, &mut tokio::io::sink()).await });
    let mut bytes =
        [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, &[]), &frame(8, 0, 0, &[64, 0, 0, 0])].concat();
    for stream in (1..400_000).step_by(2) {
        bytes.extend([frame(1, 4, stream, RANGE), frame(0, 1, stream, b"\0\0\0\0\x03\x0a\x01k")].concat());
    }
    output.write_all(&bytes).await.unwrap();
    let metrics = test_dir.wait_for_metric(r#"etcd_server_client_requests_shed_total{client="127.0.0.1"}"#).await;
    assert!(!metrics.contains(r#"etcd_server_requests_shed_total{queue="connection"} 0"#));
    test_dir.wait_for_log("this member is overloaded").await;
    assert!(test_dir.get(test_dir.client_port, "/readyz").starts_with("HTTP/1.1 200"));
}
