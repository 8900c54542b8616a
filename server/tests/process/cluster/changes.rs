//! Tests the checks before a membership change, when changes arrive together or the members' flags differ.

use detcd_proto::etcdserverpb as pb;
use futures_util::future::join_all;

use super::{Cluster, Node, TIMEOUT};

const UNHEALTHY: &str = "etcdserver: unhealthy cluster";

/// Adds a member that never starts.
async fn add(via: &Node, number: usize, is_learner: bool) -> Result<(), String> {
    let request = pb::MemberAddRequest { peer_ur_ls: vec![format!("http://127.0.0.1:{number}")], is_learner };
    via.cluster().member_add(request).await.map(drop).map_err(|status| status.message().to_owned())
}

async fn member_count(via: &Node) -> usize {
    via.cluster().member_list(pb::MemberListRequest { linearizable: true }).await.unwrap().into_inner().members.len()
}

/// Waits until each member has been connected to the others for long enough to accept a change.
async fn wait_until_healthy(cluster: &Cluster) {
    let started = std::time::Instant::now();
    for node in &cluster.nodes {
        // Apply rejects the peer URL of an existing member, so the probe changes nothing.
        let probe = pb::MemberAddRequest { peer_ur_ls: vec![node.test_dir.peer_url()], is_learner: false };
        while node.cluster().member_add(probe.clone()).await.unwrap_err().message() == UNHEALTHY {
            assert!(started.elapsed() < TIMEOUT, "{}", cluster.logs());
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_additions_do_not_cost_the_quorum() {
    let cluster = Cluster::start(3).await;
    wait_until_healthy(&cluster).await;
    let leader = cluster.leader().await;
    let entry_members = [0, 0, 0, 0, 1, 2].map(|offset| &cluster.nodes[(leader + offset) % 3]);
    let results = join_all(entry_members.into_iter().zip(1..).map(|(via, number)| add(via, number, false))).await;
    // Three started members are a quorum of five, but not of six.
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 2, "{results:?}");
    assert_eq!(member_count(&cluster.nodes[0]).await, 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_voter_is_never_removed() {
    let cluster = Cluster::start_with_flags(2, &["--strict-reconfig-check=false"]).await;
    let leader = &cluster.nodes[cluster.leader().await];
    let follower = &cluster.nodes[cluster.follower().await];
    let ids = [follower.id().await, leader.id().await];
    join_all(ids.map(|id| async move { leader.cluster().member_remove(pb::MemberRemoveRequest { id }).await })).await;
    let started = std::time::Instant::now();
    loop {
        let list = pb::MemberListRequest { linearizable: true };
        let lists =
            join_all([leader, follower].map(|node| async move { node.cluster().member_list(list).await })).await;
        if lists.into_iter().flatten().any(|list| list.into_inner().members.len() == 1) {
            return;
        }
        assert!(started.elapsed() < TIMEOUT, "no member is left: {}", cluster.logs());
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_different_learner_limits_stay_consistent() {
    let mut limits = [2, 2, 1].into_iter();
    let mut cluster = Cluster::start_with(3, |node| {
        let limit = format!("--max-learners={}", limits.next().unwrap());
        node.test_dir.add_args(&[&limit, "--strict-reconfig-check=false"]);
        node.spawn();
    })
    .await;
    add(&cluster.nodes[0], 1, true).await.unwrap();
    let too_many = "etcdserver: too many learner members in cluster";
    assert_eq!(add(&cluster.nodes[0], 2, true).await, Err(too_many.to_owned()), "the lowest limit counts");

    // A member that is down cannot report its limit. It applies the change with the limit in the entry.
    cluster.nodes[2].kill();
    cluster.nodes[0].put("leader", "elected").await;
    add(&cluster.nodes[0], 2, true).await.unwrap();
    cluster.nodes[2].start().await;
    for node in &cluster.nodes {
        assert_eq!(member_count(node).await, 5);
    }
}
