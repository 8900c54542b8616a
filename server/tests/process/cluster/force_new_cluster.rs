//! Recovery from quorum loss: the last member restarts with `--force-new-cluster`, and the cluster grows again.

use detcd_proto::etcdserverpb as pb;

use super::Cluster;
use super::load::Load;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_keeps_acknowledged_writes_and_grows_again() {
    let mut cluster = Cluster::start(3).await;
    let load = Load::start(&cluster, 0);
    load.wait_for_writes(30).await;
    let leader = cluster.leader().await;
    let (survivor, first) = ((leader + 1) % 3, (leader + 2) % 3);
    let before = cluster.nodes[survivor].status().await.unwrap().header.unwrap();
    cluster.nodes[first].kill();
    // From now on, every acknowledged write is in the survivor's log.
    load.wait_for_writes(100).await;
    for node in [leader, survivor] {
        cluster.nodes[node].signal(nix::sys::signal::Signal::SIGKILL);
    }
    for node in [leader, survivor] {
        cluster.nodes[node].wait_for_exit();
    }
    cluster.nodes[survivor].test_dir.force_new_cluster();
    cluster.nodes[survivor].start().await;
    let after = cluster.nodes[survivor].status().await.unwrap().header.unwrap();
    assert_eq!((after.member_id, after.cluster_id), (before.member_id, before.cluster_id));
    assert_eq!(members(&cluster, survivor).await.len(), 1);
    load.wait_for_writes(30).await;

    // A lost member that returns learns that it has been removed.
    cluster.nodes[first].spawn();
    assert_eq!(cluster.nodes[first].wait_for_exit().code(), Some(0), "{}", cluster.nodes[first].test_dir.log());
    for lost in [leader, first] {
        std::fs::remove_dir_all(cluster.nodes[lost].test_dir.data_dir()).unwrap();
        cluster.join(survivor, lost, false).await;
        cluster.nodes[lost].wait_until_serving().await;
    }
    load.wait_for_writes(30).await;
    // Without the flag, a restart keeps all three members.
    cluster.nodes[survivor].kill();
    cluster.nodes[survivor].test_dir.set_initial_cluster("", "existing");
    cluster.nodes[survivor].start().await;
    assert_eq!(members(&cluster, survivor).await.len(), 3);
    println!("{}", load.check(&cluster).await);
}

async fn members(cluster: &Cluster, via: usize) -> Vec<pb::Member> {
    let request = pb::MemberListRequest { linearizable: true };
    cluster.nodes[via].cluster().member_list(request).await.unwrap().into_inner().members
}
