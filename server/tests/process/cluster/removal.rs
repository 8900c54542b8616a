//! Removes leaders through another member, under load. Each transfers leadership, so no election timeout has to expire.

use detcd_proto::etcdserverpb as pb;

use super::Cluster;
use super::load::Load;

/// The reason for which a member campaigned in `term`, according to its server log.
fn cause(log: &str, term: u64) -> Option<String> {
    let lines = log.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let mut campaigns = lines.filter(|line| line["why"].is_string() && line["term"] == term);
    campaigns.next().map(|line| line["why"].as_str().unwrap().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_another_member_removes_hands_over() {
    // Long enough that a slow leader on a busy machine does not trigger an election.
    let mut cluster = Cluster::of_with(5, &["--election-timeout=3000"]).await;
    let load = Load::start(&cluster, 0);
    load.progress(20).await;
    for voters in [4, 3, 2] {
        let leader = cluster.leader().await;
        let by = (0..5).rev().find(|at| *at != leader && cluster.nodes[*at].is_running()).unwrap();
        cluster.remove(by, cluster.nodes[leader].id().await).await;
        let next = cluster.leader_but(Some(leader)).await;
        let term = cluster.nodes[next].status().await.unwrap().raft_term;
        let log = cluster.nodes[next].home.log();
        assert_eq!(cause(&log, term).as_deref(), Some("the leader hands over"), "term {term}\n{}", cluster.logs());
        assert_eq!(cluster.nodes[leader].ended().code(), Some(0), "{}", cluster.nodes[leader].home.log());
        let list = cluster.nodes[next].cluster().member_list(pb::MemberListRequest { linearizable: true }).await;
        assert_eq!(list.unwrap().into_inner().members.len(), voters);
        load.progress(30).await;
    }
    load.check(&cluster).await;
}
