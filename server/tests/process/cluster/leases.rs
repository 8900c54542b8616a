//! Leases across failovers: they can be renewed through followers, never expire early, and expire late only within a
//! bound.

use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use pb::lease_client::LeaseClient;
use tokio_stream::wrappers::ReceiverStream;

use super::{Cluster, Node, PATIENCE};

const TTL: i64 = 3;

/// Renews a lease, retrying until it succeeds. Returns when the last request was sent, which is the earliest that the
/// new TTL can have started.
async fn renew(node: &Node, id: i64) -> Instant {
    let (mut client, began) = (LeaseClient::new(node.channel.clone()), Instant::now());
    loop {
        let (ask, requests) = tokio::sync::mpsc::channel(1);
        let asked = Instant::now();
        ask.send(pb::LeaseKeepAliveRequest { id }).await.unwrap();
        if let Ok(answers) = client.lease_keep_alive(ReceiverStream::new(requests)).await
            && let Ok(Some(answer)) = answers.into_inner().message().await
        {
            assert_eq!((answer.id, answer.ttl), (id, TTL), "{}", node.home.log());
            return asked;
        }
        assert!(began.elapsed() < PATIENCE, "{}", node.home.log());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Whether a key exists. Retries, because a read in flight fails when the leader changes.
async fn is_there(node: &Node, key: &'static str) -> bool {
    let began = Instant::now();
    loop {
        let range = pb::RangeRequest { key: key.into(), ..Default::default() };
        match node.kv().range(range).await {
            Ok(response) => return response.into_inner().count == 1,
            Err(refused) => assert!(began.elapsed() < PATIENCE, "{refused}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_renewed_through_a_follower_survives_the_leader_and_ends_in_time() {
    let mut cluster = Cluster::of(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let other = 3 - leader - follower;
    let mut granting = LeaseClient::new(cluster.nodes[other].channel.clone());
    for id in [7, 8] {
        granting.lease_grant(pb::LeaseGrantRequest { id, ttl: TTL }).await.unwrap();
    }
    for (key, lease) in [("held", 7), ("left", 8)] {
        let put = pb::PutRequest { key: key.into(), lease, ..Default::default() };
        cluster.nodes[follower].kv().put(put).await.unwrap();
    }
    let left = renew(&cluster.nodes[follower], 8).await;
    let began = Instant::now();
    let mut held = began;
    // Longer than the lease would last without renewals after the failover, which restarts its TTL.
    while began.elapsed() < Duration::from_secs(TTL as u64 + 6) {
        held = renew(&cluster.nodes[follower], 7).await;
        if cluster.nodes[leader].is_running() && Duration::from_secs(1) < began.elapsed() {
            cluster.nodes[leader].kill();
        }
        assert!(is_there(&cluster.nodes[other], "held").await);
        if !is_there(&cluster.nodes[other], "left").await {
            assert!(Duration::from_secs(TTL as u64) <= left.elapsed(), "gone after {:?}", left.elapsed());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let ttl = Duration::from_secs(TTL as u64);
    while is_there(&cluster.nodes[other], "held").await {
        // Allows for a tick, Raft replication and a busy machine. The new leader restarted the TTL before the last
        // renewal.
        assert!(held.elapsed() < ttl + Duration::from_secs(3), "there after {:?}", held.elapsed());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(ttl <= held.elapsed(), "gone after {:?}", held.elapsed());
    assert!(!is_there(&cluster.nodes[follower], "left").await);
    cluster.nodes[leader].start().await;
    cluster.agree().await;
}

/// A renewal forwarded to the hung leader times out after five seconds. The new leader would expire this lease before
/// then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_through_a_follower_does_not_wait_for_a_leader_that_hangs() {
    const SHORT: i64 = 2;
    let cluster = Cluster::of(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let mut client = LeaseClient::new(cluster.nodes[follower].channel.clone());
    client.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: SHORT }).await.unwrap();
    let (ask, requests) = tokio::sync::mpsc::channel(1);
    let mut answers = client.lease_keep_alive(ReceiverStream::new(requests)).await.unwrap().into_inner();
    cluster.nodes[leader].pause();
    ask.send(pb::LeaseKeepAliveRequest { id: 7 }).await.unwrap();
    let answer = answers.message().await;
    cluster.nodes[leader].signal(Signal::SIGCONT);
    assert_eq!(answer.unwrap().unwrap().ttl, SHORT, "{}", cluster.logs());
}

/// Each leader shuts down before the lease expires, and the next one uses the remaining TTL, in whole seconds. If each
/// leader restored the full TTL, the lease would never expire.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_ends_however_often_leaders_are_told_to_end() {
    let mut cluster = Cluster::of(3).await;
    let mut client = LeaseClient::new(cluster.nodes[0].channel.clone());
    let granted = Instant::now();
    client.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: TTL }).await.unwrap();
    let put = pb::PutRequest { key: "left".into(), lease: 7, ..Default::default() };
    cluster.nodes[0].kv().put(put).await.unwrap();
    for _ in 0..8 {
        let leader = cluster.leader().await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        if !is_there(&cluster.nodes[leader], "left").await {
            assert!(Duration::from_secs(TTL as u64) <= granted.elapsed(), "gone after {:?}", granted.elapsed());
            return;
        }
        cluster.nodes[leader].signal(Signal::SIGTERM);
        cluster.nodes[leader].ended();
        cluster.nodes[leader].start().await;
    }
    panic!("it is there after {:?}\n{}", granted.elapsed(), cluster.logs());
}
