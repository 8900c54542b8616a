//! Tests automatic defragmentation and quota recovery.

use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use tonic::Code;

use super::{Cluster, Node, TIMEOUT};

/// A put whose value does not compress.
fn random_put(bytes: usize) -> pb::PutRequest {
    let value = detcd_tests::incompressible(bytes).into();
    pb::PutRequest { key: "k".into(), value, ..Default::default() }
}

async fn wait_for_status(node: &Node, is_expected: impl Fn(pb::StatusResponse) -> bool) {
    let started = Instant::now();
    while !node.status().await.is_some_and(&is_expected) {
        assert!(started.elapsed() < 2 * TIMEOUT, "{}", node.test_dir.log());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn every_member_reclaims_compacted_space_without_a_request() {
    let cluster = Cluster::start_with_flags(2, &["--auto-defrag-delay=500ms", "--election-timeout=5000"]).await;
    let (leader, put) = (&cluster.nodes[cluster.leader().await], random_put(1 << 20));
    for _ in 0..36 {
        leader.kv().put(put.clone()).await.unwrap();
    }
    let revision = leader.put("k", "small").await;
    for node in &cluster.nodes {
        wait_for_status(node, |status| status.db_size > 35 << 20).await;
    }
    leader.kv().compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    for node in &cluster.nodes {
        wait_for_status(node, |status| status.db_size < 8 << 20).await;
    }
}

#[tokio::test]
async fn quota_recovery_clears_the_nospace_alarm() {
    let cluster = Cluster::start_with_flags(3, &["--quota-auto-recover", "--quota-backend-bytes=4194304"]).await;
    let put = random_put(64 << 10);
    while !cluster.nodes[0].kv().put(put.clone()).await.is_err_and(|status| status.code() == Code::ResourceExhausted) {
        assert!(cluster.nodes[0].status().await.is_some());
    }
    for node in &cluster.nodes {
        wait_for_status(node, |status| status.errors.is_empty() && status.db_size < status.db_size_quota).await;
    }
    cluster.nodes[0].put("after", "the alarm").await;
    let range = pb::RangeRequest { key: put.key, ..Default::default() };
    assert_eq!(cluster.nodes[0].kv().range(range).await.unwrap().into_inner().kvs[0].value, put.value);
}

#[tokio::test]
async fn quota_recovery_clears_the_alarm_of_a_dead_member() {
    let mut cluster = Cluster::start_with_flags(3, &["--quota-auto-recover"]).await;
    let dead = cluster.follower().await;
    let member_id = cluster.nodes[dead].id().await;
    cluster.nodes[dead].kill();
    let node = &cluster.nodes[(dead + 1) % 3];
    let action = pb::alarm_request::AlarmAction::Activate.into();
    let request = pb::AlarmRequest { action, member_id, alarm: pb::AlarmType::Nospace.into() };
    assert_eq!(node.maintenance().alarm(request).await.unwrap().into_inner().alarms.len(), 1);
    wait_for_status(node, |status| status.errors.is_empty()).await;
    node.put("after", "the alarm").await;
}
