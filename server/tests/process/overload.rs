//! A member that has more requests than it can take.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::cluster::Cluster;

const PATIENCE: Duration = Duration::from_secs(60);
/// Together more than the driver's queue and the entries that may wait for apply.
const CONNECTIONS: usize = 16;
const REQUESTS_EACH: usize = 1_000;

fn put(key: String) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

/// Asks again and again for what takes longer to apply than to send, and counts how often that is too much.
async fn flood(mut client: KvClient<Channel>, refused: Arc<AtomicU64>) {
    let unchanged = pb::Compare {
        key: "key".into(),
        range_end: "kez".into(),
        target: pb::compare::CompareTarget::Lease.into(),
        ..Default::default()
    };
    let write = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put("flood".to_owned()))) };
    let txn = pb::TxnRequest { compare: vec![unchanged], success: vec![write], failure: Vec::new() };
    loop {
        if client.txn(txn.clone()).await.is_err_and(|why| why.message() == "etcdserver: too many requests") {
            refused.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_is_refused_and_whoever_asks_for_little_is_served() {
    // With it requests may wait for 25 s, which a busy machine needs.
    let cluster = Cluster::of_with(1, &["--election-timeout=10000", "--log-level=error"]).await;
    let (node, refused) = (&cluster.nodes[0], Arc::new(AtomicU64::new(0)));
    for number in 0..200 {
        node.put(&format!("key{number}"), "").await;
    }
    let flooders = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    for _ in 0..CONNECTIONS {
        let url = format!("http://127.0.0.1:{}", node.home.client_port);
        let client = flooders.spawn(KvClient::connect(url)).await.unwrap().unwrap();
        (0..REQUESTS_EACH).for_each(|_| drop(flooders.spawn(flood(client.clone(), Arc::clone(&refused)))));
    }
    let (began, mut served, mut failures) = (Instant::now(), 0, Vec::new());
    while served < 2 && began.elapsed() < PATIENCE {
        let before = refused.load(Ordering::Relaxed);
        let operator = KvClient::connect(format!("http://127.0.0.1:{}", node.home.client_port)).await.unwrap();
        let puts: JoinSet<_> = std::iter::repeat_n(operator, 4)
            .map(async |mut operator| operator.put(put("operator".to_owned())).await)
            .collect();
        let probe = node.home.get(node.home.client_port, "/readyz");
        failures.extend(Some(probe).filter(|probe| !probe.starts_with("HTTP/1.1 200")));
        failures.extend(puts.join_all().await.into_iter().filter_map(|put| Some(put.err()?.to_string())));
        served += usize::from(before < refused.load(Ordering::Relaxed));
    }
    flooders.shutdown_background();
    assert_eq!(failures, Vec::<String>::new());
    assert!(served > 0, "the member was never overloaded, and nothing is proved");
    let began = Instant::now();
    while !node.home.get(node.home.client_port, "/metrics").contains("\netcd_server_proposals_pending 0\n") {
        assert!(began.elapsed() < PATIENCE, "requests whose clients are gone still count as pending");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
