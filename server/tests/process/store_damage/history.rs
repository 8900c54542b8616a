//! Repairs beside peers that have the same cluster ID and member IDs, but another history.

use std::fs;
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;

use crate::cluster::{Cluster, Node};

/// The WAL cannot rebuild the store, and members can be added without a wait.
const FLAGS: [&str; 2] = ["--snapshot-count=5", "--strict-reconfig-check=false"];

fn stop(node: &mut Node) {
    node.signal(Signal::SIGTERM);
    node.wait_for_exit();
}

async fn keys(node: &Node) -> Vec<bytes::Bytes> {
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    node.kv().range(all).await.unwrap().into_inner().kvs.into_iter().map(|kv| kv.key).collect()
}

async fn put_many(node: &Node, key: &str, count: usize) {
    for _ in 0..count {
        node.put(key, "value").await;
    }
}

/// Starts a member with this marker, and waits until it has refused a peer's store for `reason`.
async fn expect_refusal(node: &mut Node, marker: &str, reason: &str) {
    fs::remove_file(node.test_dir.directory.join("log")).unwrap();
    fs::write(node.test_dir.data_dir().join("member").join(marker), "").unwrap();
    node.spawn();
    let test_dir = &node.test_dir;
    test_dir.wait_until("no refusal", || test_dir.log().contains(reason) || test_dir.log().contains("repaired the"));
    assert!(!test_dir.log().contains("repaired the"), "{}", test_dir.log());
}

/// Members 1 and 2 continue the old cluster. Member 0 is forced, and gets the new members 3 and 4, which are stopped.
async fn split_history() -> Cluster {
    let mut cluster = Cluster::start_with_flags(3, &FLAGS).await;
    put_many(&cluster.nodes[0], "shared", 10).await;
    cluster.nodes[0].kill();
    put_many(&cluster.nodes[1], "old", 40).await;
    cluster.nodes[1..].iter_mut().for_each(Node::kill);

    let entries: Vec<_> = cluster.nodes.iter().map(|node| node.test_dir.initial_cluster_entry()).collect();
    let survivor = &mut cluster.nodes[0];
    survivor.test_dir.force_new_cluster();
    survivor.start().await;
    survivor.test_dir.set_initial_cluster(&entries.join(","), "new");
    survivor.test_dir.add_args(&FLAGS);
    for new in [3, 4] {
        cluster.add(0, false).await;
        cluster.nodes[new].wait_until_serving().await;
    }
    cluster.nodes[0].put("new", "value").await;
    cluster.nodes[0].kill();
    cluster.nodes[3..].iter_mut().for_each(Node::kill);
    cluster.nodes[1..3].iter_mut().for_each(Node::spawn);
    cluster.nodes[1].wait_until_serving().await;
    cluster.nodes[2].wait_until_serving().await;
    cluster
}

async fn expect_repair_from_new_members(cluster: &mut Cluster) {
    cluster.nodes[3..].iter_mut().for_each(Node::spawn);
    cluster.nodes[0].wait_until_serving().await;
    assert_eq!(keys(&cluster.nodes[0]).await, ["new", "shared"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_survivor_repairs_its_store_and_its_wal_only_from_the_new_cluster() {
    for marker in ["corrupt", "wal-corrupt"] {
        let mut cluster = split_history().await;
        expect_refusal(&mut cluster.nodes[0], marker, "it has another history").await;
        expect_repair_from_new_members(&mut cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_survivor_ignores_its_removal_from_the_old_cluster_during_a_repair() {
    let mut cluster = split_history().await;
    let list = cluster.nodes[1].cluster().member_list(pb::MemberListRequest::default()).await.unwrap().into_inner();
    let survivor = list.members.iter().find(|member| member.name == "m0").unwrap();
    cluster.remove(1, survivor.id).await;
    expect_refusal(&mut cluster.nodes[0], "corrupt", "it has removed this member").await;
    expect_repair_from_new_members(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_survivor_follows_an_unknown_leader_only_of_its_own_cluster() {
    let mut cluster = split_history().await;
    let (old_leader, new_leader) = (5, 6);
    // Each cluster adds a member while the survivor is down, and makes it the leader.
    let id = cluster.add(1, false).await;
    cluster.nodes[old_leader].wait_until_serving().await;
    // Each transfer raises the old cluster's term, which must exceed the survivor's.
    for to in [1, 2, 1, 2, 1, 2, old_leader] {
        move_leader(&cluster, &[1, 2, old_leader], to).await;
    }
    cluster.nodes[0].spawn();
    cluster.nodes[0].test_dir.wait_for_log("a member that this cluster has never added").await;
    assert!(cluster.nodes[0].test_dir.log().contains(&format!("{id:x}")));
    for node in [0, 1, 2, old_leader] {
        cluster.nodes[node].kill();
    }

    for node in &mut cluster.nodes[3..5] {
        node.test_dir.add_args(&FLAGS);
        node.spawn();
    }
    cluster.nodes[3].wait_until_serving().await;
    cluster.nodes[4].wait_until_serving().await;
    cluster.add(3, false).await;
    cluster.nodes[new_leader].wait_until_serving().await;
    move_leader(&cluster, &[3, 4, new_leader], new_leader).await;
    cluster.nodes[0].start().await;
    assert_eq!(keys(&cluster.nodes[0]).await, ["new", "shared"]);
}

async fn move_leader(cluster: &Cluster, members: &[usize], to: usize) {
    let target_id = cluster.nodes[to].id().await;
    for _ in 0..100 {
        for member in members {
            if cluster.nodes[*member].maintenance().move_leader(pb::MoveLeaderRequest { target_id }).await.is_ok() {
                return;
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("leadership did not move: {}", cluster.logs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_of_wiped_peers_does_not_replace_committed_entries() {
    let mut cluster = Cluster::start_with_flags(3, &FLAGS).await;
    // The wiped members start over with the first terms.
    for _ in 0..8 {
        let leader = cluster.leader().await;
        let target_id = cluster.nodes[(leader + 1) % 3].id().await;
        let _ = cluster.nodes[leader].maintenance().move_leader(pb::MoveLeaderRequest { target_id }).await;
    }
    put_many(&cluster.nodes[0], "old", 10).await;
    stop(&mut cluster.nodes[0]);
    for node in &mut cluster.nodes[1..] {
        node.kill();
        fs::remove_dir_all(node.test_dir.data_dir()).unwrap();
    }
    cluster.nodes[1..].iter_mut().for_each(Node::spawn);
    cluster.nodes[1].wait_until_serving().await;
    put_many(&cluster.nodes[1], "new", 50).await;
    expect_refusal(&mut cluster.nodes[0], "corrupt", "was it wiped or restored?").await;
}
