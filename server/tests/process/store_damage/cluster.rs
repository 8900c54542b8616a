//! A corrupt key in the store of a cluster member.

use std::process::Command;

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use tonic::{Code, Status};

use super::campaign::copy_dir;
use super::{SHORT_WAL, commit_to_stable_pages, replace_in_store, store_file};
use crate::cluster::{Cluster, Node};

/// Starts three members whose stores all hold the value.
async fn start(flags: &[&str]) -> Cluster {
    let cluster = Cluster::start_with_flags(3, &[&SHORT_WAL, flags].concat()).await;
    cluster.nodes[0].put("account", "balance=1000").await;
    commit_to_stable_pages(&cluster).await;
    for node in &cluster.nodes {
        node.test_dir.wait_for_log("saved snapshot to disk").await;
    }
    cluster
}

async fn balance(node: &Node) -> Result<bytes::Bytes, Status> {
    let response = node.kv().range(pb::RangeRequest { key: "account".into(), ..Default::default() }).await?;
    Ok(response.into_inner().kvs.remove(0).value)
}

async fn assert_repaired(node: &mut Node, repairs: usize) {
    node.test_dir.wait_for_log("repaired the store").await;
    node.wait_until_serving().await;
    assert_eq!(balance(node).await.unwrap(), "balance=1000");
    node.test_dir.wait_for_metric(&format!("\netcd_store_repairs_total {repairs}\n")).await;
    assert_eq!(node.status().await.unwrap().errors, [""; 0]);
    assert!(!node.test_dir.data_dir().join("member/corrupt").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_and_repairs_itself() {
    let mut cluster = start(&[]).await;
    let leader = cluster.leader().await;
    let node = &mut cluster.nodes[leader];
    let id = node.id().await;
    replace_in_store(&node.test_dir, "account", "Account");
    assert_eq!(balance(node).await.unwrap_err().code(), Code::Unavailable);
    assert_repaired(node, 1).await;
    assert_eq!(node.id().await, id);
    assert!(node.test_dir.log().contains("leadership transfer finished"), "{}", node.test_dir.log());
    let kept = std::fs::read(node.test_dir.data_dir().join("member/corrupt.mdb")).unwrap();
    assert!(kept.windows(7).any(|window| window == b"Account"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_finds_corruption_that_no_client_reads() {
    let mut cluster = start(&["--store-scrub-interval=300ms"]).await;
    let node = &mut cluster.nodes[1];
    node.test_dir.wait_for_metric("\netcd_store_scrub_progress_ratio 1\n").await;
    replace_in_store(&node.test_dir, "account", "Account");
    assert_repaired(node, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_members_wait_for_the_only_good_one() {
    let mut cluster = start(&[]).await;
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    // A crash could leave its store behind the others' WAL snapshots, and without a quorum it cannot catch up.
    cluster.nodes[2].signal(Signal::SIGTERM);
    cluster.nodes[2].wait_for_exit();
    for node in &mut cluster.nodes[..2] {
        replace_in_store(&node.test_dir, "account", "Account");
        node.spawn();
    }
    for Node { test_dir, .. } in &cluster.nodes[..2] {
        test_dir.wait_for_log("its store is corrupt and is being repaired").await;
        assert!(test_dir.get(test_dir.client_port, "/livez").starts_with("HTTP/1.1 200"));
        assert!(test_dir.get(test_dir.client_port, "/readyz").starts_with("HTTP/1.1 503"));
        test_dir.wait_for_metric("\netcd_store_corrupt 1\n").await;
        assert!(!test_dir.data_dir().join("member/corrupt.mdb").exists(), "nothing is replaced without a good copy");
    }
    cluster.nodes[2].spawn();
    for node in &mut cluster.nodes[..2] {
        assert_repaired(node, 1).await;
    }
}

/// A power cut can lose the commit index, and the other member of two cannot vote before it is repaired.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair_finishes_if_the_only_peer_has_lost_its_commit_index() {
    // The leader must not step down while its follower is paused.
    let mut cluster = Cluster::start_with_flags(2, &["--snapshot-count=1", "--election-timeout=5000"]).await;
    let leader = cluster.leader().await;
    let [intact, corrupt] = cluster.nodes.get_disjoint_mut([leader, 1 - leader]).unwrap();
    corrupt.put("account", "balance=1000").await;
    corrupt.pause();
    // One of any two entries gets a snapshot record.
    let keys = ["uncommitted-1", "uncommitted-2"];
    for key in keys {
        let (mut client, request) = (intact.kv(), pb::PutRequest { key: key.into(), ..Default::default() });
        tokio::spawn(async move { client.put(request).await });
    }
    let (data_dir, image) = (intact.test_dir.data_dir(), intact.test_dir.directory.join("image"));
    let wal = data_dir.join("member/wal");
    intact.test_dir.wait_until("the puts are not in the WAL", || {
        keys.iter().all(|key| Command::new("grep").args(["-rq", key]).arg(&wal).status().unwrap().success())
    });
    let committed = intact.status().await.unwrap().raft_index;
    intact.pause();
    copy_dir(&data_dir, &image);
    intact.signal(Signal::SIGCONT);
    corrupt.signal(Signal::SIGCONT);
    let has_snapshot = |index| corrupt.test_dir.log().contains(&format!(r#""snapshot-index":{index}"#));
    corrupt.test_dir.wait_until("no new snapshot", || (committed + 1..committed + 10).any(has_snapshot));
    corrupt.kill();
    intact.kill();

    std::fs::remove_dir_all(&data_dir).unwrap();
    std::fs::rename(&image, &data_dir).unwrap();
    replace_in_store(&corrupt.test_dir, "account", "Account");
    for node in [&mut *intact, &mut *corrupt] {
        node.test_dir.add_args(&["--election-timeout=1000"]);
        node.spawn();
    }
    assert_repaired(corrupt, 1).await;
    assert!(corrupt.test_dir.log().contains("its store is too far behind"), "{}", corrupt.test_dir.log());
    intact.wait_until_serving().await;
    cluster.wait_for_convergence().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fourth_repair_within_an_hour_waits() {
    let mut cluster = start(&[]).await;
    let node = &mut cluster.nodes[2];
    for repairs in 1..=4 {
        node.signal(Signal::SIGTERM);
        node.wait_for_exit();
        std::fs::write(node.test_dir.data_dir().join("member/corrupt"), "").unwrap();
        node.spawn();
        if repairs < 4 {
            assert_repaired(node, repairs).await;
        }
    }
    node.test_dir.wait_for_log("too many store repairs").await;
    node.test_dir.wait_for_metric("\netcd_store_repairs_total 3\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_is_not_sent_to_a_caller_that_only_claims_to_be_a_member() {
    let cluster = start(&[]).await;
    let header = cluster.nodes[1].status().await.unwrap().header.unwrap();
    let headers = format!(
        "X-Etcd-Cluster-ID: {:x}\r\nX-Server-From: {:x}\r\nX-Detcd-Applied-Min: 0\r\nX-Detcd-Repair-Token: ab\r\n",
        header.cluster_id, header.member_id
    );
    let test_dir = &cluster.nodes[0].test_dir;
    for line in ["GET /members/store", "GET /members/row?AAAAAAAAAAJfAAAAAAAAAAA", "POST /members/raft-state"] {
        let response = test_dir.request(test_dir.peer_port, line, &headers, b"");
        assert!(response.starts_with("HTTP/1.1 503") && response.contains("does not confirm"), "{response}");
    }
}

/// A page of a mapped file that is cut off raises the same signal as one that the disk cannot read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passing_read_error_on_all_members_needs_only_a_restart() {
    let mut cluster = start(&["--store-scrub-interval=100ms"]).await;
    cluster.nodes.iter().for_each(Node::pause);
    for node in &mut cluster.nodes {
        let path = store_file(&node.test_dir);
        let contents = std::fs::read(&path).unwrap();
        std::fs::write(&path, "").unwrap();
        node.signal(Signal::SIGCONT);
        node.wait_for_exit();
        assert!(node.test_dir.data_dir().join("member/corrupt").exists());
        std::fs::write(&path, contents).unwrap();
    }
    cluster.nodes.iter_mut().for_each(Node::spawn);
    for node in &mut cluster.nodes {
        node.wait_until_serving().await;
        assert_eq!(balance(node).await.unwrap(), "balance=1000");
    }
}
