//! Removes leaders through another member, under load. Each transfers leadership, so no election timeout has to expire.

use detcd_proto::etcdserverpb as pb;

use super::Cluster;
use super::load::Load;

/// The reason for which a member campaigned in `term`, according to its server log.
fn campaign_cause(log: &str, term: u64) -> Option<String> {
    let lines = log.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let mut campaigns = lines.filter(|line| line["why"].is_string() && line["term"] == term);
    campaigns.next().map(|line| line["why"].as_str().unwrap().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_removed_via_another_member_transfers_leadership() {
    // Long enough that a slow leader on a busy machine does not trigger an election.
    let mut cluster = Cluster::start_with_flags(5, &["--election-timeout=3000"]).await;
    let load = Load::start(&cluster, 0);
    load.wait_for_writes(20).await;
    for voters in [4, 3, 2] {
        let leader = cluster.leader().await;
        let via = (0..5).rev().find(|index| *index != leader && cluster.nodes[*index].is_running()).unwrap();
        cluster.remove(via, cluster.nodes[leader].id().await).await;
        let next = cluster.leader_except(Some(leader)).await;
        let term = cluster.nodes[next].status().await.unwrap().raft_term;
        let log = cluster.nodes[next].test_dir.log();
        assert_eq!(
            campaign_cause(&log, term).as_deref(),
            Some("leadership transfer"),
            "term {term}\n{}",
            cluster.logs()
        );
        assert_eq!(cluster.nodes[leader].wait_for_exit().code(), Some(0), "{}", cluster.nodes[leader].test_dir.log());
        let list = cluster.nodes[next].cluster().member_list(pb::MemberListRequest { linearizable: true }).await;
        assert_eq!(list.unwrap().into_inner().members.len(), voters);
        load.wait_for_writes(30).await;
    }
    load.check(&cluster).await;
}
