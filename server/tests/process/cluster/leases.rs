//! Leases across failovers: they can be renewed through followers, never expire early, and expire late only within a
//! bound.

use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use pb::lease_client::LeaseClient;
use tokio_stream::wrappers::ReceiverStream;

use super::{Cluster, Node, TIMEOUT};

const TTL: i64 = 3;

/// Renews a lease, retrying until it succeeds. Returns when the last request was sent, which is the earliest that the
/// new TTL can have started.
async fn renew(node: &Node, id: i64) -> Instant {
    let (mut client, started) = (LeaseClient::new(node.channel.clone()), Instant::now());
    loop {
        let (sender, requests) = tokio::sync::mpsc::channel(1);
        let sent_at = Instant::now();
        sender.send(pb::LeaseKeepAliveRequest { id }).await.unwrap();
        if let Ok(responses) = client.lease_keep_alive(ReceiverStream::new(requests)).await
            && let Ok(Some(response)) = responses.into_inner().message().await
        {
            assert_eq!((response.id, response.ttl), (id, TTL), "{}", node.test_dir.log());
            return sent_at;
        }
        assert!(started.elapsed() < TIMEOUT, "{}", node.test_dir.log());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Whether a key exists. Retries, because a read in flight fails when the leader changes.
async fn key_exists(node: &Node, key: &'static str) -> bool {
    let started = Instant::now();
    loop {
        let range = pb::RangeRequest { key: key.into(), ..Default::default() };
        match node.kv().range(range).await {
            Ok(response) => return response.into_inner().count == 1,
            Err(status) => assert!(started.elapsed() < TIMEOUT, "{status}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_renewed_via_follower_survives_failover_and_expires_on_time() {
    let mut cluster = Cluster::start(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let other = 3 - leader - follower;
    let mut client = LeaseClient::new(cluster.nodes[other].channel.clone());
    for id in [7, 8] {
        client.lease_grant(pb::LeaseGrantRequest { id, ttl: TTL }).await.unwrap();
    }
    for (key, lease) in [("held", 7), ("left", 8)] {
        let put = pb::PutRequest { key: key.into(), lease, ..Default::default() };
        cluster.nodes[follower].kv().put(put).await.unwrap();
    }
    let abandoned_at = renew(&cluster.nodes[follower], 8).await;
    let started = Instant::now();
    let mut renewed_at = started;
    // Longer than the lease would last without renewals after the failover, which restarts its TTL.
    while started.elapsed() < Duration::from_secs(TTL as u64 + 6) {
        renewed_at = renew(&cluster.nodes[follower], 7).await;
        if cluster.nodes[leader].is_running() && Duration::from_secs(1) < started.elapsed() {
            cluster.nodes[leader].kill();
        }
        assert!(key_exists(&cluster.nodes[other], "held").await);
        if !key_exists(&cluster.nodes[other], "left").await {
            assert!(
                Duration::from_secs(TTL as u64) <= abandoned_at.elapsed(),
                "expired after {:?}",
                abandoned_at.elapsed()
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let ttl = Duration::from_secs(TTL as u64);
    while key_exists(&cluster.nodes[other], "held").await {
        // Allows for a tick, Raft replication and a busy machine. The new leader restarted the TTL before the last
        // renewal.
        assert!(renewed_at.elapsed() < ttl + Duration::from_secs(3), "not expired after {:?}", renewed_at.elapsed());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(ttl <= renewed_at.elapsed(), "expired after {:?}", renewed_at.elapsed());
    assert!(!key_exists(&cluster.nodes[follower], "left").await);
    cluster.nodes[leader].start().await;
    cluster.wait_for_convergence().await;
}

/// A renewal forwarded to the hung leader times out after five seconds. The new leader would expire this lease before
/// then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_renewal_does_not_wait_for_hung_leader() {
    const SHORT_TTL: i64 = 2;
    let cluster = Cluster::start(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let mut client = LeaseClient::new(cluster.nodes[follower].channel.clone());
    client.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: SHORT_TTL }).await.unwrap();
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    let mut responses = client.lease_keep_alive(ReceiverStream::new(requests)).await.unwrap().into_inner();
    cluster.nodes[leader].pause();
    sender.send(pb::LeaseKeepAliveRequest { id: 7 }).await.unwrap();
    let response = responses.message().await;
    cluster.nodes[leader].signal(Signal::SIGCONT);
    assert_eq!(response.unwrap().unwrap().ttl, SHORT_TTL, "{}", cluster.logs());
}

/// Each leader shuts down before the lease expires, and the next one uses the remaining TTL, in whole seconds. If each
/// leader restored the full TTL, the lease would never expire.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_expires_despite_repeated_graceful_leader_restarts() {
    let mut cluster = Cluster::start(3).await;
    let mut client = LeaseClient::new(cluster.nodes[0].channel.clone());
    let granted_at = Instant::now();
    client.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: TTL }).await.unwrap();
    let put = pb::PutRequest { key: "left".into(), lease: 7, ..Default::default() };
    cluster.nodes[0].kv().put(put).await.unwrap();
    for _ in 0..8 {
        let leader = cluster.leader().await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        if !key_exists(&cluster.nodes[leader], "left").await {
            assert!(
                Duration::from_secs(TTL as u64) <= granted_at.elapsed(),
                "expired after {:?}",
                granted_at.elapsed()
            );
            return;
        }
        cluster.nodes[leader].signal(Signal::SIGTERM);
        cluster.nodes[leader].wait_for_exit();
        cluster.nodes[leader].start().await;
    }
    panic!("the lease has not expired after {:?}\n{}", granted_at.elapsed(), cluster.logs());
}

/// Each first renewal after a transfer used to commit an entry of its own to clear its checkpoint.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_renewals_share_entries_and_keep_their_order() {
    const LEASES: i64 = 600;
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (old, new) = (&cluster.nodes[leader], &cluster.nodes[(leader + 1) % 3]);
    let ttl_of = |id| if id % 100 == 0 { 0 } else { 1_000 + id };
    let grants = (1..=LEASES).filter(|id| ttl_of(*id) != 0).map(async |id| {
        LeaseClient::new(old.channel.clone()).lease_grant(pb::LeaseGrantRequest { id, ttl: ttl_of(id) }).await.unwrap()
    });
    futures_util::future::join_all(grants).await;
    old.maintenance().move_leader(pb::MoveLeaderRequest { target_id: new.id().await }).await.unwrap();
    new.put("settled", "").await;
    for (node, ids) in [(new, 1..=LEASES / 2), (old, LEASES / 2..=LEASES)] {
        let index = new.status().await.unwrap().raft_index;
        let ids = ids.clone().rev().chain(ids);
        let requests = tokio_stream::iter(ids.clone().map(|id| pb::LeaseKeepAliveRequest { id }));
        let mut responses =
            LeaseClient::new(node.channel.clone()).lease_keep_alive(requests).await.unwrap().into_inner();
        for id in ids {
            let response = responses.message().await.unwrap().unwrap();
            assert_eq!((response.id, response.ttl), (id, ttl_of(id)));
        }
        assert_eq!(responses.message().await.unwrap(), None);
        let entries = new.status().await.unwrap().raft_index - index;
        assert!(entries < 50, "{entries} entries");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_passes_on_the_warning_about_a_stale_list() {
    let mut cluster = Cluster::start(2).await;
    cluster.nodes[1].kill();
    let test_dir = &cluster.nodes[0].test_dir;
    let response = test_dir.request(test_dir.client_port, "POST /v3/lease/leases", "", b"{}");
    assert!(response.to_lowercase().contains("grpc-metadata-detcd-warning: the list of leases"), "{response}");
}
