//! Tests that every member tracks the usage of each prefix with a quota correctly, across all kinds of writes.

use std::time::{Duration, Instant};

use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use pb::request_op::Request::{self, RequestDeleteRange, RequestPut};

use super::snapshot::leave_behind;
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

async fn assert_counted(node: &Node) {
    let all = pb::RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    let (kvs, began) = (node.kv().range(all).await.unwrap().into_inner().kvs, Instant::now());
    for prefix in PREFIXES {
        let sizes =
            kvs.iter().filter(|kv| kv.key.starts_with(prefix.as_bytes())).map(|kv| kv.key.len() + kv.value.len());
        for (resource, used) in [("keys", sizes.clone().count()), ("bytes", sizes.sum())] {
            let line = format!("etcd_server_prefix_used{{prefix=\"{prefix}\",resource=\"{resource}\"}} {used}\n");
            while !node.home.get(node.home.client_port, "/metrics").contains(&line) {
                assert!(began.elapsed() < Duration::from_secs(30), "no {line}");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_follows_writes_large_deletes_and_restarts() {
    let (mut cluster, mut dice) = (Cluster::of(3).await, Entropy::seeded(1));
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    for round in 0..12 {
        let node = &cluster.nodes[leader];
        txn(node, (0..100).map(|at| put(round * 70 + at, dice.draw(0, 50)))).await.unwrap();
        if let Some(prefix) = PREFIXES.get(round as usize) {
            node.put(&format!("/_detcd/quota/{prefix}"), "{}").await;
        }
        // An open-ended delete is the only way to write a key twice in one revision.
        txn(node, [put(98, 9), delete_from(97), put(99, dice.draw(0, 50))]).await.unwrap();
    }
    assert_counted(&cluster.nodes[follower]).await;
    cluster.nodes[follower].signal(Signal::SIGTERM);
    cluster.nodes[follower].ended();
    txn(&cluster.nodes[leader], [delete_from(15)]).await.unwrap();
    cluster.nodes[follower].start().await;
    for node in &cluster.nodes {
        assert_counted(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_at_the_same_time_do_not_get_beyond_a_quota() {
    let cluster = Cluster::of(1).await;
    cluster.nodes[0].put("/_detcd/quota/a/", r#"{"keys":10}"#).await;
    let answers = join_all((0..100).map(|number| txn(&cluster.nodes[0], [put(number, 1)]))).await;
    assert!((1..=10).contains(&answers.iter().flatten().count()), "{answers:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_room_of_a_large_delete_can_be_used_at_once() {
    let cluster = Cluster::of_with(1, &["--max-txn-ops=1000"]).await;
    let (node, thousand) = (&cluster.nodes[0], |at: u64| (at * 1_000..(at + 1) * 1_000).map(|number| put(number, 1)));
    node.put("/_detcd/quota/a/", r#"{"keys":50000}"#).await;
    for at in 10..60 {
        txn(node, thousand(at)).await.unwrap();
    }
    txn(node, [delete_from(59)]).await.unwrap();
    txn(node, thousand(59)).await.unwrap();
    txn(node, [put(1, 1)]).await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_and_usage_come_with_a_leaders_store() {
    let cluster = Cluster::of_with(3, &["--snapshot-catchup-entries=5"]).await;
    let away = cluster.follower().await;
    let (node, other) = (&cluster.nodes[away], &cluster.nodes[(away + 1) % 3]);
    for prefix in ["", "a/", "gone/"] {
        node.put(&format!("/_detcd/quota/{prefix}"), "{}").await;
    }
    node.put("a/1", "early").await;
    leave_behind(&cluster, away).await;
    other.put("/_detcd/quota/a/1", "{}").await;
    txn(other, (0..20).map(|at| put(at, at))).await.unwrap();
    for key in ["k", "/_detcd/quota/gone/"] {
        other.kv().delete_range(pb::DeleteRangeRequest { key: key.into(), ..Default::default() }).await.unwrap();
    }
    node.signal(Signal::SIGCONT);
    cluster.agree().await;
    assert_counted(node).await;
    node.home.logs("applied snapshot").await;
    assert!(!node.home.get(node.home.client_port, "/metrics").contains("prefix=\"gone/\""));
}
