//! Tests that every member tracks the usage of each prefix with a quota correctly, across all kinds of writes.

use std::time::{Duration, Instant};

use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use pb::request_op::Request::{self, RequestDeleteRange, RequestPut};

use super::snapshot::make_lag;
use super::{Cluster, Node};

const PREFIXES: [&str; 3] = ["", "a/", "a/1"];

fn put(number: u64, bytes: u64) -> Request {
    RequestPut(pb::PutRequest {
        key: format!("a/{number}").into(),
        value: vec![0; bytes as usize].into(),
        ..Default::default()
    })
}

fn delete_from(number: u64) -> Request {
    RequestDeleteRange(pb::DeleteRangeRequest {
        key: format!("a/{number}").into(),
        range_end: "\0".into(),
        prev_kv: false,
    })
}

async fn txn(node: &Node, ops: impl IntoIterator<Item = Request>) -> Result<(), tonic::Status> {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    node.kv().txn(pb::TxnRequest { success, ..Default::default() }).await.map(drop)
}

async fn assert_usage(node: &Node) {
    let all = pb::RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    let (kvs, started) = (node.kv().range(all).await.unwrap().into_inner().kvs, Instant::now());
    for prefix in PREFIXES {
        let sizes =
            kvs.iter().filter(|kv| kv.key.starts_with(prefix.as_bytes())).map(|kv| kv.key.len() + kv.value.len());
        for (resource, used) in [("keys", sizes.clone().count()), ("bytes", sizes.sum())] {
            let line = format!("etcd_server_prefix_used{{prefix=\"{prefix}\",resource=\"{resource}\"}} {used}\n");
            while !node.test_dir.get(node.test_dir.client_port, "/metrics").contains(&line) {
                assert!(started.elapsed() < Duration::from_secs(30), "no {line}");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_follows_writes_large_deletes_and_restarts() {
    let (mut cluster, mut rng) = (Cluster::start(3).await, Entropy::seeded(1));
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    for round in 0..12 {
        let node = &cluster.nodes[leader];
        txn(node, (0..100).map(|index| put(round * 70 + index, rng.draw(0, 50)))).await.unwrap();
        if let Some(prefix) = PREFIXES.get(round as usize) {
            node.put(&format!("/_detcd/quota/{prefix}"), "{}").await;
        }
        // An open-ended delete is the only way to write a key twice in one revision.
        txn(node, [put(98, 9), delete_from(97), put(99, rng.draw(0, 50))]).await.unwrap();
    }
    assert_usage(&cluster.nodes[follower]).await;
    cluster.nodes[follower].signal(Signal::SIGTERM);
    cluster.nodes[follower].wait_for_exit();
    txn(&cluster.nodes[leader], [delete_from(15)]).await.unwrap();
    cluster.nodes[follower].start().await;
    for node in &cluster.nodes {
        assert_usage(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_do_not_exceed_quota() {
    let cluster = Cluster::start(1).await;
    cluster.nodes[0].put("/_detcd/quota/a/", r#"{"keys":10}"#).await;
    let results = join_all((0..100).map(|number| txn(&cluster.nodes[0], [put(number, 1)]))).await;
    assert!((1..=10).contains(&results.iter().flatten().count()), "{results:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_freed_by_large_delete_is_available_immediately() {
    let cluster = Cluster::start_with_flags(1, &["--max-txn-ops=1000"]).await;
    let (node, batch) =
        (&cluster.nodes[0], |index: u64| (index * 1_000..(index + 1) * 1_000).map(|number| put(number, 1)));
    node.put("/_detcd/quota/a/", r#"{"keys":50000}"#).await;
    for index in 10..60 {
        txn(node, batch(index)).await.unwrap();
    }
    txn(node, [delete_from(59)]).await.unwrap();
    txn(node, batch(59)).await.unwrap();
    txn(node, [put(1, 1)]).await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_and_usage_are_restored_from_snapshot() {
    let cluster = Cluster::start_with_flags(3, &["--snapshot-catchup-entries=5"]).await;
    let lagging = cluster.follower().await;
    let (node, other) = (&cluster.nodes[lagging], &cluster.nodes[(lagging + 1) % 3]);
    for prefix in ["", "a/", "gone/"] {
        node.put(&format!("/_detcd/quota/{prefix}"), "{}").await;
    }
    node.put("a/1", "early").await;
    make_lag(&cluster, lagging).await;
    other.put("/_detcd/quota/a/1", "{}").await;
    txn(other, (0..20).map(|index| put(index, index))).await.unwrap();
    for key in ["k", "/_detcd/quota/gone/"] {
        other.kv().delete_range(pb::DeleteRangeRequest { key: key.into(), ..Default::default() }).await.unwrap();
    }
    node.signal(Signal::SIGCONT);
    cluster.wait_for_convergence().await;
    assert_usage(node).await;
    node.test_dir.wait_for_log("applied snapshot").await;
    assert!(!node.test_dir.get(node.test_dir.client_port, "/metrics").contains("prefix=\"gone/\""));
}
