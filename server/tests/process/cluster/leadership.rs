//! Tests leadership transfer on request and on SIGTERM, and a member that has lost quorum.

use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use tonic::Code;

use super::Cluster;
use super::load::Load;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_on_request_and_on_sigterm() {
    let mut cluster = Cluster::start(3).await;
    let load = Load::start(&cluster, 0);
    for _ in 0..3 {
        let (leader, target) = (cluster.leader().await, cluster.follower().await);
        let request = pb::MoveLeaderRequest { target_id: cluster.nodes[target].id().await };
        let status = cluster.nodes[target].maintenance().move_leader(request).await.unwrap_err();
        assert_eq!((status.code(), status.message()), (Code::FailedPrecondition, "etcdserver: not leader"));
        let response = cluster.nodes[leader].maintenance().move_leader(request).await.unwrap();
        assert_eq!(response.into_inner(), pb::MoveLeaderResponse { header: None }, "no header, like etcd");
        assert_eq!(cluster.leader_except(Some(leader)).await, target);
        cluster.nodes[leader].test_dir.wait_for_log("leadership transfer starting").await;
        load.wait_for_writes(20).await;
    }
    let unknown = pb::MoveLeaderRequest { target_id: 1 };
    let status = cluster.nodes[cluster.leader().await].maintenance().move_leader(unknown).await.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::FailedPrecondition, "etcdserver: bad leader transferee"));

    let leader = cluster.leader().await;
    let signalled_at = Instant::now();
    cluster.nodes[leader].signal(Signal::SIGTERM);
    let next = cluster.leader_except(Some(leader)).await;
    // Faster than failure detection, which takes at least one election timeout (1 s).
    assert!(signalled_at.elapsed() < Duration::from_millis(900), "the transfer took {:?}", signalled_at.elapsed());
    cluster.nodes[next].put("after", "the leader").await;
    let status = cluster.nodes[leader].wait_for_exit();
    assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(Signal::SIGTERM as i32));
    cluster.nodes[leader].start().await;
    load.check(&cluster).await;
}

/// Returns the leader and its other follower too.
async fn start_with_longest_connected_follower_paused() -> (Cluster, usize, usize) {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (longest_connected, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.nodes[other].signal(Signal::SIGTERM);
    cluster.nodes[other].wait_for_exit();
    cluster.nodes[other].start().await;
    cluster.nodes[longest_connected].pause();
    (cluster, leader, other)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_tries_another_transferee_if_the_first_hangs() {
    let (mut cluster, leader, other) = start_with_longest_connected_follower_paused().await;
    cluster.nodes[other].put("k", "v").await;
    cluster.nodes[leader].signal(Signal::SIGTERM);
    cluster.nodes[leader].wait_for_exit();
    let log = cluster.nodes[leader].test_dir.log();
    assert!(log.contains("leadership transfer finished"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_does_not_wait_for_an_unresponsive_follower() {
    let (mut cluster, leader, other) = start_with_longest_connected_follower_paused().await;
    // Longer than half an election timeout, but the paused member still counts as connected.
    tokio::time::sleep(Duration::from_secs(1)).await;
    grant_lease(&cluster.nodes[other]).await;
    let transferee = format!("{:x}", cluster.nodes[other].id().await);
    cluster.nodes[leader].signal(Signal::SIGTERM);
    cluster.nodes[leader].wait_for_exit();
    let log = cluster.nodes[leader].test_dir.log();
    assert!(log.contains("skipped lease TTL checkpoint: peer is unresponsive"), "{log}");
    let first_attempt = log.lines().find(|line| line.contains("leadership transfer starting"));
    assert!(first_attempt.is_some_and(|line| line.contains(&transferee)), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_leader_does_not_take_its_followers_for_unresponsive() {
    let mut cluster = Cluster::start_with_flags(3, &["--election-timeout=4000"]).await;
    let leader = cluster.leader().await;
    let node = &mut cluster.nodes[leader];
    grant_lease(node).await;
    // A pending acknowledgement would end a follower's silence.
    tokio::time::sleep(Duration::from_millis(250)).await;
    node.pause();
    // Longer than half an election timeout.
    tokio::time::sleep(Duration::from_millis(2_100)).await;
    node.signal(Signal::SIGTERM);
    node.signal(Signal::SIGCONT);
    node.wait_for_exit();
    let log = node.test_dir.log();
    assert!(log.contains("leadership transfer starting") && !log.contains("peer is unresponsive"), "{log}");
}

async fn grant_lease(node: &super::Node) {
    let request = pb::LeaseGrantRequest { ttl: 600, id: 0 };
    pb::lease_client::LeaseClient::new(node.channel.clone()).lease_grant(request).await.unwrap();
}

/// This happens when all members get SIGTERM at the same time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_stops_waiting_for_transfer_once_leadership_is_lost() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for other in (0..3).filter(|other| *other != leader) {
        cluster.nodes[other].pause();
    }
    cluster.nodes[leader].signal(Signal::SIGTERM);
    cluster.nodes[leader].wait_for_exit();
    let log = cluster.nodes[leader].test_dir.log();
    assert!(log.contains("failed to transfer leadership") && !log.contains("leadership: timed out"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_quorum_writes_time_out_and_serializable_reads_succeed() {
    let cluster = Cluster::start(3).await;
    let isolated = cluster.follower().await;
    let node = &cluster.nodes[isolated];
    node.put("k", "before").await;
    let others = || (0..3).filter(|other| *other != isolated);
    for other in others() {
        cluster.nodes[other].pause();
    }
    let range = |serializable| pb::RangeRequest { key: "k".into(), serializable, ..Default::default() };
    // A write that timed out may still be applied once quorum returns, so use a key that the test never reads.
    let put = |value: &'static str| pb::PutRequest { key: "late".into(), value: value.into(), ..Default::default() };
    let (mut forwarding, mut waiting, mut reading) = (node.kv(), node.kv(), node.kv());
    let sent_at = Instant::now();
    let leaderless = async {
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        waiting.put(put("never proposed")).await
    };
    let (forwarded, unproposed, read) =
        tokio::join!(forwarding.put(put("to a leader that is gone")), leaderless, reading.range(range(false)));
    // Each put waits for the request timeout: 5 s plus two election timeouts. The second one starts 2.5 s later.
    assert!(Duration::from_millis(9_400) < sent_at.elapsed(), "the requests took only {:?}", sent_at.elapsed());
    let code_and_message = |status: tonic::Status| (status.code(), status.message().to_owned());
    let timed_out = (Code::Unavailable, "etcdserver: request timed out".to_owned());
    assert_eq!(code_and_message(forwarded.unwrap_err()), timed_out);
    assert_eq!(
        code_and_message(unproposed.unwrap_err()),
        (Code::DeadlineExceeded, "context deadline exceeded".to_owned())
    );
    assert_eq!(code_and_message(read.unwrap_err()), timed_out, "a read waits for the next leader");
    let local = node.kv().range(range(true)).await.unwrap().into_inner();
    assert_eq!(local.kvs[0].value, "before");
    for other in others() {
        cluster.nodes[other].signal(Signal::SIGCONT);
    }
    // The resumed leader can commit a put while another member already campaigns. Once every member has applied a put,
    // and all of them the last one, no such campaign is left to interrupt a read.
    for node in &cluster.nodes {
        node.put("k", "after").await;
    }
    cluster.wait_for_convergence().await;
    for node in &cluster.nodes {
        let read = node.kv().range(range(false)).await.unwrap_or_else(|status| panic!("{status}: {}", cluster.logs()));
        assert_eq!(read.into_inner().kvs[0].value, "after");
    }
}

/// The election timeout is longer than the test waits for a leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_leader_is_replaced_without_an_election_timeout() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    // Only the followers get the long timeout, so that the first election does not depend on it.
    for follower in [(leader + 1) % 3, (leader + 2) % 3] {
        let node = &mut cluster.nodes[follower];
        node.kill();
        node.test_dir.add_args(&["--election-timeout=50000", "--initial-election-tick-advance=false"]);
        let streams = |node: &super::Node| node.test_dir.log().matches("established TCP streaming").count();
        let (before, started) = (streams(node), Instant::now());
        node.start().await;
        // Two streams in each direction, with each of two peers.
        while streams(node) < before + 8 {
            assert!(started.elapsed() < super::TIMEOUT, "{}", node.test_dir.log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    cluster.nodes[leader].put("before", "the kill").await;
    cluster.nodes[leader].kill();
    cluster.nodes[cluster.leader().await].put("after", "the kill").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_leader_tries_again_after_the_transferee_was_too_slow() {
    let cluster = Cluster::start(3).await;
    let (leader, target) = (&cluster.nodes[cluster.leader().await], &cluster.nodes[cluster.follower().await]);
    let request = pb::MoveLeaderRequest { target_id: target.id().await };
    target.pause();
    leader.put("missed", "by the transferee").await;
    let mut maintenance = leader.maintenance();
    let transfer = tokio::spawn(async move { maintenance.move_leader(request).await });
    leader.test_dir.wait_for_log("leadership transfer starting").await;
    // This write waits until the first attempt is aborted.
    leader.put("held", "until then").await;
    target.signal(Signal::SIGCONT);
    tokio::time::timeout(Duration::from_secs(30), transfer).await.expect("no second attempt").unwrap().unwrap();
}
