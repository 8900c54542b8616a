//! Tests members whose automatic policies are disabled.

use std::time::Duration;

use detcd_core::policy::Policy;
use detcd_proto::etcdserverpb as pb;

use super::Cluster;
use super::sick::{HANG_MILLIS, as_go_client, delay, start_prepared};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_status_page_and_metric_show_the_disabled_policies() {
    let (cluster, ports) = start_prepared("export DETCD_DISABLE_POLICIES=fast-failover,load-shedding", |_| {}).await;
    let test_dir = &cluster.nodes[0].test_dir;
    test_dir.wait_for_log(r#""automatic policies are disabled","policies":"load-shedding, fast-failover""#).await;
    let page = test_dir.get(ports[0], "/");
    assert!(page.contains("Disabled automatic policies: load-shedding, fast-failover."), "{page}");
    let metrics = test_dir.get(ports[0], "/metrics");
    for policy in Policy::ALL {
        let value = u8::from(matches!(policy, Policy::LoadShedding | Policy::FastFailover));
        let sample = format!("etcd_server_policy_disabled{{policy=\"{}\"}} {value}\n", policy.name());
        assert!(metrics.contains(&sample), "{sample}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sick_leader_keeps_leadership_and_clients_without_policies() {
    let (cluster, _) = start_prepared("export DETCD_DISABLE_POLICIES=all", |_| {}).await;
    let sick = &cluster.nodes[cluster.leader().await];
    delay(sick, HANG_MILLIS, 0);
    sick.put("a", "1").await;
    sick.test_dir.wait_for_log("a member is sick").await;
    // With the policies, it would hand over one election timeout after that line.
    for _ in 0..30 {
        let range = as_go_client(pb::RangeRequest { key: "a".into(), ..Default::default() });
        assert_eq!(sick.kv().range(range).await.unwrap().into_inner().count, 1);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    sick.test_dir.wait_for_metric("\netcd_server_sick_leader_handovers_total 0\n").await;
    assert!(!sick.test_dir.log().contains("sending clients to other members"));
    delay(sick, 0, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_without_fast_failover_wait_for_the_election_timeout() {
    let mut cluster = Cluster::start_with_flags(3, &["--disable-policies=fast-failover"]).await;
    let killed = cluster.leader().await;
    cluster.nodes[killed].put("a", "1").await;
    cluster.nodes[killed].kill();
    let successor = cluster.leader_except(Some(killed)).await;
    cluster.nodes[successor].put("a", "2").await;
    assert!(!cluster.logs().contains("starting fast failover"), "{}", cluster.logs());
}
