//! A downgrade is enabled through one member, seen by all, survives restarts and is cancelled.

use std::time::Instant;

use detcd_proto::etcdserverpb as pb;
use pb::downgrade_request::DowngradeAction;

use super::{Cluster, TIMEOUT};

async fn downgrade(cluster: &Cluster, via: usize, action: DowngradeAction, version: &str) -> Result<String, String> {
    let request = pb::DowngradeRequest { action: action.into(), version: version.to_owned() };
    let result = cluster.nodes[via].maintenance().downgrade(request).await;
    result.map(|response| response.into_inner().version).map_err(|status| status.message().to_owned())
}

/// Waits until all members report this cluster and storage version, and this downgrade target.
async fn wait_for_version(cluster: &Cluster, version: &str, target: &str) {
    let started = Instant::now();
    for node in &cluster.nodes {
        loop {
            let versions = node.test_dir.get(node.test_dir.client_port, "/version");
            let status = node.status().await.unwrap();
            let info = status.downgrade_info.unwrap();
            let enabled = node.test_dir.get(node.test_dir.peer_port, "/downgrade/enabled");
            if versions.contains(&format!("\"etcdcluster\":\"{version}\",\"storage\":\"{version}\""))
                && status.storage_version == version
                && (info.enabled, info.target_version.as_str()) == (!target.is_empty(), target)
                && enabled.ends_with(if target.is_empty() { "false" } else { "true" })
            {
                break;
            }
            assert!(started.elapsed() < TIMEOUT, "{versions}\n{info:?} {enabled}\n{}", cluster.logs());
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn downgrade_is_replicated_survives_restarts_and_can_be_cancelled() {
    let mut cluster = Cluster::start(3).await;
    wait_for_version(&cluster, "3.7.0", "").await;
    let follower = cluster.follower().await;
    assert_eq!(downgrade(&cluster, follower, DowngradeAction::Validate, "3.6").await.as_deref(), Ok("3.7"));
    let invalid_target = "etcdserver: invalid downgrade target version";
    assert_eq!(downgrade(&cluster, follower, DowngradeAction::Enable, "3.5").await.unwrap_err(), invalid_target);
    assert_eq!(downgrade(&cluster, follower, DowngradeAction::Enable, "3.6.2").await.as_deref(), Ok("3.7"));
    wait_for_version(&cluster, "3.6.0", "3.6.0").await;
    let snapshot_forced = "Cluster version downgrade detected, forcing snapshot";
    let started = Instant::now();
    while !cluster.nodes.iter().all(|node| node.test_dir.log().contains(snapshot_forced)) {
        assert!(started.elapsed() < TIMEOUT, "{}", cluster.logs());
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.spawn();
    }
    for node in &mut cluster.nodes {
        node.wait_until_serving().await;
    }
    wait_for_version(&cluster, "3.6.0", "3.6.0").await;
    let in_progress = "etcdserver: cluster has a downgrade job in progress";
    let from_three_six = "etcdserver: invalid downgrade target version";
    assert_eq!(downgrade(&cluster, 0, DowngradeAction::Enable, "3.5").await.unwrap_err(), in_progress);
    assert_eq!(downgrade(&cluster, 0, DowngradeAction::Enable, "3.6").await.unwrap_err(), from_three_six);
    cluster.nodes[1].put("still", "written").await;
    assert_eq!(downgrade(&cluster, 1, DowngradeAction::Cancel, "").await.as_deref(), Ok("3.6"));
    wait_for_version(&cluster, "3.7.0", "").await;
    cluster.wait_for_convergence().await;
    let metrics = cluster.nodes[0].test_dir.get(cluster.nodes[0].test_dir.client_port, "/metrics");
    for line in [
        "etcd_cluster_version{cluster_version=\"3.7\"} 1",
        "etcd_network_active_peers{Local=",
        "etcd_network_peer_sent_bytes_total{To=",
        "etcd_network_peer_received_bytes_total{From=\"0\"}",
        "etcd_server_is_learner 0",
        "etcd_server_learner_promote_successes 0",
    ] {
        assert!(metrics.contains(line), "{line} in\n{metrics}");
    }
}
