//! Tests that a lease keeps the TTL that its client was told, whichever member leads.

use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use pb::lease_client::LeaseClient;

use super::{Cluster, Node};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minimum_ttl_of_the_granting_member_holds_on_a_leader_with_a_lower_one() {
    let mut election_timeouts = [1_000, 20_000].into_iter();
    let cluster = Cluster::start_with(2, |node| {
        node.test_dir.add_args(&[&format!("--election-timeout={}", election_timeouts.next().unwrap())]);
        node.spawn();
    })
    .await;
    let target_id = cluster.nodes[0].id().await;
    cluster.nodes[cluster.leader().await].maintenance().move_leader(pb::MoveLeaderRequest { target_id }).await.unwrap();
    let mut leases = LeaseClient::new(cluster.nodes[1].channel.clone());
    let granted = leases.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 1 }).await.unwrap().into_inner();
    let on_leader = leases.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 7, keys: false }).await.unwrap();
    assert_eq!((granted.ttl, on_leader.into_inner().granted_ttl), (30, 30));
}

async fn remaining_ttl(node: &Node, id: i64) -> i64 {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    LeaseClient::new(node.channel.clone()).lease_time_to_live(request).await.unwrap().into_inner().ttl
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remaining_ttl_survives_a_transfer_and_does_not_run_during_downtime() {
    const DOWNTIME_SECONDS: i64 = 6;
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let transferee = (leader + 1) % 3;
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 100 };
    LeaseClient::new(cluster.nodes[leader].channel.clone()).lease_grant(grant).await.unwrap();
    tokio::time::sleep(Duration::from_secs(4)).await;

    let target_id = cluster.nodes[transferee].id().await;
    cluster.nodes[leader].maintenance().move_leader(pb::MoveLeaderRequest { target_id }).await.unwrap();
    let after_transfer = remaining_ttl(&cluster.nodes[transferee], 7).await;
    assert!(after_transfer <= 97, "the transfer reset the TTL to {after_transfer}");

    let stopped_at = Instant::now();
    cluster.nodes.iter_mut().for_each(Node::kill);
    tokio::time::sleep(Duration::from_secs(DOWNTIME_SECONDS as u64)).await;
    cluster.nodes.iter_mut().for_each(Node::spawn);
    for node in &mut cluster.nodes {
        node.wait_until_serving().await;
    }
    let after_restart = remaining_ttl(&cluster.nodes[0], 7).await;
    let uptime = stopped_at.elapsed().as_secs() as i64 - DOWNTIME_SECONDS;
    assert!(after_transfer - uptime - 2 <= after_restart, "the TTL fell from {after_transfer} to {after_restart}");
}
