//! A member that lost its data directory cannot bootstrap again. It rejoins as a new member and catches up from the log
//! or a snapshot.

use std::time::{Duration, Instant};

use super::load::Load;
use super::{Cluster, Node, TIMEOUT};
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_client::KvClient;
use tonic::transport::Channel;

/// More entries than a leader keeps in memory.
const ENTRIES: usize = 10_500;
const WRITERS: usize = 128;

async fn many_writes(clients: &[KvClient<Channel>]) {
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let mut client = clients[writer % clients.len()].clone();
            tokio::spawn(async move {
                for number in 0..ENTRIES / WRITERS + 1 {
                    let (key, value) = (format!("many-{writer}").into(), format!("{number}").into());
                    client.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
                }
            })
        })
        .collect();
    for writer in writers {
        writer.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_member_rejoins_via_log_or_snapshot_but_cannot_bootstrap() {
    let mut cluster = Cluster::start(3).await;
    let load = Load::start(&cluster, 0);
    let installed = "applied snapshot";
    for by_snapshot in [false, true] {
        if by_snapshot {
            many_writes(&cluster.nodes.iter().map(Node::kv).collect::<Vec<_>>()).await;
        }
        load.wait_for_writes(30).await;
        let (leader, lost) = (cluster.leader().await, cluster.follower().await);
        let id = cluster.nodes[lost].id().await;
        cluster.nodes[lost].kill();
        std::fs::remove_dir_all(cluster.nodes[lost].test_dir.data_dir()).unwrap();
        if !by_snapshot {
            for state in ["new", "existing"] {
                let (test_dir, mut command) = (&cluster.nodes[lost].test_dir, cluster.nodes[lost].test_dir.command());
                let status = command.arg(format!("--initial-cluster-state={state}")).status().unwrap();
                let log = test_dir.log();
                assert_eq!(status.code(), Some(1), "{log}");
                assert!(log.contains(&format!("member {id:x} has already been bootstrapped")), "{log}");
                assert!(!test_dir.data_dir().exists(), "a failed start created the data directory");
            }
        }
        cluster.remove(leader, id).await;
        let new_id = cluster.join(leader, lost, false).await;
        assert_ne!(new_id, id);
        cluster.nodes[lost].wait_until_serving().await;
        assert_eq!(cluster.nodes[lost].id().await, new_id);
        if by_snapshot {
            cluster.nodes[lost].test_dir.wait_for_log(installed).await;
        }
        assert_eq!(cluster.nodes[lost].test_dir.log().contains(installed), by_snapshot, "{}", cluster.logs());
        load.wait_for_writes(30).await;
    }
    load.check(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_member_that_starts_alone_does_not_elect_a_stale_member() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (wiped, stale) = ((leader + 1) % 3, (leader + 2) % 3);
    // The stale member must know that the wiped one has started before.
    cluster.nodes[stale].put("before", "").await;
    cluster.nodes[stale].signal(nix::sys::signal::Signal::SIGTERM);
    cluster.nodes[stale].wait_for_exit();
    cluster.nodes[leader].put("acknowledged", "").await;
    cluster.nodes[leader].kill();
    cluster.nodes[wiped].kill();
    std::fs::remove_dir_all(cluster.nodes[wiped].test_dir.data_dir()).unwrap();

    // The second start finds the data directory that the first has bootstrapped.
    for is_restart in [false, true] {
        std::fs::remove_file(cluster.nodes[wiped].test_dir.directory.join("log")).unwrap();
        cluster.nodes[wiped].spawn();
        if !is_restart {
            cluster.nodes[wiped].test_dir.wait_for_log("starting etcd server").await;
            cluster.nodes[stale].spawn();
        }
        let test_dir = &cluster.nodes[wiped].test_dir;
        let has_decided = || ["refusing to vote", "published local"].iter().any(|line| test_dir.log().contains(line));
        test_dir.wait_until("the member neither voted nor refused", has_decided);
        if !is_restart {
            cluster.nodes[wiped].kill();
        }
    }
    cluster.nodes[leader].start().await;

    for node in &mut cluster.nodes {
        node.wait_until_serving().await;
        let range = pb::RangeRequest { key: "acknowledged".into(), ..Default::default() };
        assert_eq!(node.kv().range(range).await.unwrap().into_inner().count, 1, "an acknowledged write was lost");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_restarted_on_stale_data_dir_exits() {
    let mut cluster = Cluster::start(3).await;
    let (leader, stale) = (cluster.leader().await, cluster.follower().await);
    cluster.nodes[leader].put("before", "1").await;
    cluster.nodes[stale].kill();
    let (data_dir, copy) =
        (cluster.nodes[stale].test_dir.data_dir(), cluster.nodes[stale].test_dir.data_dir().with_extension("copy"));
    let copied = std::process::Command::new("cp").arg("-r").args([&data_dir, &copy]).status().unwrap();
    assert!(copied.success());
    cluster.nodes[stale].start().await;
    // The leader relies on the member having these entries.
    for number in 0..100 {
        cluster.nodes[leader].put(&format!("acknowledged-{number}"), "1").await;
    }
    cluster.wait_for_convergence().await;
    cluster.nodes[stale].kill();
    std::fs::remove_dir_all(&data_dir).unwrap();
    std::fs::rename(&copy, &data_dir).unwrap();
    cluster.nodes[stale].spawn();
    let status = cluster.nodes[stale].wait_for_exit();
    let log = cluster.nodes[stale].test_dir.log();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("its log was corrupted, truncated or lost"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_exits_and_keeps_its_writes_if_the_quorum_was_reverted() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[0].put("before", "").await;
    cluster.wait_for_convergence().await;
    let copy_of = |data_dir: &std::path::Path| data_dir.with_extension("copy");
    for node in &mut cluster.nodes[..2] {
        node.kill();
        let data_dir = node.test_dir.data_dir();
        assert!(
            std::process::Command::new("cp")
                .arg("-r")
                .arg(&data_dir)
                .arg(copy_of(&data_dir))
                .status()
                .unwrap()
                .success()
        );
    }
    cluster.nodes[..2].iter_mut().for_each(|node| node.spawn());
    // More entries than the reverted members will write before they reach the third.
    for _ in 0..30 {
        cluster.nodes[cluster.leader().await].put("lost", "").await;
    }
    let newest = cluster.wait_for_convergence().await;
    cluster.nodes[2].signal(nix::sys::signal::Signal::SIGTERM);
    cluster.nodes[2].wait_for_exit();
    for node in &mut cluster.nodes[..2] {
        node.kill();
        let data_dir = node.test_dir.data_dir();
        std::fs::remove_dir_all(&data_dir).unwrap();
        std::fs::rename(copy_of(&data_dir), &data_dir).unwrap();
    }
    // A leader is followed only if its term is not behind, and each restart raises the term.
    for _ in 0..6 {
        cluster.nodes[..2].iter_mut().for_each(|node| node.spawn());
        cluster.leader().await;
        cluster.nodes[..2].iter_mut().for_each(|node| node.kill());
    }
    cluster.nodes[..2].iter_mut().for_each(|node| node.spawn());
    cluster.nodes[cluster.leader().await].put("other", "").await;

    cluster.nodes[2].spawn();
    cluster.nodes[2].test_dir.wait_for_log("than the one that this member has committed").await;
    assert_eq!(cluster.nodes[2].wait_for_exit().code(), Some(1));
    cluster.nodes[..2].iter_mut().for_each(|node| node.kill());
    cluster.nodes[2].test_dir.force_new_cluster();
    cluster.nodes[2].start().await;
    assert_eq!(cluster.nodes[2].put("after", "").await, newest + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_member_catches_up_under_heavy_writes() {
    // So few entries that new writes overtake them while a snapshot is made and sent.
    let mut cluster = Cluster::start_with_flags(3, &["--snapshot-catchup-entries=20"]).await;
    let (leader, lost) = (cluster.leader().await, cluster.follower().await);
    cluster.nodes[lost].kill();
    let clients: Vec<_> = (0..3).filter(|&node| node != lost).map(|node| cluster.nodes[node].kv()).collect();
    many_writes(&clients).await;
    let spawn_writer = |writer: usize| {
        let mut client = clients[writer % clients.len()].clone();
        tokio::spawn(async move {
            let put = pb::PutRequest { key: format!("flood-{writer}").into(), ..Default::default() };
            while client.put(put.clone()).await.is_ok() {}
        })
    };
    let flood: Vec<_> = (0..WRITERS).map(spawn_writer).collect();
    cluster.nodes[lost].start().await;
    let target = cluster.nodes[leader].status().await.unwrap().raft_applied_index;
    let started = Instant::now();
    while cluster.nodes[lost].status().await.is_none_or(|status| status.raft_applied_index < target) {
        assert!(started.elapsed() < TIMEOUT, "the member did not catch up: {}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for writer in flood {
        assert!(!writer.is_finished(), "a writer stopped early");
        writer.abort();
    }
    cluster.wait_for_convergence().await;
}
