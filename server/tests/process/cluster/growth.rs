//! Grows a cluster from one member to five under load, with voters and promoted learners, then removes members.

use detcd_proto::etcdserverpb as pb;

use super::load::Load;
use super::{Cluster, promote};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_grows_to_five_under_load_and_a_removed_member_ends_for_good() {
    let mut cluster = Cluster::of(1).await;
    let load = Load::start(&cluster, 0);
    load.progress(20).await;
    for is_learner in [false, true, false, true] {
        let by = cluster.nodes.len() - 1;
        let id = cluster.add(by, is_learner).await;
        let new = cluster.nodes.len() - 1;
        if is_learner {
            promote(&cluster, by, id).await;
        }
        cluster.nodes[new].serves().await;
        load.follow(&cluster);
        load.progress(30).await;
    }
    let list = cluster.nodes[0].cluster().member_list(pb::MemberListRequest { linearizable: true }).await.unwrap();
    let members = list.into_inner().members;
    assert_eq!(members.len(), 5);
    assert!(members.iter().all(|member| !member.is_learner && member.client_ur_ls.len() == 1), "{members:?}");

    let leader = cluster.leader().await;
    let removed = cluster.follower().await;
    let id = cluster.nodes[removed].id().await;
    cluster.remove(leader, id).await;
    let status = cluster.nodes[removed].ended();
    let log = cluster.nodes[removed].home.log();
    assert_eq!(status.code(), Some(0), "{log}");
    assert!(log.contains("the data-dir used by this member must be removed"), "{log}");
    // It may have learned of its removal from peers before the entry reached it. If so, it learns of it again.
    cluster.nodes[removed].spawn();
    let status = cluster.nodes[removed].ended();
    let log = cluster.nodes[removed].home.log();
    let refused = log.contains("the member has been permanently removed from the cluster");
    assert_eq!(status.code(), Some(i32::from(refused)), "{log}");
    assert_eq!(log.matches("ready to serve client requests").count(), 1, "{log}");
    load.progress(30).await;

    // Remove the leader too: another member takes over and the load continues.
    let id = cluster.nodes[leader].id().await;
    cluster.remove(leader, id).await;
    assert_eq!(cluster.nodes[leader].ended().code(), Some(0), "{}", cluster.nodes[leader].home.log());
    cluster.leader().await;
    load.progress(30).await;
    load.check(&cluster).await;
}
