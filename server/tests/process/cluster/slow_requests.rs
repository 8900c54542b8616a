//! Tests that slow requests are logged with their cause.

use std::time::Duration;

use nix::sys::signal::Signal;

use super::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_put_log_attributes_delay_to_other_members() {
    let cluster = Cluster::start_with_flags(2, &["--election-timeout=5000"]).await;
    let index = cluster.leader().await;
    let (leader, follower) = (&cluster.nodes[index], &cluster.nodes[1 - index]);
    follower.pause();
    tokio::join!(leader.put("a", "b"), async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        follower.signal(Signal::SIGCONT);
    });
    let log = leader.test_dir.log();
    let line = log.lines().find(|line| line.contains("KV/Put")).unwrap_or_else(|| panic!("{log}"));
    for part in [r#""remote":"127.0.0.1:"#, r#""phases":"other members "#, "log sync ", r#""hint":"other members or"#] {
        assert!(line.contains(part), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposal_abandoned_by_client_counts_as_failed() {
    let mut cluster = Cluster::start(2).await;
    cluster.nodes[1].kill();
    let test_dir = &cluster.nodes[0].test_dir;
    let failed = || {
        crate::monitoring::value(&test_dir.get(test_dir.client_port, "/metrics"), "etcd_server_proposals_failed_total")
    };
    let before = failed();
    test_dir.request(test_dir.client_port, "POST /v3/kv/put", "Grpc-Timeout: 1S\r\n", br#"{"key":"YQ=="}"#);
    test_dir.wait_for_log(r#""phases":"unanswered "#).await;
    assert!(before < failed());
}
